//! Finds and confirms the primary through Sentinels. Two rules keep a previous primary and a new
//! one from granting the same lock:
//!
//! - Each connection begins with a [`Primary`] that a majority of the Sentinels named. A
//!   [`PrimaryCheck`] asks them again once a second. It ends the connection if a majority names
//!   another primary, or if no majority has confirmed the connected one for `OLD_PRIMARY_GRACE` (3
//!   s).
//! - The first process that reaches the new primary begins a quarantine there, which lasts for
//!   `max_ttl` plus `OLD_PRIMARY_GRACE`. By then a majority names the new primary. Any two
//!   majorities have a Sentinel in common, so no majority can confirm the previous primary any
//!   more. Every process therefore stops using it within `OLD_PRIMARY_GRACE`, and its last lock
//!   expires at most `max_ttl` later.
//!
//! Each failover has a new *failover epoch*, and a [`Primary`] with the same address but another
//! epoch counts as another primary. For example, the Sentinels may fail over from A to B, and back
//! to A before A has become a replica. A then lacks the locks that B has granted, and only the
//! epoch reveals this.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until, timeout};

use super::check::{Confirmed, INTERVAL, Primary, PrimaryCheck, Source, kind_without_majority};
use super::kept::KeptConnection;
use crate::cause::{Cause, CauseKind};
use crate::client::connection::Connection;
use crate::client::lookup::{addresses, blame_resolver};
use crate::client::patience::{Patience, timed_out};
use crate::client::resp::Frame;
use crate::client::stream::Stream;
use crate::clock::system_now;
use crate::config::CheckedServer;
use crate::tasks::reporter;

/// The deadline for a connection to a Sentinel.
const CONNECT_DEADLINE: Duration = Duration::from_secs(1);

/// The deadline for the answer of a Sentinel.
const ANSWER_DEADLINE: Duration = Duration::from_millis(500);

/// The cap on `Sentinel::timeouts`. While a majority agrees, a Sentinel with `n` timeouts is asked
/// with a probability of 1 in `n + 1`. So at this cap, it is still asked in one of 16 queries on
/// average.
const MAX_TIMEOUTS: u8 = 15;

/// Asks the Sentinels for the primary. Returns the check for a connection to the primary that a
/// majority of them names.
pub(in crate::client) async fn locate(
    server: &CheckedServer,
    name: &str,
    patience: &Patience,
) -> Result<PrimaryCheck, Cause> {
    let mut sentinels = Sentinels::of(server, name);
    let has_majority = |answers: &SentinelAnswers| answers.majority().is_some();
    let mut sent_at = system_now();
    let mut answers = sentinels.ask(patience, has_majority).await;
    // A confirmation counts from the start of its query. If connecting was slow, the confirmation
    // would expire soon, so the Sentinels are asked again on the open connections.
    if has_majority(&answers) && system_now().since(sent_at) > CONNECT_DEADLINE {
        sent_at = system_now();
        answers = sentinels.ask(patience, has_majority).await;
    }
    let Some(primary) = answers.majority().cloned() else {
        return Err(answers.describe(name));
    };
    patience.reset();
    let confirmed = Confirmed::new(Some(sent_at));
    let watching = sentinels.watch(primary.clone(), Arc::clone(&confirmed));
    Ok(PrimaryCheck::new(Source::Sentinels(primary), confirmed, watching))
}

/// The Sentinels that monitor one primary, and the connections to them.
struct Sentinels {
    /// The label of the server in logs.
    server: String,
    /// The name under which the Sentinels monitor the primary.
    name: String,
    sentinels: Vec<Sentinel>,
    /// True if a majority named the same primary in the last query.
    have_agreed: bool,
}

struct Sentinel {
    server: CheckedServer,
    connection: KeptConnection,
    /// The number of consecutive queries that this Sentinel has not answered in time.
    timeouts: u8,
}

impl Sentinels {
    fn of(server: &CheckedServer, name: &str) -> Self {
        let sentinels = server.sentinels.iter();
        let sentinels = sentinels
            .map(|server| Sentinel {
                server: server.clone(),
                connection: KeptConnection::default(),
                timeouts: 0,
            })
            .collect();
        Self { server: server.address().into(), name: name.into(), sentinels, have_agreed: false }
    }

