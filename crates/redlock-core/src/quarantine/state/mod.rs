//! The state that each server of a group reported last, which tells whether the server votes.
//!
//! The quarantine script returns a [`State`]: an [`Incarnation`] if the server votes, or a
//! [`Quarantine`]. Each connection stores its latest [`Report`] in the [`States`] of the group,
//! where [the task that ends quarantines](crate::supervisor::end_quarantine) finds it.
//!
//! An *incarnation* is a period in which a server has lost no data. It has a random id.
//!
//! The *lifetime* of a lock is its TTL plus the margins for clock drift and failovers. Each process
//! *announces* the lifetime of its longest lock to the server, so that a later quarantine outlasts
//! that lock. The top of `quarantine.lua` has a worked example.

pub(crate) mod events;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use twox_hash::XxHash3_64;

use self::events::{Kind, log, log_lengths, log_memory};
use super::config_acceptance::ConfigAcceptances;
use super::memory_use::MemoryUse;
use super::observed::{Observed, ServerClock};
use super::report::{Quarantine, Reason};
use crate::clock::millis;
use crate::fencing::Proposals;
use crate::protocol::answer::Vote;
use crate::protocol::stage::Stage;
use crate::protocol::votes::ServerAnswer;

/// The time between two reads of the state of a server in quarantine, unless the
/// [rate limiter](super::pace) puts a read off.
pub(crate) const QUARANTINE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The advice if locks of one process outlast the quarantine of another.
pub(crate) const SAME_MAX_TTL: &str = "set the same max_ttl (REDLOCK_MAX_TTL) in all processes that share a \
    key_prefix; otherwise, after a data loss, a key can be granted while a long lock still holds it";

/// The state of a server, as it reported it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// The server votes.
    Voting(Incarnation),
    /// The server grants no lock, because it may have forgotten some.
    Quarantined(Quarantine),
    /// The server does not vote for this process, because their configurations or clocks differ.
    Refused(Vote),
}

impl State {
    /// True if the server is in quarantine because it has evicted keys.
    pub(crate) fn has_evicted(&self) -> bool {
        matches!(self, Self::Quarantined(Quarantine { reason: Reason::Evicted, .. }))
    }

    /// True if each operation on a lock also has to read and write the lock's eviction-proof copy
    /// in the server record.
    pub(crate) fn keeps_copies(&self) -> bool {
        match self {
            Self::Voting(incarnation) => incarnation.notice.is_some(),
            Self::Quarantined(quarantine) => quarantine.may_have_copies,
            Self::Refused(_) => false,
        }
    }
}

/// A period in which a server has lost no data, and what the server reports during it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Incarnation {
    /// The random id of this incarnation. It is part of the name of each fencing counter, so a vote
    /// that is sent with the id of an earlier incarnation raises no counter.
    pub(crate) id: Arc<str>,
    /// The replication id of the server's dataset.
    pub(crate) replid: Arc<str>,
    /// The largest fencing counter on the server.
    pub(crate) highest_counter: u64,
    /// The start value of the fencing counters if it was taken from the servers' clocks, because a
    /// majority was new or had lost its counters. Otherwise 0.
    pub(crate) floor: u64,
    /// The longest time for which a lock can live (`max_ttl` plus safety margins), among all
    /// processes that have reported theirs to the server. A server that loses locks must grant no
    /// new ones until the lost ones have expired. So if the server still has this value, as after a
    /// restart from a snapshot, its quarantine lasts at least this long. The server ignores the
    /// value once `lifetime_remembered_for` has passed, unless it is announced again.
    pub(crate) longest_lifetime_ms: u64,
    /// For how long after this report the server remembers `longest_lifetime_ms`. Processes
    /// announce it again before then.
    pub(crate) lifetime_remembered_for: Duration,
    /// The time since the start of the last quarantine in which a majority of the servers had lost
    /// its data. Forgotten locks with a lifetime up to this value have expired, but longer locks
    /// may still be held. `None` if the server has recorded no such quarantine, so that no lifetime
    /// is restricted.
    pub(crate) covered_lifetime_ms: Option<u64>,
    /// The shortest quarantine length of the processes that have recently used the server, in
    /// milliseconds. The server forgets it 30 to 60 minutes after its last use.
    pub(crate) shortest_quarantine_ms: Option<u64>,
    /// Which configurations the server accepts during a resharding.
    pub(crate) stage: Stage,
    /// The server's count of evicted keys. Unless there is a `notice`, a change of this count means
    /// that a lock may be lost. The field is `None` if this process ignores evictions (its eviction
    /// check is `warn` or `ignore`), or if the server does not count them.
    pub(crate) evictions: Option<u64>,
    /// How full the server is. The field is `None` if this process ignores evictions, or if the
    /// server does not report its `maxmemory`.
    pub(crate) memory: Option<MemoryUse>,
    /// The *eviction notice*: the `evicted` field of the server record, which tells all processes
    /// to store an eviction-proof copy of each lock. The server sets it at its first eviction.
    pub(crate) notice: Option<Arc<str>>,
    /// True if this read of the state removed many expired copies of locks from the server record.
    /// More are likely to be left, so the next read should follow soon.
    pub(crate) sweep_hurries: bool,
}

