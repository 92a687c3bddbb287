//! Detects failovers behind an address that never changes, as that of a load balancer: a connection
//! ends when a new connection to its address reaches another primary.
//!
//! Such an address keeps open connections with the previous primary, which keeps granting locks. So
//! each process opens a *probe* at intervals, and compares run ids. A probe that fails, or reaches
//! a replica, proves nothing: the server may only be at `maxclients`. The model `probes.rs` has the
//! rules and their limits.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::cause::{Cause, CauseKind};
use crate::client::probe::info_behind;
use crate::client::server_info::ServerInfo;
use crate::config::{CheckedServer, Login};
use crate::tasks::reporter;

/// The pause between two probes of a server that can fail over.
const SHORTEST_PAUSE: Duration = Duration::from_secs(2);

/// The upper limit of the pause. It also applies to a server that shows no replica, because a
/// managed service may hide one (`model --mutant M131`).
const LONGEST_PAUSE: Duration = Duration::from_secs(20);

/// The least pause for each client of the server. It bounds the share of the server's time that the
/// TLS handshakes of all probes take, however many processes there are.
const PAUSE_PER_CLIENT: Duration = Duration::from_millis(5);

/// The time within which a probe is assumed to be answered.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// Probes the address of one server. All connections of a process to that server share it.
pub(crate) struct AddressProbe {
    server: CheckedServer,
    state: watch::Sender<State>,
    /// The login of the last probe. It is used until it expires or is refused, because a provider of
    /// credentials may be slow, or limit its calls.
    login: Mutex<Option<Login>>,
}

#[derive(Debug, Default)]
struct State {
    /// The primary that the last handshake has reached.
    primary: Option<Primary>,
    /// When the last probe or handshake began.
    asked_at: Option<Instant>,
    /// The latest probe or handshake that has reached a primary: when it began, and the run id.
    reached: Option<(Instant, Arc<str>)>,
}

#[derive(Debug)]
struct Primary {
    run_id: Arc<str>,
    /// The address to which its host name has resolved, if it has one.
    address: Option<IpAddr>,
    replication_id: Option<Box<str>>,
    /// Whether it has ever shown a sign of replication. It stays set, because a primary that is cut
    /// off stops listing its replica.
    can_fail_over: bool,
    clients: u32,
}

impl Primary {
    fn update(&mut self, info: &ServerInfo) {
        self.can_fail_over |=
            info.lists_a_replica() || info.has_replication_backlog() || info.was_promoted();
        self.clients = info.clients().unwrap_or(self.clients);
    }

    fn pause(&self) -> Duration {
        if !self.can_fail_over {
            return LONGEST_PAUSE;
        }
        (PAUSE_PER_CLIENT * self.clients).clamp(SHORTEST_PAUSE, LONGEST_PAUSE)
    }
}

impl State {
    fn pause(&self) -> Duration {
        self.primary.as_ref().map_or(LONGEST_PAUSE, Primary::pause)
    }

    fn due_at(&self) -> Instant {
        self.asked_at.map_or_else(Instant::now, |asked_at| asked_at + self.pause())
    }

    /// Records the answer of a primary to a connection that began at `began`.
    fn saw(&mut self, run_id: Arc<str>, info: &ServerInfo, began: Instant) {
        if let Some(primary) = &mut self.primary
            && primary.run_id == run_id
        {
            primary.update(info);
        }
        if self.reached.as_ref().is_none_or(|(latest, _)| *latest <= began) {
            self.reached = Some((began, run_id));
        }
    }

    /// Whether a connection that began at `since` or later has reached a primary other than `own`.
    fn has_moved(&self, own: &str, since: Instant) -> bool {
        self.reached.as_ref().is_some_and(|(began, run_id)| *began >= since && **run_id != *own)
    }
}

impl AddressProbe {
    pub(crate) fn new(server: CheckedServer) -> Self {
        Self { server, state: watch::Sender::default(), login: Mutex::default() }
    }