    /// Asks the Sentinels concurrently. Returns when all have answered or failed, or as soon as
    /// `is_decided` returns `true` for the answers so far.
    ///
    /// If a majority agreed in the last query, a Sentinel that keeps timing out is skipped at
    /// random: the more timeouts, the more often. Skipping reduces the load on that Sentinel,
    /// because each query after a timeout opens a new connection, whose handshake costs it further
    /// work.
    async fn ask(
        &mut self,
        patience: &Patience,
        is_decided: impl Fn(&SentinelAnswers) -> bool,
    ) -> SentinelAnswers {
        let mut answers =
            SentinelAnswers { asked: self.sentinels.len(), ..SentinelAnswers::default() };
        let name = &*self.name;
        let is_due = |one: &&mut Sentinel| !self.have_agreed || fastrand::u8(..=one.timeouts) == 0;
        let asking =
            self.sentinels.iter_mut().filter(is_due).map(|one| one.primary(name, patience));
        let mut asking: FuturesUnordered<_> = asking.collect();
        while !is_decided(&answers) {
            match asking.next().await {
                Some(Ok(Some(primary))) => answers.named.push(primary),
                Some(Ok(None)) => answers.unknown += 1,
                Some(Err(failure)) => answers.failures.push(failure),
                None => break,
            }
        }
        self.have_agreed = answers.majority().is_some();
        answers
    }

    /// Asks the Sentinels once a second, and renews `confirmed` while a majority names `current`.
    /// When a majority names another primary, returns the reason to end the connection.
    async fn watch(mut self, current: Primary, confirmed: Arc<Confirmed>) -> Cause {
        let mut next_round = Instant::now() + INTERVAL;
        loop {
            sleep_until(next_round).await;
            next_round = Instant::now() + INTERVAL;
            let sent_at = system_now();
            let has_moved = |answers: &SentinelAnswers| match answers.majority() {
                Some(now) if *now == current => {
                    // Confirm as soon as a majority agrees, because `ask` keeps waiting for
                    // Sentinels that are down.
                    confirmed.renew(sent_at);
                    false
                }
                majority => majority.is_some(),
            };
            let may_have_skipped = self.have_agreed;
            // Each query gets a new `Patience`, so that earlier timeouts don't raise the time limit
            // for connecting. Otherwise one slow Sentinel would delay the next query to all
            // Sentinels.
            let answers = self.ask(&Patience::default(), has_moved).await;
            // If this query found no majority, the reason may be that it skipped some Sentinels. So
            // repeat it at once. `have_agreed` is false now, so none will be skipped.
            if may_have_skipped && !self.have_agreed {
                next_round = Instant::now();
            }
            if let Some(now) = answers.majority().filter(|now| **now != current) {
                reporter::info!(
                    server = %self.server, from = %current, to = %now,
                    "the Sentinels name another primary; connecting to it"
                );
                return Cause::new(
                    CauseKind::NotPrimary,
                    format!("its Sentinels name another primary, {now}"),
                );
            }
        }
    }
}

impl Sentinel {
    /// Returns the primary that this Sentinel names, or `None` if the Sentinel monitors no primary
    /// under `name`. The message of an error begins with the address of the Sentinel.
    async fn primary(&mut self, name: &str, patience: &Patience) -> Result<Option<Primary>, Cause> {
        let answer = self.query(name, patience).await;
        let is_late = answer.as_ref().is_err_and(|cause| cause.kind == CauseKind::TimedOut);
        self.timeouts = if is_late { MAX_TIMEOUTS.min(self.timeouts + 1) } else { 0 };
        answer.map_err(|cause| {
            let address = self.server.address();
            // Replace the usual advice for failed authentication. That advice points to
            // `user:password@` in the URL, but those are the credentials for the primary, not for
            // the Sentinels.
            let problem = match cause.kind {
                CauseKind::MissingLogin => "it needs a password",
                CauseKind::WrongLogin => "it rejects the user or the password",
                _ => return cause.reworded(format!("{address}: {cause}")),
            };
            Cause::new(CauseKind::SentinelLogin, format!("{address}: {problem}"))
        })
    }

