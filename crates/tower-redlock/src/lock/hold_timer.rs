//! The timer that reports a request whose handler or body hangs under its locks.

use std::convert::Infallible;

use redlock_core::Key;

use super::scope::LockScope;
use super::slow_holder::MIN_SLOW_HOLDER_AGE;
use super::timer::sleep;

/// Warns when the request has held its locks for an unusually long time, and again whenever that
/// time has doubled.
pub(super) async fn watch_hold(scope: &LockScope) -> Infallible {
    let mut pause = MIN_SLOW_HOLDER_AGE;
    loop {
        sleep(pause).await;
        let (held_for, keys) = {
            let held = scope.held();
            let held_for = held.held_for().or_else(|| held.time_in_fallback());
            let keys: Vec<Key> = held.keys().cloned().collect();
            (held_for.unwrap_or_default(), keys)
        };
        let settings = scope.settings();
        settings.warn_if_slow_holder(held_for, &keys);
        let until_slow = settings.slow_holder_age().saturating_sub(held_for);
        pause = if until_slow.is_zero() { held_for } else { until_slow };
    }
}
