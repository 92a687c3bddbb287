//! The parameters of the default mode.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::promotion::Promotion;
use super::state::{Report, ReportSlot, State, States};
use crate::cause::{Cause, CauseKind};
use crate::clock::{Clock, micros, millis};
use crate::config::{
    CheckPolicy, CheckedServer, Config, DEFAULT_MAX_READERS, Lifetimes, Safety, ServerCheck,
};
use crate::key::Key;
use crate::protocol::answer::Vote;
use crate::protocol::op::Op;
use crate::protocol::votes::ServerAnswer;

/// The parameters of the default mode, the same for all servers.
#[derive(Clone, Debug)]
pub(crate) struct GuardParameters {
    /// The key of a server's record, which holds its last quarantine or incarnation.
    pub(crate) record: Key,
    /// The key of a server's counters.
    pub(crate) counters: Key,
    /// The length of a quarantine in milliseconds.
    pub(crate) quarantine_ms: u64,
    pub(crate) epoch: u32,
    /// The fingerprint of the settings that all processes must share.
    pub(crate) config: Arc<str>,
    /// During a resharding: while keys move to other groups.
    pub(crate) resharding: Option<Resharding>,
    pub(crate) durable: bool,
    /// An eviction is a loss of data.
    pub(crate) watches_evictions: bool,
    /// The state of servers is read and never changed.
    pub(crate) read_only: bool,
    lifetimes: Lifetimes,
    /// The time in milliseconds for which a lock of this process may live on. It follows the longest time to live that
    /// was asked for.
    pub(crate) requested_lifetime_ms: Arc<AtomicU64>,
    /// The time in milliseconds for which processes may use a previous primary.
    pub(crate) leaving_time_ms: u64,
    /// Changes `quarantine_ms` and `leaving_time_ms` for a promoted replica behind a host name.
    pub(crate) promotion: Arc<Promotion>,
    pub(crate) clock: Arc<dyn Clock>,
    /// The server, and the reports of its group. `None` in parameters that are not for one server.
    server: Option<(Arc<States>, usize)>,
    /// In microseconds. `None`: clocks are not compared.
    max_clock_skew: Option<u64>,
}

/// The other configurations that a server may have during a resharding.
#[derive(Clone, Debug)]
pub(crate) struct Resharding {
    /// The fingerprint before the resharding.
    pub(crate) previous: Arc<str>,
    /// The fingerprint after it.
    pub(crate) next: Arc<str>,
    /// Whether the previous configuration has the server.
    pub(crate) is_in_previous: bool,
}

/// The hint after the epoch in the error of a server, where the epoch of this process is not known.
pub(crate) const OUT_OF_DATE: &str = ": the server is at this later epoch, so this process is out of date; deploy \
    the current configuration";

impl GuardParameters {
    /// `None` in the plain mode.
    pub(crate) fn new(config: &Config) -> Option<Self> {
        let max_clock_skew = config.settings.max_clock_skew.map(micros);
        (config.settings.safety == Safety::Guarded).then(|| Self {
            record: Key::internal(&config.key_prefix, "node"),
            counters: Key::internal(&config.key_prefix, "fence"),
            quarantine_ms: millis(config.quarantine()),
            epoch: config.settings.epoch,
            config: config.fingerprint(None).into(),
            resharding: config.previous_fingerprint(None).map(|previous| Resharding {
                previous: previous.into(),
                next: config.next_fingerprint(None).into(),
                is_in_previous: true,
            }),
            durable: config.settings.durable,
            watches_evictions: config.check(ServerCheck::Eviction) == CheckPolicy::Refuse,
            read_only: config.read_only,
            lifetimes: config.lifetimes(),
            requested_lifetime_ms: Arc::new(AtomicU64::new(millis(
                config.lifetimes().of(config.ttl),
            ))),
            leaving_time_ms: match config.lifetimes().leaving.is_zero() {
                true => 0,
                false => millis(config.lifetimes().of(Duration::ZERO)),
            },
            promotion: Arc::default(),
            clock: Arc::clone(&config.clock),
            server: None,
            max_clock_skew,
        })
    }