    async fn query(&mut self, name: &str, patience: &Patience) -> Result<Option<Primary>, Cause> {
        // The future is boxed, because it is large.
        let connecting = async { Box::pin(connect(&self.server, patience)).await };
        let connection = self.connection.begin_query(connecting).await?;
        // `SENTINEL MASTER` gives the failover epoch. During a failover that command still reports
        // the previous address, so the address comes from `GET-MASTER-ADDR-BY-NAME`.
        for command in ["MASTER", "GET-MASTER-ADDR-BY-NAME"] {
            connection.requests().command(3).arg("SENTINEL").arg(command).arg(name);
        }
        let reading = async {
            let failover = decode_failover(connection.reply().await?);
            let address = decode_address(connection.reply().await?)?;
            Ok((failover, address))
        };
        let replies = patience.wait_for("answer", ANSWER_DEADLINE, reading).await;
        self.connection.end_query(&replies);
        let (failover, address) = replies?;
        let Some((host, port)) = address else { return Ok(None) };
        Ok(Some(Primary { host, port, failover: failover? }))
    }
}

/// Connects to a Sentinel within [`CONNECT_DEADLINE`], so that one Sentinel can't delay the next
/// query to the others for long. The deadline includes the DNS lookup. A slow lookup continues in
/// the background, and the next query uses its result. Once the Sentinel has accepted the
/// connection, `patience` can extend the deadline.
async fn connect(sentinel: &CheckedServer, patience: &Patience) -> Result<Connection, Cause> {
    let began = Instant::now();
    let connecting = async {
        let login = sentinel.login().await.map_err(Cause::other)?;
        Ok((Stream::connect(sentinel, &addresses(sentinel).await?).await?, login))
    };
    let connected = timeout(CONNECT_DEADLINE, connecting).await;
    let connected = connected.unwrap_or_else(|_| Err(timed_out("connection", CONNECT_DEADLINE)));
    let (stream, login) = connected.map_err(|cause| blame_resolver(sentinel, cause))?;
    let opening = Connection::open_over(stream, sentinel, login.as_ref());
    patience.wait_for("connection", CONNECT_DEADLINE.saturating_sub(began.elapsed()), opening).await
}

/// Reads the epoch of the last failover from the reply to `SENTINEL MASTER`.
fn decode_failover(reply: Frame<'_>) -> Result<u64, Cause> {
    let mut fields = match reply {
        Frame::Map(fields) | Frame::Array(fields) => fields,
        Frame::Error(error) => return Err(Cause::of_reply(error)),
        _ => return Err(Cause::other("its description of the primary can't be understood")),
    };
    let _name = fields.find(|field| *field == Frame::Bulk(b"config-epoch"));
    let epoch = match fields.next() {
        Some(Frame::Bulk(epoch)) => std::str::from_utf8(epoch).ok(),
        _ => None,
    };
    let epoch = epoch.and_then(|epoch| epoch.parse().ok());
    epoch.ok_or_else(|| Cause::other("its description of the primary has no config-epoch"))
}

fn decode_address(reply: Frame<'_>) -> Result<Option<(String, u16)>, Cause> {
    let parts = match reply {
        Frame::Nil => return Ok(None),
        Frame::Array(parts) => parts.exactly(),
        Frame::Error(error) if error.starts_with(b"ERR unknown command") => {
            return Err(Cause::new(
                CauseKind::WrongUrl,
                "it is not a Sentinel; Sentinels usually listen on port 26379",
            ));
        }
        Frame::Error(error) => return Err(Cause::of_reply(error)),
        _ => None,
    };
    if let Some([Frame::Bulk(host), Frame::Bulk(port)]) = parts
        && let (Ok(host), Ok(port)) = (std::str::from_utf8(host), std::str::from_utf8(port))
        && let Ok(port) = port.parse()
    {
        return Ok(Some((host.into(), port)));
    }
    Err(Cause::other("its answer is not an address"))
}

/// The answers of the Sentinels to one query.
#[derive(Debug, Default)]
struct SentinelAnswers {
    /// The number of configured Sentinels, including those that were skipped.
    asked: usize,
    named: Vec<Primary>,
    /// The number of Sentinels that monitor no primary under the configured name.
    unknown: usize,
    failures: Vec<Cause>,
}

impl SentinelAnswers {
    /// The primary that more than half of all Sentinels named.
    fn majority(&self) -> Option<&Primary> {
        let votes = |primary: &&Primary| self.named.iter().filter(|other| other == primary).count();
        self.named.iter().find(|primary| votes(primary) > self.asked / 2)
    }