impl Incarnation {
    /// Returns the eviction notice that the server must still have after a batch, or else the
    /// batch's votes don't count.
    ///
    /// Returns `None` if there is no notice, or if this process ignores evictions. Such a process
    /// writes copies of its locks too, but does not check the notice after its batches.
    pub(crate) fn watched_notice(&self) -> Option<&str> {
        self.evictions.and(self.notice.as_deref())
    }

    /// True if a lock of `lifetime_ms` needs no new announcement: the server knows of a lifetime at
    /// least as long, and remembers it until that lock has expired. `since` is the age of this
    /// report.
    ///
    /// For example, a report says that the server remembers a lifetime of 10 s for another 15 s. A
    /// lock of 10 s then needs no announcement while the report is at most 5 s old.
    pub(crate) fn expects(&self, lifetime_ms: u64, since: Duration) -> bool {
        lifetime_ms <= self.longest_lifetime_ms
            && since.saturating_add(Duration::from_millis(lifetime_ms))
                <= self.lifetime_remembered_for
    }

    /// Returns the shortest quarantine length of any process, in milliseconds, if that quarantine
    /// is too short for the locks of another process.
    pub(crate) fn too_short(&self) -> Option<u64> {
        self.shortest_quarantine_ms.filter(|shortest| *shortest < self.longest_lifetime_ms)
    }

    /// Returns a non-zero hash of `id` if the fencing counters got their start value from the
    /// servers' clocks, and otherwise 0. `ClockBasis` uses the hash to recognize the first fencing
    /// token of this incarnation.
    pub(crate) fn by_clock(&self) -> u64 {
        match self.floor {
            0 => 0,
            _ => XxHash3_64::oneshot(self.id.as_bytes()).max(1),
        }
    }
}

/// The id of a new incarnation.
pub(crate) fn new_id() -> Arc<str> {
    format!("{:016x}", fastrand::u64(..)).into()
}

/// A state, and when the server reported it.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) observed: Observed,
    /// The server's clock in microseconds. It is zero if the time is not known.
    pub(crate) server_time: u64,
    pub(crate) state: State,
}

impl Report {
    /// Returns when to read the state again, or `None` if the server votes.
    ///
    /// The usual interval is [`QUARANTINE_POLL_INTERVAL`] (100 ms). It is 10 ms if commands wait
    /// for the server and its quarantine is probably about to end (`changes_soon`). It is 1 s if
    /// the server rejects this process and no commands wait.
    pub(crate) fn next_state_read(
        &self,
        commands_wait: bool,
        changes_soon: bool,
    ) -> Option<Instant> {
        let pause = match (&self.state, commands_wait) {
            (State::Voting(_), _) => return None,
            // This is the fastest rate. Callers set `changes_soon` only for a short time, because
            // many processes may poll the server at once.
            (State::Quarantined(_), true) if changes_soon => QUARANTINE_POLL_INTERVAL / 10,
            (State::Quarantined(_), _) | (State::Refused(_), true) => QUARANTINE_POLL_INTERVAL,
            (State::Refused(_), false) => Duration::from_secs(1),
        };
        Some(self.observed.latest + pause)
    }

    /// A report that the server does not vote because its clock differs too much from ours.
    /// `answer` says by how much.
    pub(crate) fn skewed(answer: ServerAnswer) -> Self {
        Self { observed: Observed::now(), server_time: 0, state: State::Refused(answer.into()) }
    }

    /// Returns [`Incarnation::covered_lifetime_ms`] plus the time that has passed since this
    /// report.
    pub(crate) fn covered_lifetime_ms(&self) -> Option<u64> {
        let State::Voting(incarnation) = &self.state else { return None };
        Some(
            incarnation.covered_lifetime_ms?.saturating_add(millis(self.observed.latest.elapsed())),
        )
    }

    /// Returns the answer with which acquisitions and extensions are rejected locally, without
    /// being sent to the server. Returns `None` if the server votes.
    pub(crate) fn refusal(&self) -> Option<Vote> {
        match &self.state {
            State::Voting(_) => None,
            State::Quarantined(quarantine) => {
                let ready_in = quarantine.time_left.saturating_sub(self.observed.latest.elapsed());
                Some(ServerAnswer::Quarantined { ready_in }.into())
            }
            State::Refused(answer) => Some(answer.clone()),
        }
    }
}

/// The last reports of all servers of a group.
#[derive(Debug)]
pub(crate) struct States {
    reports: Mutex<Box<[Option<Report>]>>,
    /// The estimated clock of each server. Code that needs both mutexes locks `reports` first.
    clocks: Mutex<Box<[Option<ServerClock>]>>,
    /// The length of a quarantine, by the settings of this process.
    quarantine: Duration,
    /// Notified when the state of a server changes.
    changed: Notify,
    proposals: Proposals,
    config_acceptances: ConfigAcceptances,
    /// For each server, true if a warning has been logged that its memory is nearly full.
    nearly_full: Box<[AtomicBool]>,
    /// A copy of [`State::keeps_copies`] for each server, so that calls can read it without
    /// locking `reports`.
    keep_copies: Box<[AtomicBool]>,
    last_quarantine: AtomicU64,
}

