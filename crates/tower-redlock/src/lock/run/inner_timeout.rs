//! Recognizes a timeout inside of the lock layer, and keeps the keys of the handler that it has
//! cancelled.
//!
//! A `TimeoutLayer` between the lock layer and the handler drops the handler, and returns a
//! response or an error. The lock layer can't see that drop, so it has to infer it from the result.
//! For example, after a 504 the handler's `UPDATE` may still be running, and the next request must
//! not read the row yet.

use std::any::Any;
use std::error::Error;
use std::iter::successors;

use http::{Extensions, HeaderMap, StatusCode};
use redlock_core::__private::GuardExt;
use redlock_core::{Guard, Key};

use crate::BoxError;
use crate::last_warning::warn_if_due;
use crate::lock::request_state::RequestState;
use crate::lock::settings::Disconnect;
use crate::rejection::RejectionKind;
use crate::work::{REPLAYED, ResponseMark, has_timeout_status};

/// Keeps the keys for one more TTL if a timeout may have produced this response.
pub(in crate::lock) fn keep_keys_after_response(
    request: &RequestState,
    status: StatusCode,
    headers: &HeaderMap,
    extensions: &Extensions,
) {
    if !has_timeout_status(status, headers) {
        return;
    }
    let is_rejection = extensions.get::<RejectionKind>().is_some();
    let is_replay = headers.contains_key(REPLAYED);
    if !is_rejection && !is_replay && !ResponseMark::is_from_handler(headers, extensions) {
        keep_keys(request);
    }
}

/// Keeps the keys for one more TTL if this error of the inner service is, or was caused by, the
/// `Elapsed` error of tower or tokio.
pub(in crate::lock) fn keep_keys_after_error(request: &RequestState, error: &dyn Any) {
    let Some(error) = error.downcast_ref::<BoxError>() else { return };
    let first: &(dyn Error + 'static) = &**error;
    let mut causes = successors(Some(first), |&error| error.source());
    let is_elapsed = |cause: &(dyn Error + 'static)| {
        cause.is::<tower::timeout::error::Elapsed>() || cause.is::<tokio::time::error::Elapsed>()
    };
    if causes.any(is_elapsed) {
        keep_keys(request);
    }
}

/// Keeps the exclusive resource keys of this layer and of all outer layers for one TTL, except in
/// layers with `Disconnect::Cancel`. This layer does it for the outer layers because they may never
/// see the timeout's result, for example if a middleware replaces it.
fn keep_keys(request: &RequestState) {
    if request.is_shared() {
        // The timeout is between two lock layers, so it has not cancelled the handler. The handler
        // continues in the task of the inner layer.
        return;
    }
    let mut keys: Vec<Key> = Vec::new();
    for layer in request.and_outer() {
        if layer.settings.on_disconnect != Disconnect::Cancel {
            let held = layer.held();
            let guards = || held.exclusive_resources(&layer.settings);
            Guard::keep_for_ttl(guards());
            keys.extend(guards().map(|guard| guard.lease().key().clone()));
        }
    }
    if keys.is_empty() {
        return;
    }
    let about = request.settings.about(&keys);
    warn_if_due!(
        request.settings.state.last_inner_timeout,
        name = about.name(),
        key = about.keys(),
        "a timeout inside of the lock layer may have cancelled a handler, so its keys stay locked \
         for one TTL; place timeouts outside of the layer, and set `Disconnect::Cancel` on a long \
         poll that only reads, and answers 408 or 504 itself"
    );
}