    /// Explains why no majority of the Sentinels names the same primary.
    fn describe(&self, primary: &str) -> Cause {
        if self.unknown > self.asked / 2 {
            let text = format!(
                "its Sentinels know no primary \"{primary}\": write the name that follows `sentinel monitor` in \
                 their configuration"
            );
            return Cause::new(CauseKind::UnknownPrimary, text);
        }
        let named = self.named.iter().map(|address| format!("one names {address}"));
        let unknown = (self.unknown > 0).then(|| format!("{} do not know its name", self.unknown));
        let reasons: Vec<String> =
            self.failures.iter().map(Cause::to_string).chain(named).chain(unknown).collect();
        let kind =
            kind_without_majority(self.failures.iter(), self.asked, CauseKind::NoSentinelMajority);
        let fix = match kind {
            CauseKind::SentinelLogin => {
                "; Sentinels have a login of their own, which is sentinel_password in the URL"
            }
            _ => "",
        };
        Cause::new(
            kind,
            format!("no majority of its Sentinels names its address ({}){fix}", reasons.join("; ")),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn primary(port: u16) -> Primary {
        Primary { host: "10.0.0.1".into(), port, failover: 0 }
    }

    fn answers(asked: usize, named: &[u16]) -> SentinelAnswers {
        let named = named.iter().copied().map(primary).collect();
        SentinelAnswers { asked, named, ..SentinelAnswers::default() }
    }

    #[test]
    fn an_address_takes_more_than_half_of_all_sentinels() {
        for (asked, named, majority) in [
            (1, &[1][..], Some(1)),
            (2, &[1], None),
            (2, &[1, 1], Some(1)),
            (3, &[1, 2], None),
            (3, &[1, 2, 2], Some(2)),
            (4, &[1, 1, 2], None),
            (5, &[2, 1, 2, 2], Some(2)),
            (3, &[], None),
        ] {
            assert_eq!(answers(asked, named).majority(), majority.map(primary).as_ref());
        }
    }

    #[test]
    fn a_majority_names_the_same_failover() {
        let mut answers = answers(3, &[1, 1]);
        answers.named[0].failover = 2;
        assert_eq!(answers.majority(), None);
        answers.named[1].failover = 2;
        assert_eq!(answers.majority(), Some(&answers.named[0]));
    }

    #[test]
    fn the_description_of_a_primary_has_the_epoch_of_its_failover() {
        let decoded = |reply: &str| decode_failover(Frame::take(&mut reply.as_bytes()));
        let fields = "$2\r\nip\r\n$1\r\na\r\n$12\r\nconfig-epoch\r\n$2\r\n17\r\n";
        assert_eq!(decoded(&format!("%2\r\n{fields}")).unwrap(), 17);
        assert_eq!(decoded(&format!("*4\r\n{fields}")).unwrap(), 17);
        let error = decoded("%1\r\n$2\r\nip\r\n$1\r\na\r\n").unwrap_err().to_string();
        assert!(error.contains("no config-epoch"), "{error}");
    }

    #[test]
    fn the_reason_without_a_majority_has_each_answer() {
        let mut answers = answers(3, &[1]);
        answers.failures.push(Cause::other("s2:26379: no answer"));
        answers.unknown = 1;

        let reason = answers.describe("mymaster").to_string();
        assert!(
            reason
                .contains("(s2:26379: no answer; one names 10.0.0.1:1 since failover 0; 1 do not"),
            "{reason}"
        );

        let unknown = SentinelAnswers { asked: 3, unknown: 2, ..SentinelAnswers::default() };
        let reason = unknown.describe("mymaster").to_string();
        assert!(reason.contains("know no primary \"mymaster\": write the name"), "{reason}");
    }

    #[test]
    fn the_answer_of_a_sentinel_is_an_address_or_nothing() {
        let decoded = |reply: &str| decode_address(Frame::take(&mut reply.as_bytes()));

        let known = decoded("*2\r\n$8\r\n10.0.0.1\r\n$4\r\n6380\r\n").unwrap();

        assert_eq!(known, Some(("10.0.0.1".into(), 6380)));
        assert_eq!(decoded("_\r\n").unwrap(), None);
        for (reply, reason) in [
            ("-ERR unknown command 'SENTINEL', with args\r\n", "it is not a Sentinel"),
            ("-NOPERM no permissions\r\n", "NOPERM"),
            ("*1\r\n$1\r\na\r\n", "is not an address"),
            ("*2\r\n$1\r\na\r\n$5\r\n99999\r\n", "is not an address"),
            ("+OK\r\n", "is not an address"),
        ] {
            let error = decoded(reply).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
