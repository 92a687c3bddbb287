//! Remembers which Redis processes have answered at one address, and when.
//!
//! If an address moves to a server that was already running, that server lacks the locks which its
//! predecessor has granted. The [manager](super::manager) detects such a move by comparing the new
//! server's uptime with these times.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::quarantine::parameters::QuarantineParameters;

/// The Redis processes that have answered at one address, and may therefore have granted locks that
/// we still hold.
#[derive(Debug, Default)]
pub(crate) struct ServerProcesses(Mutex<Vec<Arc<ServerProcess>>>);

/// One Redis process, from its start to its exit. `id` is its run id, and `sent_at` is when this
/// client sent the last request that the process has answered.
#[derive(Debug)]
pub(super) struct ServerProcess {
    pub(super) id: Arc<str>,
    sent_at: Mutex<SentAt>,
}

impl ServerProcesses {
    /// Records that the server process with this run id has answered a request, and returns it.
    pub(super) fn answered(&self, id: &Arc<str>, sent_at: SentAt) -> Arc<ServerProcess> {
        let mut processes = self.0.lock();
        if let Some(known) = processes.iter().find(|process| process.id == *id) {
            known.answered(sent_at);
            return Arc::clone(known);
        }
        let process = Arc::new(ServerProcess { id: Arc::clone(id), sent_at: Mutex::new(sent_at) });
        processes.push(Arc::clone(&process));
        process
    }

    /// Returns how long ago a server process other than `id` was last known to run. That time
    /// counts from the sending of the last request that such a process has answered.
    pub(super) fn since_another(&self, id: &str, now: SentAt) -> Option<Duration> {
        let processes = self.0.lock();
        let others = processes.iter().filter(|process| *process.id != *id);
        others.map(|process| process.sent_at.lock().until(now)).min()
    }

    /// Records that the server process `id` has taken over, and forgets each other process to which
    /// no connection is left. The forgotten processes may have granted locks, so call this only
    /// after `id` has begun its quarantine, if it needs one.
    pub(super) fn succeeded_by(&self, id: &str) {
        self.0.lock().retain(|process| *process.id == *id || Arc::strong_count(process) > 1);
    }
}

impl ServerProcess {
    /// Records that this server process has answered a request, and so may have granted a lock at
    /// `sent_at` or later.
    pub(super) fn answered(&self, sent_at: SentAt) {
        let mut last = self.sent_at.lock();
        if sent_at.instant >= last.instant {
            *last = sent_at;
        }
    }
}

/// When a request was sent. If it is answered, the server was still running at that time. The
/// arrival of the reply proves no such thing, because a reply may be read long after its server has
/// exited.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentAt {
    pub(super) instant: Instant,
    /// The wall clock in microseconds. It is 0 in the plain mode.
    unix_micros: u64,
}

impl SentAt {
    pub(super) fn now(parameters: Option<&QuarantineParameters>) -> Self {
        let unix_micros = parameters.map_or(0, |parameters| parameters.clock.unix_micros());
        Self { instant: Instant::now(), unix_micros }
    }

    /// The time from `self` to `now`, by whichever clock has advanced more. `Instant` alone would
    /// miss the time in which this machine was suspended.
    fn until(self, now: Self) -> Duration {
        let by_wall_clock = Duration::from_micros(now.unix_micros.saturating_sub(self.unix_micros));
        (now.instant - self.instant).max(by_wall_clock)
    }
}