    /// Records the primary that a handshake has reached, which also counts as a probe. `address` is
    /// the one to which the host name has resolved, if there is one.
    ///
    /// If a replica may have taken over at the same address, returns the *leaving time*: for how
    /// long other processes may still use the previous primary. They see the same replica and the
    /// same clients there, so their pause is that of this process.
    pub(crate) fn connected(
        &self,
        info: &ServerInfo,
        address: Option<IpAddr>,
        began: Instant,
    ) -> Option<Duration> {
        let run_id = info.run_id()?;
        let mut previous = None;
        self.state.send_modify(|state| {
            previous = state.primary.take_if(|primary| primary.run_id != run_id);
            let primary = state.primary.get_or_insert_with(|| Primary {
                run_id: Arc::clone(&run_id),
                address,
                replication_id: info.field("master_replid").map(Box::from),
                can_fail_over: false,
                clients: 0,
            });
            primary.address = address;
            state.asked_at = state.asked_at.max(Some(began));
            state.saw(run_id, info, began);
        });
        let previous = previous?;
        // A promoted replica forgets its promotion in a restart, so the previous primary counts too.
        let is_failover = info.was_promoted() || previous.can_fail_over;
        (is_failover && previous.address == address).then(|| previous.pause() + ANSWER_TIME)
    }

    /// Records the replication id in a read of the server's state. A first replica changes that id,
    /// and may take over before the long pause has ended (`model --mutant M132`).
    pub(crate) fn saw_replication_id(&self, id: &str) {
        self.state.send_if_modified(|state| {
            let Some(primary) = &mut state.primary else { return false };
            let is_news = !primary.can_fail_over && primary.replication_id.as_deref() != Some(id);
            primary.can_fail_over |= is_news;
            is_news
        });
    }

    /// Returns the check for a connection that has just reached the server with this run id.
    pub(crate) fn check(self: &Arc<Self>, run_id: Arc<str>) -> AddressCheck {
        let watching = Arc::clone(self).watch(run_id, Instant::now());
        let watching = FuturesUnordered::from_iter([watching.boxed()]);
        AddressCheck { probe: Arc::clone(self), watching: Ok(watching) }
    }

    /// Sends each probe that no other connection has sent. Returns the reason to end the connection
    /// once the address leads to another primary.
    async fn watch(self: Arc<Self>, own: Arc<str>, since: Instant) -> Cause {
        let mut changes = self.state.subscribe();
        loop {
            if changes.borrow_and_update().has_moved(&own, since) {
                return self.leave();
            }
            if let Some(pause) = self.take_turn() {
                Box::pin(self.probe(pause)).await;
            } else {
                let due_at = changes.borrow().due_at();
                let _changed_or_due = timeout_at(due_at, changes.changed()).await;
            }
        }
    }

    /// If a probe is due, leaves it to the caller, and returns the time until the next one.
    fn take_turn(&self) -> Option<Duration> {
        let mut pause = None;
        self.state.send_if_modified(|state| {
            if state.due_at() <= Instant::now() {
                state.asked_at = Some(Instant::now());
                pause = Some(state.pause());
            }
            pause.is_some()
        });
        pause
    }

    /// `deadline` keeps a probe that hangs from delaying the next one.
    async fn probe(&self, deadline: Duration) {
        let began = Instant::now();
        if let Some(info) = self.ask(deadline).await
            && !info.is_replica()
            && let Some(run_id) = info.run_id()
        {
            self.state.send_modify(|state| state.saw(run_id, &info, began));
        }
    }

    async fn ask(&self, deadline: Duration) -> Option<ServerInfo> {
        let last_login = self.login.lock().clone();
        if let Some(login) = last_login
            && login.renewal.as_ref().is_none_or(|renewal| Instant::now() < renewal.at)
        {
            match timeout(deadline, info_behind(&self.server, Some(&login))).await.ok()? {
                Err(cause) if cause.kind == CauseKind::OutdatedLogin => {}
                answer => return answer.ok(),
            }
        }
        let login = self.server.login().await.ok()?;
        self.login.lock().clone_from(&login);
        timeout(deadline, info_behind(&self.server, login.as_ref())).await.ok()?.ok()
    }

