//! Lets a handler keep running after its client has disconnected, and cancels it if it takes too
//! long.

use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use http::Method;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::Span;

use super::fate::{Dropped, Fate, fate_of};
use super::shed::last_return_of_older;
use super::timer::sleep;
use crate::BoxFuture;
use crate::lock::backlog::AFTER_DISCONNECT;
use crate::lock::counters::CancelReason;
use crate::lock::request_state::RequestState;

/// Polls a handler in the task of its request. If the request is dropped under a lock, the handler
/// moves to its own task.
pub(in crate::lock) struct FinishOnDrop<'s, T: 'static> {
    handling: Option<BoxFuture<T>>,
    droppable: Droppable<'s>,
}

impl<'s, T> FinishOnDrop<'s, T> {
    pub(in crate::lock) fn new(
        request: &'s Arc<RequestState>,
        method: Method,
        handling: BoxFuture<T>,
    ) -> Self {
        Self { handling: Some(handling), droppable: Droppable::new(request, method) }
    }
}

impl<T> Future for FinishOnDrop<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // Take the handler out of `self` for the poll. If it panics, `drop` then finds no handler,
        // and does not move it to a task.
        let Some(mut handling) = self.handling.take() else { return Poll::Pending };
        let polled = handling.as_mut().poll(cx);
        if polled.is_pending() {
            self.handling = Some(handling);
        }
        polled
    }
}

impl<T> Drop for FinishOnDrop<'_, T> {
    fn drop(&mut self) {
        if let Some(handling) = self.handling.take() {
            self.droppable.move_or_drop(Box::pin(handling.map(drop)));
        }
    }
}

/// The part of [`FinishOnDrop`] that has no type parameter, so that it is not compiled again in
/// each application.
struct Droppable<'s> {
    request: &'s Arc<RequestState>,
    method: Method,
    /// The span in which the handler began. It is saved because the current span may be a different
    /// one when the request is dropped.
    span: Span,
    /// Makes `Detached::finished` wait for this request if an outer layer holds a lock, because
    /// that lock alone can make the handler move to a task. For this layer's locks, `admit` takes
    /// such a token when it acquires them.
    _counted: Option<TaskTrackerToken>,
}

impl<'s> Droppable<'s> {
    fn new(request: &'s Arc<RequestState>, method: Method) -> Self {
        let counted =
            request.has_outer_lock().then(|| request.settings.state.detached.expect_handler());
        Self { request, method, span: Span::current(), _counted: counted }
    }

    fn move_or_drop(&self, handling: BoxFuture<()>) {
        let request = self.request;
        let fate = fate_of(Dropped::handler(&self.method), request);
        if fate != Fate::MoveToTask || Handle::try_current().is_err() {
            return;
        }
        // If an outer layer has already noticed the disconnect, count from that time. Otherwise
        // each nested layer would give the handler another `AFTER_DISCONNECT`.
        let disconnected_at = request.disconnected_at().unwrap_or_else(Instant::now);
        request.held().disconnected_at = Some(disconnected_at);
        // Note the drop before the task is spawned. The task may read the request body at once on
        // another thread, and the body must already know that it may be truncated.
        request.note_drop();
        let finishing: BoxFuture<()> =
            Box::pin(finish(Arc::clone(request), disconnected_at, handling));
        self.span.in_scope(|| request.settings.state.detached.spawn(finishing));
    }
}

/// Runs a handler that was moved to its own task, until it returns or has to be cancelled.
async fn finish(request: Arc<RequestState>, disconnected_at: Instant, mut handling: BoxFuture<()>) {
    let cancel_reason = tokio::select! {
        biased;
        cancel_reason = until_truncated(&request, handling.as_mut()) => cancel_reason,
        () = end_of_time(&request, disconnected_at) => Some(CancelReason::Abandoned),
    };
    if let Some(cancel_reason) = cancel_reason {
        // Dropping `handling` below drops its `Running` guard, which reads this reason and keeps
        // the keys for one TTL. It does not keep them if the handler has already returned, or
        // continues in the task of an inner layer.
        request.held().cancel_reason = Some(cancel_reason);
    }
    drop(handling);
}

/// Polls a handler or stream whose client has disconnected. Returns `None` when it finishes, or
/// `TruncatedBody` if the work has to be cancelled because its request body has failed.
///
/// The body may fail before or after the disconnect. In both cases, the work first runs to its next
/// await, as it would without this layer, so that it can return the error.
pub(super) async fn until_truncated(
    request: &RequestState,
    mut work: Pin<&mut (dyn Future<Output = ()> + Send + '_)>,
) -> Option<CancelReason> {
    poll_fn(|cx| {
        if !request.is_body_truncated() && work.as_mut().poll(cx).is_ready() {
            return Poll::Ready(None);
        }
        if request.is_body_truncated() {
            Poll::Ready(Some(CancelReason::TruncatedBody))
        } else {
            Poll::Pending
        }
    })
    .await
}

/// Resolves when the timeout of an abandoned handler expires, which is `AFTER_DISCONNECT` after
/// `since`.
///
/// The timeout restarts whenever an older abandoned handler returns, because this handler is then
/// probably queued behind the older ones, for example for a database connection. So if the client
/// disconnects at 0 s and the last older handler returns at 20 s, the timeout expires at 50 s.
async fn end_of_time(request: &RequestState, mut since: Instant) {
    loop {
        sleep_until(since + AFTER_DISCONNECT).await;
        match last_return_of_older(request) {
            Some(returned) if returned > since => since = returned,
            _ => return,
        }
    }
}

/// The timeout of [`Fate::GoOnForLimit`], for a handler without a lock. It lasts for the layer's
/// `max_hold`, and starts when the client disconnects.
pub(in crate::lock) struct LimitAfterDisconnect {
    limit: Duration,
    disconnected: oneshot::Receiver<()>,
}

impl LimitAfterDisconnect {
    /// Returns the timeout, and a sender to keep in the future of the request. Dropping the sender
    /// signals that the client has disconnected. Returns `None` if the handler has no such timeout.
    pub(in crate::lock) fn of(
        request: &RequestState,
        method: &Method,
    ) -> Option<(Self, oneshot::Sender<()>)> {
        let limit = request.settings.max_hold?;
        if fate_of(Dropped::handler(method), request) != Fate::GoOnForLimit {
            return None;
        }
        let (connected, disconnected) = oneshot::channel();
        Some((Self { limit, disconnected }, connected))
    }
}

/// Resolves when the client has disconnected, `limit` has expired, and the request neither holds
/// nor awaits a lock. Never resolves if `limit` is `None`.
pub(super) async fn abandoned(request: &RequestState, limit: Option<LimitAfterDisconnect>) {
    let Some(LimitAfterDisconnect { limit, disconnected }) = limit else { return pending().await };
    _ = disconnected.await;
    // Box the timer, so that it does not enlarge the future of every request, which is copied
    // several times.
    Box::pin(not_kept_alive_after(limit, request)).await;
}

async fn not_kept_alive_after(limit: Duration, request: &RequestState) {
    let keep_alive = request.keep_alive();
    // `TaskTracker::wait` resolves only after `close`. Closing does no harm, because a closed
    // tracker still hands out tokens.
    keep_alive.close();
    sleep(limit).await;
    while !keep_alive.is_empty() {
        // The request holds or awaits a lock. Restart the timeout once that lock is released or
        // denied, so that the handler has time to return by itself.
        keep_alive.wait().await;
        sleep(limit).await;
    }
}
