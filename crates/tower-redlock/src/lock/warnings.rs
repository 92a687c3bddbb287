//! Warnings about handlers that stop halfway, and about those that hang.

use std::convert::Infallible;
use std::thread;

use http::Method;
use redlock_core::Key;

use super::scope::{LockScope, ScopeOwner};
use super::settings::Disconnect;
use super::slow_holder::MIN_SLOW_HOLDER_AGE;
use super::timer::sleep;
use crate::last_warning::warn_if_due;

/// A handler that has begun. Dropping this value before its [end](Self::end) logs that the handler
/// was stopped.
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
        // Do not warn after a panic or a lost lock, which are logged elsewhere. Do not warn either
        // if the locks have another owner. An inner layer has then detached the handler, so the
        // handler is still running.
        if self.has_ended || thread::panicking() || self.owner.is_shared() {
            return;
        }
        let scope = self.owner.scope();
        let method = self.method;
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
                "a detached handler was stopped halfway, because the runtime is shutting down; \
                 await `tower_redlock::serve` to its end, outside of any `select!` (after another \
                 server, await `layer.detached().finished()`)"
            ),
            None if !method.is_safe() => warn_if_due!(
                settings.state.last_stopped,
                name = about.name(),
                key = about.keys(),
                %method,
                "a handler was stopped halfway by a disconnect, a timeout or the end of the \
                 runtime; add `.finish_within(limit)?` to the lock layer (if stopping is \
                 harmless, `.on_disconnect(Disconnect::Cancel)` turns this warning off)"
            ),
            Some(Disconnect::Cancel) | None => {}
        }
    }
}

/// Warns when the request has held its locks for an unusually long time, and again whenever that
/// time has doubled.
pub(super) async fn watch_hold(scope: LockScope) -> Infallible {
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
