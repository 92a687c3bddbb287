//! The settings of a `Once`, and the state that its clones share.

use std::sync::Arc;
use std::time::Duration;

use redlock_core::Redlock;

use super::backoff::Backoff;
use super::error::Error;
use super::telemetry::Telemetry;
use crate::BoxError;
use crate::records::run_info::whole_seconds;
use crate::records::store::erased::Store;
use crate::records::{Attempt, RecordId};

/// The name under which all locks of `Once` appear in the logs and metrics of `redlock-core`.
pub(super) const LOCK_NAME: &str = "once";

/// The longest TTL that `max_ttl` can give the lock of a run. A longer TTL would delay the takeover
/// after a crash.
const LONGEST_TTL: Duration = Duration::from_mins(1);

/// Returns the TTL of the lock of a run. It is as long as `config` allows, because a lost lock
/// interrupts the run, so the TTL decides which outage of the lock servers a run survives.
#[must_use]
pub fn lock_ttl(config: &redlock_core::Config) -> Duration {
    config.max_ttl().min(LONGEST_TTL).max(config.ttl())
}

#[derive(Clone)]
pub(super) struct Settings {
    pub(super) redlock: Arc<Redlock>,
    pub(super) store: Arc<dyn Store>,
    pub(super) keep_for: Duration,
    /// `None` if interrupted work never runs again.
    pub(super) rerun_after: Option<Duration>,
    pub(super) timeout: Duration,
    pub(super) wait: Option<Duration>,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) backoff: Arc<Backoff>,
    /// The backoff of `status` and `settle`. Their successes say nothing about the work, so they must
    /// not reset the backoff of the calls.
    pub(super) backoff_by_key: Arc<Backoff>,
}

impl Settings {
    pub(super) fn wait(&self) -> Duration {
        self.wait.unwrap_or(self.timeout)
    }

    pub(super) fn lock_ttl(&self) -> Duration {
        lock_ttl(self.redlock.config())
    }

    /// Returns the time until the work may run again after the run of `ended`, or `None` if it
    /// never runs again.
    pub(super) fn until_rerun(&self, ended: &Attempt) -> Option<Duration> {
        Some(ended.until_rerun(self.rerun_after?))
    }

    /// Adds the delay of `rerun_after` to the record of an interrupted run, so that the record does
    /// not count as overdue during that delay.
    pub(super) fn with_delay(&self, mut ended: Attempt) -> Attempt {
        ended.run_info.delay_seconds = self.rerun_after.map(whole_seconds);
        ended
    }

    /// Returns the error for lock servers or a store that are unavailable. `retry_after` is the
    /// least time that the outage will last, if that is known.
    pub(super) fn unavailable(
        &self,
        id: RecordId,
        retry_after: Option<Duration>,
        source: BoxError,
    ) -> Error {
        let retry_after = self.backoff.failed(id).max(retry_after.unwrap_or_default());
        self.telemetry.unavailable(id, retry_after, source)
    }
}