    /// The parameters for one server.
    pub(crate) fn of_server(
        mut self,
        server: &CheckedServer,
        config: &Config,
        slot: &ReportSlot,
    ) -> Self {
        self.server = Some((Arc::clone(&slot.states), slot.server));
        self.config = config.fingerprint(Some(server)).into();
        if let Some(resharding) = &mut self.resharding {
            resharding.previous =
                config.previous_fingerprint(Some(server)).unwrap_or_default().into();
            resharding.next = config.next_fingerprint(Some(server)).into();
            let mut previous = config.previous.iter();
            resharding.is_in_previous = previous.any(|group| group.has_server(server));
        }
        self
    }

    /// Whether a request for the state may change it.
    pub(crate) fn may_change_state(&self) -> bool {
        let yields =
            self.server.as_ref().is_some_and(|(states, server)| states.standings().yields(*server));
        !self.read_only && !yields
    }

    /// The time in milliseconds for which a lock of this process may live on.
    pub(crate) fn requested_lifetime_ms(&self) -> u64 {
        if self.may_change_state() { self.requested_lifetime_ms.load(Ordering::Relaxed) } else { 0 }
    }

    /// For how many milliseconds from the start of a quarantine the server refuses `op`, if that is a reclaim. Only for a
    /// connection whose server has already been named as the primary.
    ///
    /// A reclaim waits until all processes have left the previous primary, where the key could expire and be granted again.
    /// A lease that lasts for that time anyway does not have to wait (`model --mutant M74`).
    pub(crate) fn leaving_for(&self, op: Op) -> u64 {
        let outlasts_leaving = matches!(op, Op::Reclaim { lease_end, .. }
            if millis(lease_end.since(self.clock.now())) >= self.leaving_time_ms);
        let by_name = self.promotion.leaving(self.quarantine_ms, op);
        if outlasts_leaving { by_name } else { by_name.max(self.leaving_time_ms) }
    }

    /// Remembers whether the server refuses this process.
    pub(crate) fn observe(&self, state: &State) {
        if let Some((states, server)) = &self.server {
            states.standings().observe(*server, state);
        }
    }

    /// The milliseconds for which a lock may live on. No time to live is longer than `max_ttl`.
    fn lifetime(&self, ttl: Duration) -> u64 {
        millis(self.lifetimes.of(ttl)).min(self.quarantine_ms)
    }

    /// Remembers a time to live that a lock asks for.
    pub(crate) fn note_requested_ttl(&self, ttl: Duration) {
        self.requested_lifetime_ms.fetch_max(self.lifetime(ttl), Ordering::Relaxed);
    }

    /// Whether a process with a shorter `max_ttl` ended the quarantine while locks with the TTL of this process may still be
    /// held.
    pub(crate) fn opened_early(&self, report: &Report) -> bool {
        matches!(&report.state, State::Voting(open) if open.covered_lifetime_ms.is_some_and(|ms| ms < self.quarantine_ms))
    }

    /// The answer to an acquisition while an earlier lock with the same time to live may be forgotten
    /// (`model --mutant M57`).
    pub(crate) fn refusal_of_ttl(&self, report: &Report, ttl: Duration) -> Option<ServerAnswer> {
        if !self.opened_early(report) {
            return None;
        }
        // The next report then warns of the difference.
        self.note_requested_ttl(ttl);
        let left = self.lifetime(ttl).saturating_sub(report.covered_lifetime_ms()?);
        (left > 0).then(|| ServerAnswer::Quarantined { ready_in: Duration::from_millis(left) })
    }

    pub(crate) fn compares_clocks(&self) -> bool {
        self.max_clock_skew.is_some()
    }

    /// The microseconds by which the server's clock is ahead of the client's, if that is more than
    /// allowed. Negative: it is behind.
    pub(crate) fn excessive_skew(&self, server_time: u64, client_time: u64) -> Option<i64> {
        let max = self.max_clock_skew?;
        let ahead = i128::from(server_time) - i128::from(client_time);
        let ahead = i64::try_from(ahead).unwrap_or(i64::MAX);
        (ahead.unsigned_abs() > max).then_some(ahead)
    }

    /// Refuses a server whose clock is wrong, because its keys may expire too soon. A quarantine follows, so a delay
    /// must not be taken for a wrong clock. Votes have a stricter check of their own.
    pub(crate) fn check_clock(&self, report: Report) -> Report {
        if matches!(report.state, State::Refused(_)) {
            return report;
        }
        let latest = self.clock.unix_micros();
        let earliest = latest.saturating_sub(micros(report.observed.round_trip()));
        let nearest = report.server_time.max(earliest).min(latest);
        match self.excessive_skew(report.server_time, nearest) {
            Some(ahead) => Report {
                state: State::Refused(ServerAnswer::skewed(ahead / 1_000).into()),
                ..report
            },
            None => report,
        }
    }

