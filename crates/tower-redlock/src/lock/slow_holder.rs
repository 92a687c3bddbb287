//! The warning about a lock that is held for an unusually long time.

use std::time::Duration;

use redlock_core::Key;

use super::settings::LockSettings;
use crate::last_warning::warn_if_due;

/// A holder is reported as slow once its lock is at least this old. The lock's age must also be at
/// least `TIMES_THE_ESTIMATE` times the layer's usual hold time.
pub(super) const MIN_SLOW_HOLDER_AGE: Duration = Duration::from_secs(10);
const TIMES_THE_ESTIMATE: u32 = 4;

/// Logs a warning if a lock with this age is unusually old for this layer.
pub(super) fn warn_if_slow_holder(settings: &LockSettings, held_for: Duration, keys: &[Key]) {
    if held_for < MIN_SLOW_HOLDER_AGE || held_for < slow_holder_age(settings) {
        return;
    }
    let about = settings.about(keys);
    let advice = if settings.max_hold.is_some() {
        "give the calls that it makes a timeout"
    } else {
        "limit its run time with `.max_hold(limit)?` on the layer"
    };
    warn_if_due!(
        settings.state.last_slow_holder,
        name = about.name(),
        key = about.keys(),
        held_ms = held_for.as_millis(),
        usual_ms = settings.state.hold_times.estimate().map(|usual| usual.as_millis()),
        "a lock is held for an unusually long time, and other requests for its key are \
         refused; if the handler hangs, {advice}"
    );
}

pub(super) fn slow_holder_age(settings: &LockSettings) -> Duration {
    let usual = settings.state.hold_times.estimate().unwrap_or_default();
    usual.saturating_mul(TIMES_THE_ESTIMATE).max(MIN_SLOW_HOLDER_AGE)
}
