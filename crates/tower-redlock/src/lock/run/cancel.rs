//! Keeps the keys of a handler or response stream that is cancelled halfway, and reports the
//! cancellation. A database statement that the cancelled work has sent may still be running, so its
//! keys stay locked for one more TTL.

use std::thread;

use http::Method;
use redlock_core::__private::GuardExt;
use redlock_core::{Guard, Key};

use super::fate::{Dropped, Fate, fate_of};
use super::shed::note_return;
use crate::last_warning::warn_if_due;
use crate::lock::backlog::AFTER_DISCONNECT;
use crate::lock::counters::CancelReason;
use crate::lock::owner::ScopeOwner;
use crate::lock::request_state::RequestState;

/// A drop guard for a handler that has begun. If this value is dropped before [`end`](Self::end) is
/// called, the handler was cancelled by dropping the future that runs it.
pub(in crate::lock) struct Running<'r> {
    owner: &'r ScopeOwner,
    method: &'r Method,
    has_ended: bool,
}

impl<'r> Running<'r> {
    pub(in crate::lock) fn new(owner: &'r ScopeOwner, method: &'r Method) -> Self {
        Self { owner, method, has_ended: false }
    }

    /// Notes that the handler has ended. `has_returned` is true if it has returned, and false if it
    /// was cancelled because of a lost lock.
    pub(in crate::lock) fn end(mut self, has_returned: bool) {
        self.has_ended = true;
        let request = self.owner.request();
        if has_returned {
            note_return(request);
        } else if !self.owner.is_shared() {
            report_cancellation(request, CancelReason::Lost, self.method);
        }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        // If the locks have another owner (`is_shared`), the handler was not cancelled: it
        // continues in the task of an inner layer.
        if self.has_ended || thread::panicking() || self.owner.is_shared() {
            return;
        }
        let request = self.owner.request();
        if fate_of(Dropped::handler(self.method), request) == Fate::FreeKeys {
            return;
        }
        keep_keys(request);
        let cancel_reason = request.held().cancel_reason;
        match cancel_reason {
            Some(cancel_reason) => report_cancellation(request, cancel_reason, self.method),
            // An outer layer has cancelled the handler, and that layer reports it.
            None if request.is_cancelling() => {}
            None => warn_of_shutdown(request, self.method),
        }
    }
}

/// Notes that this layer is about to cancel its handler or response stream, and keeps the keys for
/// one TTL. Inner layers see `cancel_reason`, and so don't mistake the drop for a disconnect.
pub(in crate::lock) fn cancel_work(request: &RequestState, cancel_reason: CancelReason) {
    request.held().cancel_reason = Some(cancel_reason);
    keep_keys(request);
}

/// Keeps the keys of this layer and of the outer layers locked for one more TTL.
fn keep_keys(request: &RequestState) {
    for layer in request.and_outer() {
        Guard::keep_for_ttl(layer.held().guards());
    }
}

/// Counts and logs that this layer has cancelled its handler or response stream.
pub(super) fn report_cancellation(
    request: &RequestState,
    cancel_reason: CancelReason,
    method: &Method,
) {
    let settings = &request.settings;
    cancel_reason.count(settings.name, 1);
    let keys: Vec<Key> = request.held().keys().cloned().collect();
    let about = settings.about(&keys);
    match cancel_reason {
        // The caller logs the rejection of the request, so no further warning is needed.
        CancelReason::Lost => {}
        CancelReason::Abandoned => warn_if_due!(
            settings.state.last_cancelled,
            name = about.name(),
            key = about.keys(),
            %method,
            "a handler was stopped halfway, because it has outlived its client by \
             {AFTER_DISCONNECT:?}; if it needs more time, set `finish_within` on its layer"
        ),
        CancelReason::TruncatedBody => warn_if_due!(
            settings.state.last_truncated_body,
            name = about.name(),
            key = about.keys(),
            %method,
            "a handler was stopped halfway, because its request body has failed and its client \
             has left; if it has to go on after that error, set `finish_within` on its layer"
        ),
        CancelReason::Stream => warn_if_due!(
            settings.state.last_stream,
            name = about.name(),
            key = about.keys(),
            %method,
            "a response stream was stopped halfway, so its keys stay locked for one TTL; if it \
             only reads, set `Disconnect::Cancel` on its layer"
        ),
    }
}

/// Counts and logs that a handler without a lock was cancelled at its `LimitAfterDisconnect`. Does
/// nothing if the handler continues in the task of an inner layer.
///
/// Call this only after the future of the inner service was dropped. Until then, `is_shared` is
/// also true for an inner layer that polls its handler without a task of its own.
pub(in crate::lock) fn warn_of_abandoned(owner: &ScopeOwner, method: &Method) {
    if owner.is_shared() {
        return;
    }
    let settings = owner.settings();
    CancelReason::Abandoned.count(settings.name, 1);
    warn_if_due!(
        settings.state.last_abandoned,
        name = settings.about(&[]).name(),
        %method,
        "a handler without a lock was stopped, because it has outlived its client by the limit \
         of `finish_within`; give the calls that it makes a timeout"
    );
}

fn warn_of_shutdown(request: &RequestState, method: &Method) {
    let keys: Vec<Key> = request.held().keys().cloned().collect();
    let about = request.settings.about(&keys);
    let is_lost = request.and_outer().any(|layer| layer.held().lost().is_some());
    if !keys.is_empty() && !is_lost {
        tracing::warn!(
            name = about.name(),
            key = about.keys(),
            %method,
            "a handler was stopped halfway, because the runtime is shutting down; await \
             `tower_redlock::serve` to its end, outside of any `select!` (after another server, \
             await `layer.detached().finished()`)"
        );
    }
}
