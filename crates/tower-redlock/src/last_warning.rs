//! Limits how often a warning is logged, so that clients can't flood the log by causing it again
//! and again.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A layer logs each kind of warning at most once per interval.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The time of a layer's last warning of one kind.
#[derive(Debug, Default)]
pub(crate) struct LastWarning(Mutex<Option<Instant>>);

impl LastWarning {
    /// Returns `true` if the caller should log the warning, because none was logged within the last
    /// [`WARNING_INTERVAL`]. In that case, a new interval begins.
    pub(crate) fn is_due(&self) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

/// Logs an event at the level WARN, or at DEBUG if the [`LastWarning`] `$last` is less than
/// [`WARNING_INTERVAL`] ago.
macro_rules! warn_if_due {
    ($last:expr, $($event:tt)+) => {
        if $last.is_due() {
            tracing::warn!($($event)+);
        } else {
            tracing::debug!($($event)+);
        }
    };
}

pub(crate) use warn_if_due;
