//! The settings of a `Once`, and the computation of when an interrupted run may be repeated.

use std::sync::Arc;
use std::time::Duration;

use redlock_core::Redlock;

use super::telemetry::Telemetry;
use crate::records::Attempt;
use crate::records::call::ENDED;
use crate::records::store::erased::Store;
use crate::records::store::record::unix_now;

/// Stored times are whole seconds, rounded down. So an event may have happened up to this much
/// later than its stored time.
const ROUNDING: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Settings {
    pub(super) redlock: Redlock,
    pub(super) store: Arc<dyn Store>,
    pub(super) keep_for: Duration,
    pub(super) rerun_after: Option<Duration>,
    pub(super) timeout: Duration,
    pub(super) wait: Option<Duration>,
    pub(super) telemetry: Arc<Telemetry>,
}

impl Settings {
    pub(super) fn wait(&self) -> Duration {
        self.wait.unwrap_or(self.timeout)
    }

    /// Returns the in-progress record of an interrupted run, with the time at which that run ended
    /// in `latest_at`. The caller has to hold the lock of the record, which proves that the run is
    /// over.
    ///
    /// If the run has failed, it has stored its end, and the record is returned unchanged. A
    /// process that has crashed could not store the end, so its run is assumed to have lasted until
    /// now, or until its timeout expired if that is earlier. For example, with a timeout of 5
    /// minutes, a run that began at 12:00:00 is assumed to have ended at 12:02:00 if that is the
    /// current time, but at 12:05:01 at the latest. The extra second is `ROUNDING`.
    pub(super) fn with_end(&self, interrupted: Attempt) -> Attempt {
        if interrupted.fingerprint == ENDED {
            return interrupted;
        }
        let timeout = self.timeout.as_secs().saturating_add(ROUNDING.as_secs());
        let timed_out_at = interrupted.idle_since().saturating_add(timeout);
        ended_at(interrupted, timed_out_at.min(unix_now()))
    }

    /// Returns the time until the work may run again after the interrupted run of an [`ENDED`]
    /// record. Zero means that it may run now. Returns `None` if `rerun_after` is not set, so that
    /// the work never runs again.
    ///
    /// Suppose that a run ends at 12:00:00.9, and the delay is 60 seconds. The stored end is
    /// 12:00:00, so a rerun at 12:01:00 would be early. With `ROUNDING`, the rerun is due at
    /// 12:01:01.
    pub(super) fn until_rerun(&self, ended: &Attempt) -> Option<Duration> {
        let delay = self.rerun_after?;
        // With a delay of zero, don't compare any times. An instance that has waited for a crashed
        // job then takes it over at once, even if the clock of the crashed instance was ahead.
        if delay.is_zero() {
            return Some(Duration::ZERO);
        }
        let due_at = Duration::from_secs(ended.idle_since()).saturating_add(delay);
        Some(due_at.saturating_add(ROUNDING).saturating_sub(Duration::from_secs(unix_now())))
    }
}

/// Returns `attempt`, changed to say that its run has ended at the Unix time `end`.
pub(super) fn ended_at(mut attempt: Attempt, end: u64) -> Attempt {
    attempt.fingerprint = ENDED;
    attempt.with_latest_at(Some(end))
}
