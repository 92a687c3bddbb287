//! The settings of a `Once`, and the times that follow from them.

use std::sync::Arc;
use std::time::Duration;

use redlock_core::Redlock;

use super::telemetry::Telemetry;
use crate::records::Attempt;
use crate::records::call::ENDED;
use crate::records::store::erased::Store;
use crate::records::store::record::unix_now;

/// Stored times are whole seconds, rounded down. So an event may have happened up to this much later
/// than its stored time.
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

    /// Returns the attempt of an interrupted run, with the end of that run as its `latest_at`. The
    /// caller has to hold the lock of the attempt, which proves that the run is over.
    ///
    /// A run that has failed has stored its end. A process that has crashed could not do that, so its
    /// run counts as having lasted until now or until its timeout, whichever is earlier.
    pub(super) fn with_end(&self, interrupted: Attempt) -> Attempt {
        if interrupted.fingerprint == ENDED {
            return interrupted;
        }
        let timeout = self.timeout.as_secs().saturating_add(ROUNDING.as_secs());
        let timed_out_at = interrupted.idle_since().saturating_add(timeout);
        ended_at(interrupted, timed_out_at.min(unix_now()))
    }

    /// Returns how long it is until the work of an [`ENDED`] attempt may run again, or `None` if it
    /// never runs again.
    ///
    /// Suppose that a run ends at 12:00:00.9, and the delay is 60 seconds. The stored end is 12:00:00,
    /// so a rerun at 12:01:00 would be early. With `ROUNDING`, the rerun is due at 12:01:01.
    pub(super) fn until_rerun(&self, ended: &Attempt) -> Option<Duration> {
        let delay = self.rerun_after?;
        // No clock is read here, so an instance that has waited for a crashed job takes it over even
        // if the clock of the crashed instance was ahead.
        if delay.is_zero() {
            return Some(Duration::ZERO);
        }
        let due_at = Duration::from_secs(ended.idle_since()).saturating_add(delay);
        Some(due_at.saturating_add(ROUNDING).saturating_sub(Duration::from_secs(unix_now())))
    }
}

/// Returns `attempt` as that of a run which has ended at the Unix time `end`.
pub(super) fn ended_at(mut attempt: Attempt, end: u64) -> Attempt {
    attempt.fingerprint = ENDED;
    attempt.with_latest_at(Some(end))
}