    fn leave(&self) -> Cause {
        reporter::info!(
            server = %self.server.address(),
            "the address leads to another primary; connecting to it"
        );
        Cause::new(CauseKind::NotPrimary, "new connections to its address reach another primary")
    }
}

impl fmt::Debug for AddressProbe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AddressProbe").field("state", &*self.state.borrow()).finish_non_exhaustive()
    }
}

/// The part of one connection in the probes of its address.
pub(crate) struct AddressCheck {
    probe: Arc<AddressProbe>,
    /// The future that sends the probes. It is replaced by `Err` once the primary has moved. The
    /// set polls it only when it was woken, which spares each batch the poll of a timer and a channel.
    watching: Result<FuturesUnordered<BoxFuture<'static, Cause>>, Cause>,
}

impl AddressCheck {
    pub(in crate::client) fn probe(&self) -> &AddressProbe {
        &self.probe
    }

    /// Fails if the connection must not be used any longer. The probes advance only while the
    /// connection `is_waiting`, which is once in a batch, and not for each reply.
    pub(in crate::client) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        is_waiting: bool,
    ) -> Result<(), Cause> {
        let watching = self.watching.as_mut().map_err(|moved| moved.clone())?;
        if is_waiting && let Poll::Ready(Some(moved)) = watching.poll_next_unpin(cx) {
            self.watching = Err(moved.clone());
            return Err(moved);
        }
        Ok(())
    }
}

impl fmt::Debug for AddressCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AddressCheck").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::resp::Frame;
    use crate::config::Server;

    const REPLICA: &str = "slave0:ip=a,port=1,state=online";
    const PROMOTED: &str = "second_repl_offset:7";

    fn connect(probe: &AddressProbe, lines: &[&str], address: Option<IpAddr>) -> Option<u64> {
        let info = ServerInfo::of(&Frame::Bulk(lines.join("\n").as_bytes()));
        probe.connected(&info, address, Instant::now()).map(|time| time.as_secs())
    }

    fn probe() -> AddressProbe {
        AddressProbe::new(Server::from("redis://a").check().unwrap())
    }

    #[test]
    fn the_leaving_time_follows_the_pause_on_the_previous_primary() {
        for (previous, next, seconds) in [
            (&["run_id:a", REPLICA][..], &["run_id:b", PROMOTED][..], Some(3)),
            (&["run_id:a", "repl_backlog_active:1"], &["run_id:b", PROMOTED], Some(3)),
            (&["run_id:a", REPLICA, "connected_clients:1600"], &["run_id:b", PROMOTED], Some(9)),
            (&["run_id:a", REPLICA, "connected_clients:9000"], &["run_id:b", PROMOTED], Some(21)),
            // The previous primary has hidden its replica.
            (&["run_id:a"], &["run_id:b", PROMOTED], Some(21)),
            // The new primary may have restarted since its promotion.
            (&["run_id:a", REPLICA], &["run_id:b"], Some(3)),
            // A server without a replica has restarted.
            (&["run_id:a"], &["run_id:b"], None),
            (&["run_id:a", REPLICA], &["run_id:a", PROMOTED], None),
        ] {
            let probe = probe();
            assert_eq!(connect(&probe, previous, None), None);
            assert_eq!(connect(&probe, next, None), seconds, "{previous:?}, then {next:?}");
        }
    }

    /// The rules for host names apply instead, which spare the locks of a planned failover.
    #[test]
    fn a_host_name_that_has_moved_gives_no_leaving_time() {
        let probe = probe();
        connect(&probe, &["run_id:a", REPLICA], Some([127, 0, 0, 2].into()));

        assert_eq!(connect(&probe, &["run_id:b", PROMOTED], Some([127, 0, 0, 3].into())), None);
    }
}