    /// The answer of a server that does not accept the settings of this process. `None`: its error has another reason.
    pub(crate) fn refusal(&self, error: &str) -> Option<Vote> {
        let (code, theirs) = error.split_once(' ')?;
        let (kind, why) = match code {
            "EPOCH" => (CauseKind::OldEpoch, format!(
                "{theirs}: `epoch` is {} here and {theirs} on the server, so this process is out of date; deploy the \
                 current configuration",
                self.epoch
            )),
            "RESHARDING" => (CauseKind::Resharding, 
                "keys still move to other groups; set `previous` (REDLOCK_PREVIOUS) in this process to the same \
                 groups as in the other processes"
                    .into()),
            "CONFIG" => (CauseKind::OtherSettings, self.differs_from(theirs)),
            _ => return None,
        };
        Some(Vote::refused(Cause::new(kind, format!("{code} {why}"))))
    }

    /// The error for a server that processes with another configuration use.
    fn differs_from(&self, theirs: &str) -> String {
        let Self { config: ours, epoch, .. } = self;
        if self.resharding.is_some() {
            return format!(
                "the server is used by processes with {theirs}, and this process has epoch {epoch}, {ours}; set \
                 `previous` to the groups of those processes, with an `epoch` that is larger than theirs"
            );
        }
        let step = "use the same settings in all processes (`redlock doctor` shows other options)";
        let (theirs, their_readers) = split_max_readers(theirs);
        let (ours, our_readers) = split_max_readers(ours);
        let readers = match our_readers == their_readers {
            true => String::new(),
            false => {
                format!("`max_readers` is {our_readers} here and {their_readers} on the server; ")
            }
        };
        if theirs == ours {
            return format!("the server is used by processes with other settings: {readers}{step}");
        }
        let (theirs, ours) = without_common_parts(theirs, ours);
        let [theirs, ours] = [theirs, ours].map(|config| {
            config
                .replace("servers pool:0/0", "a Redis pool")
                .replace("servers pool:0/", "a Redis pool on database ")
        });
        format!(
            "the server is used by processes with {theirs}, and this process has {ours}; {readers}{step}"
        )
    }
}

/// Splits a fingerprint into its other settings and `max_readers`, which it leaves out if that has the default value.
fn split_max_readers(fingerprint: &str) -> (&str, u32) {
    fingerprint
        .strip_suffix(" readers")
        .and_then(|rest| rest.rsplit_once(", "))
        .and_then(|(rest, readers)| Some((rest, readers.parse::<u32>().ok()?)))
        .unwrap_or((fingerprint, DEFAULT_MAX_READERS))
}

/// The parts in which two configurations differ. Both whole, if one has only more parts or another order.
fn without_common_parts(one: &str, other: &str) -> (String, String) {
    let parts_of = |text: &str, other: &str| -> String {
        let others: Vec<&str> = other.split(", ").collect();
        let parts: Vec<&str> = text.split(", ").filter(|part| !others.contains(part)).collect();
        parts.join(", ")
    };
    let (first, second) = (parts_of(one, other), parts_of(other, one));
    match first.is_empty() || second.is_empty() {
        true => (one.to_owned(), other.to_owned()),
        false => (first, second),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_about_another_configuration_has_only_what_differs() {
        let groups = r#"group "a" servers a:1/0 b:1/0, group "b" servers c:1/0"#;
        let (ketama, xxh3) = (format!("ring ketama, {groups}"), format!("ring xxh3, {groups}"));
        let owned = |one: &str, other: &str| (one.to_owned(), other.to_owned());
        assert_eq!(without_common_parts(&ketama, &xxh3), owned("ring ketama", "ring xxh3"));
        let readers = format!("{xxh3}, 5 readers");
        assert_eq!(without_common_parts(&readers, &xxh3), owned(&readers, &xxh3));
        assert_eq!(split_max_readers(&readers), (xxh3.as_str(), 5));
        assert_eq!(split_max_readers(&xxh3), (xxh3.as_str(), DEFAULT_MAX_READERS));
    }
}
