//! Warnings about handlers that stop halfway, and about those that hang.

use std::convert::Infallible;
use std::thread;
use std::time::Duration;

use http::Method;
use parking_lot::Mutex;
use redlock_core::Key;
use tokio::time::Instant;

use super::scope::{LockScope, ScopeOwner};
use super::settings::{Disconnect, Settings};
use super::timer::sleep;

/// The shortest time between two warnings of one kind that clients can cause.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A hold is unusually long from this time on, and from this multiple of the layer's estimate.
const LONG_HOLD: Duration = Duration::from_secs(10);
const TIMES_THE_ESTIMATE: u32 = 4;

/// The time of a layer's last warning of one kind.
#[derive(Debug, Default)]
pub(super) struct LastWarning(Mutex<Option<Instant>>);

impl LastWarning {
    /// Returns whether to log a warning, and notes its time if so.
    fn is_due(&self) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

/// Logs a warning, or a debug event if the last warning is recent.
macro_rules! warn_if_due {
    ($last:expr, $($event:tt)+) => {
        if $last.is_due() {
            tracing::warn!($($event)+);
        } else {
            tracing::debug!($($event)+);
        }
    };
}

/// A handler that has begun. Dropping this value before its [end](Self::end) logs that the handler was stopped.
pub(super) struct Running<'r> {
    owner: &'r ScopeOwner,
    method: &'r Method,
    has_ended: bool,
}

impl<'r> Running<'r> {
    pub(super) fn new(owner: &'r ScopeOwner, method: &'r Method) -> Self {
        Self { owner, method, has_ended: false }
    }

    pub(super) fn end(mut self) {
        self.has_ended = true;
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        // A panic and a lost lock have events of their own. A detached handler below this layer goes on.
        if self.has_ended || thread::panicking() || self.owner.is_shared() {
            return;
        }
        let (scope, method) = (self.owner.scope(), self.method);
        if !scope.held().has_begun() || scope.and_outer().any(|scope| scope.held().lost().is_some())
        {
            return;
        }
        let keys: Vec<Key> = scope.held().keys().cloned().collect();
        let settings = scope.settings();
        let about = settings.about(&keys);
        match settings.on_disconnect {
            Some(Disconnect::Detach) => tracing::warn!(
                name = about.name(),
                key = about.keys(),
                %method,
                "a detached handler was stopped halfway, because the runtime is shutting down; run the server with \
                 `tower_redlock::serve`, which waits for such handlers"
            ),
            None if !method.is_safe() => warn_if_due!(
                settings.state.last_stopped,
                name = about.name(),
                key = about.keys(),
                %method,
                "a handler was stopped halfway by a disconnect, a timeout or the end of the runtime; add \
                 `.finish_within(limit)?` to the lock layer (if stopping is harmless, `.on_disconnect(Disconnect::Cancel)` \
                 turns this warning off)"
            ),
            Some(Disconnect::Cancel) | None => {}
        }
    }
}

impl Settings {
    /// Logs a warning if a lock with this age is unusually old for this layer.
    pub(super) fn warn_if_long(&self, held_for: Duration, keys: &[Key]) {
        if held_for < LONG_HOLD || held_for < self.long_hold() {
            return;
        }
        let about = self.about(keys);
        warn_if_due!(
            self.state.last_long_hold,
            name = about.name(),
            key = about.keys(),
            held_ms = held_for.as_millis(),
            usual_ms = self.state.hold_times.estimate().map(|usual| usual.as_millis()),
            "a lock is held for an unusually long time, and other requests for its key are refused; \
             if the handler hangs, limit its run time with `.finish_within(limit)?` on the layer"
        );
    }

    fn long_hold(&self) -> Duration {
        let usual = self.state.hold_times.estimate().unwrap_or_default();
        usual.saturating_mul(TIMES_THE_ESTIMATE).max(LONG_HOLD)
    }
}

/// Logs a warning when the request has held its locks for an unusually long time, and each time its age has doubled.
pub(super) async fn watch_hold(scope: LockScope) -> Infallible {
    let mut pause = LONG_HOLD;
    loop {
        sleep(pause).await;
        let (held_for, keys): (_, Vec<Key>) = {
            let held = scope.held();
            (held.held_for().or_else(|| held.replaced_for()), held.keys().cloned().collect())
        };
        let (held_for, settings) = (held_for.unwrap_or_default(), scope.settings());
        settings.warn_if_long(held_for, &keys);
        let until_long = settings.long_hold().saturating_sub(held_for);
        pause = if until_long.is_zero() { held_for } else { until_long };
    }
}
