//! When an interrupted run has ended, and when its work may run again. These rules are the same for
//! HTTP requests and for calls of `Once`.
//!
//! A run may have sent its charge as its last step. So the delay of `rerun_after` and the age of
//! `--older-than` count from the end of the run. A run of `Once` stores its own end if it can.
//! Otherwise the next holder of the lock stores one, because only the lock proves that the run is
//! over. A 5xx does not: after a timeout between two layers, the handler continues in a task.

use std::time::Duration;

use super::attempt::Attempt;
use super::call::{ENDED, RUNNING, is_call};
use super::clock::unix_now;
use super::run_info::{EndReason, whole_seconds};

/// Stored times are whole seconds, rounded down. So an event may have happened up to this much
/// later than its stored time.
const ROUNDING_MARGIN: Duration = Duration::from_secs(1);

/// The policy for a retry of interrupted work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reruns {
    /// The retry is rejected, so it never replaces the stored [`Attempt`].
    Refused,
    /// The retry may run, and then replaces the stored [`Attempt`] with its own.
    Allowed,
    /// No [`Attempt`] is ever stored, so the retry runs as if it were the first run.
    Untracked,
}

impl Attempt {
    /// Returns true if `latest_at` is the end of the latest run, and not its start.
    pub(crate) fn has_end(&self) -> bool {
        if is_call(self.fingerprint) {
            // The fingerprint also survives a write of version 0.5.0, which erases `run_info`.
            return self.fingerprint == ENDED;
        }
        self.run_info.end.is_some() && self.latest_at.is_some()
    }

    /// Returns the Unix time by which the timeout of a run without an end has expired. `assumed` is
    /// the timeout for a record that has none. Returns `None` if there is no such time.
    pub(crate) fn deadline(&self, assumed: Option<Duration>) -> Option<u64> {
        if self.fingerprint != RUNNING {
            return None;
        }
        let timeout = self.run_info.timeout_seconds.or_else(|| assumed.map(whole_seconds))?;
        self.idle_since().checked_add(timeout)?.checked_add(ROUNDING_MARGIN.as_secs())
    }

    /// Returns this record with the end of its run. The caller has to hold the lock of the record,
    /// which proves that the run is over.
    ///
    /// A stored end is never changed. A run without one is assumed to have lasted until now, or
    /// until its [`deadline`](Self::deadline) if that is earlier. For example, with a timeout of 5
    /// minutes, a run that began at 12:00:00 is assumed to have ended at 12:02:00 if that is the
    /// current time, but at 12:05:01 at the latest. The extra second is [`ROUNDING_MARGIN`].
    pub(crate) fn with_end(self, assumed_timeout: Option<Duration>) -> Self {
        if self.has_end() {
            return self;
        }
        let deadline = self.deadline(assumed_timeout).unwrap_or(u64::MAX);
        let reason = if is_call(self.fingerprint) { EndReason::Crash } else { EndReason::Unknown };
        self.ended_at(deadline.min(unix_now()), reason)
    }

    /// Returns this record, changed to say that its run has ended at the Unix time `end`. The end
    /// is never before the start of the run, whose process may have had a clock that is ahead.
    pub(crate) fn ended_at(mut self, end: u64, reason: EndReason) -> Self {
        if is_call(self.fingerprint) {
            self.fingerprint = ENDED;
        }
        self.run_info.end = Some(reason);
        self.with_latest_at(Some(end.max(self.idle_since())))
    }

    /// Returns the time until `delay` has passed since the end of the run. Zero means that the work
    /// may run again now.
    ///
    /// Suppose that a run ends at 12:00:00.9, and the delay is 60 seconds. The stored end is
    /// 12:00:00, so a rerun at 12:01:00 would be early. With [`ROUNDING_MARGIN`], the rerun is due at
    /// 12:01:01.
    pub(crate) fn until_rerun(&self, delay: Duration) -> Duration {
        // With a delay of zero, don't compare any times. An instance that has waited for a crashed
        // job then takes it over at once, even if the clock of the crashed instance was ahead.
        if delay.is_zero() {
            return Duration::ZERO;
        }
        let due_at = Duration::from_secs(self.idle_since()).saturating_add(delay);
        due_at.saturating_add(ROUNDING_MARGIN).saturating_sub(Duration::from_secs(unix_now()))
    }

    /// Returns true if the work has waited for longer than `patience` for somebody to finish it.
    ///
    /// That wait does not include a run that is within its timeout, nor the delay of `rerun_after`.
    /// From the second run on, it counts from the first start, because counting from the latest end
    /// would hide reruns that keep failing.
    pub(crate) fn is_overdue(&self, patience: Duration) -> bool {
        let now = unix_now();
        if self.deadline(None).is_some_and(|deadline| now < deadline) {
            return false;
        }
        let delay = self.run_info.delay().as_secs();
        let awaits_first_rerun = delay > 0 && self.run_info.number == Some(1);
        let since = if awaits_first_rerun { self.idle_since() } else { self.started_at };
        since.saturating_add(delay).saturating_add(patience.as_secs()) < now
    }
}