impl States {
    pub(crate) fn new(servers: usize, quarantine: Duration) -> Arc<Self> {
        let reports = Mutex::new((0..servers).map(|_| None).collect());
        Arc::new(Self {
            reports,
            clocks: Mutex::new(vec![None; servers].into()),
            quarantine,
            changed: Notify::new(),
            proposals: Proposals::new(quarantine),
            config_acceptances: ConfigAcceptances::new(servers),
            nearly_full: (0..servers).map(|_| AtomicBool::default()).collect(),
            keep_copies: (0..servers).map(|_| AtomicBool::default()).collect(),
            last_quarantine: AtomicU64::default(),
        })
    }

    pub(crate) fn proposals(&self) -> &Proposals {
        &self.proposals
    }

    pub(crate) fn config_acceptances(&self) -> &ConfigAcceptances {
        &self.config_acceptances
    }

    /// The last report of a server.
    pub(crate) fn of(&self, server: usize) -> Option<Report> {
        self.reports.lock().get(server)?.clone()
    }

    /// Returns the number of a server's quarantine, if its last report says that it is in one.
    pub(crate) fn quarantine_of(&self, server: usize) -> Option<u64> {
        match &self.reports.lock().get(server)?.as_ref()?.state {
            State::Quarantined(quarantine) => Some(quarantine.number),
            State::Voting(_) | State::Refused(_) => None,
        }
    }

    /// Returns the number of the last quarantine that any server has reported, even if that
    /// quarantine is over. Returns 0 if there was none.
    pub(crate) fn last_quarantine(&self) -> u64 {
        self.last_quarantine.load(Ordering::Relaxed)
    }

    /// Returns the shortest quarantine length of this process, and of any other process that the
    /// servers have reported.
    pub(crate) fn shortest_quarantine(&self) -> Duration {
        let reports = self.reports.lock();
        let lengths = reports.iter().flatten().filter_map(|report| match &report.state {
            State::Voting(incarnation) => incarnation.shortest_quarantine_ms,
            State::Quarantined(_) | State::Refused(_) => None,
        });
        lengths.map(Duration::from_millis).fold(self.quarantine, Duration::min)
    }

    /// Updates the estimate of the server's clock from a report. This process proposes its fencing
    /// tokens from these estimates.
    fn follow_clock(&self, server: usize, report: &Report) {
        if report.server_time == 0 {
            return;
        }
        let mut clocks = self.clocks.lock();
        let Some(clock) = clocks.get_mut(server) else { return };
        let origin = self.proposals.origin();
        *clock = Some(ServerClock::of(*clock, report.server_time, report.observed, origin));
        let known = clocks.iter().flatten().map(|clock| (clock.at_origin, clock.round_trip));
        self.proposals.set_clocks(known, clocks.len());
    }

    /// Waits until the state of a server changes.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}

/// The handle by which the connections to one server store their reports in the [`States`] of its
/// group.
#[derive(Clone, Debug)]
pub(crate) struct ReportSink {
    pub(crate) states: Arc<States>,
    pub(crate) server: usize,
    /// The address of the server, for the log.
    pub(crate) address: Arc<str>,
}

impl ReportSink {
    /// True if the newest report of the server, from any connection, says that locks have
    /// eviction-proof copies.
    pub(crate) fn keeps_copies(&self) -> bool {
        self.states.keep_copies.get(self.server).is_some_and(|keeps| keeps.load(Ordering::Relaxed))
    }

    /// Records a report, unless a newer report of the server is already stored.
    pub(crate) fn report(&self, report: Report) {
        let Self { states, server, address } = self;
        let mut reports = states.reports.lock();
        let Some(last) = reports.get_mut(*server) else { return };
        if last.as_ref().is_some_and(|last| last.observed.earliest > report.observed.earliest) {
            return;
        }
        states.follow_clock(*server, &report);
        if let Some(keeps_copies) = states.keep_copies.get(*server) {
            keeps_copies.store(report.state.keeps_copies(), Ordering::Relaxed);
        }
        if let State::Quarantined(quarantine) = &report.state {
            states.last_quarantine.store(quarantine.number, Ordering::Relaxed);
        }
        let now = report.state.clone();
        let before = last.replace(report).map(|before| before.state);
        drop(reports);
        if before.as_ref().map(Kind::of) != Some(Kind::of(&now)) {
            log(address, before.as_ref(), &now);
            states.changed.notify_one();
        }
        log_lengths(address, before.as_ref(), &now);
        if let Some(has_warned) = states.nearly_full.get(*server) {
            log_memory(address, has_warned, &now);
        }
    }
}
