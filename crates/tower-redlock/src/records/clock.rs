//! The wall clock, in the whole seconds in which records store their times.

use std::time::{Duration, SystemTime};

/// Returns the current Unix time in seconds.
pub(crate) fn unix_now() -> u64 {
    unix_seconds(Duration::ZERO)
}

/// Returns the Unix time in seconds at which the duration `from_now` will have passed.
pub(crate) fn unix_seconds(from_now: Duration) -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    now.saturating_add(from_now).as_secs()
}
