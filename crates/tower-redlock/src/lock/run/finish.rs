//! Lets a handler outlive its client, and ends its time.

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
        // The handler is taken out, so that one that has panicked is not moved.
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

/// The part of [`FinishOnDrop`] without a type parameter, which an application does not compile.
struct Droppable<'s> {
    request: &'s Arc<RequestState>,
    method: Method,
    /// The span in which the handler began. An outer layer need not enter it to drop a request.
    span: Span,
    /// Lets `Detached::finished` wait for a handler that may move because of an outer layer's lock.
    /// The layer's own locks are counted when they are acquired.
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
        // An inner layer gives the handler no more time than an outer one has left.
        let disconnected_at = request.disconnected_at().unwrap_or_else(Instant::now);
        request.held().disconnected_at = Some(disconnected_at);
        // This precedes the task, whose first poll may read the request body on another thread.
        request.note_drop();
        let finishing: BoxFuture<()> =
            Box::pin(finish(Arc::clone(request), disconnected_at, handling));
        self.span.in_scope(|| request.settings.state.detached.spawn(finishing));
    }
}

/// Runs a moved handler until it returns, or has to be stopped.
async fn finish(request: Arc<RequestState>, disconnected_at: Instant, mut handling: BoxFuture<()>) {
    let cancel_reason = tokio::select! {
        biased;
        cancel_reason = until_truncated(&request, handling.as_mut()) => cancel_reason,
        () = end_of_time(&request, disconnected_at) => Some(CancelReason::Abandoned),
    };
    if let Some(cancel_reason) = cancel_reason {
        // `Running` keeps the keys, unless the handler has returned or goes on in an inner task.
        request.held().cancel_reason = Some(cancel_reason);
    }
    drop(handling);
}

/// Polls work whose client has disconnected, and returns a reason to stop it if its request body
/// fails. That may happen before or after the disconnect. Either way the work runs to its next await,
/// as it would without this layer, so that it can return its error.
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

/// Resolves when the time of an abandoned handler is over. It begins again whenever an older one
/// returns, because the handler then probably waits behind those, for example for a connection.
async fn end_of_time(request: &RequestState, mut since: Instant) {
    loop {
        sleep_until(since + AFTER_DISCONNECT).await;
        match last_return_of_older(request) {
            Some(returned) if returned > since => since = returned,
            _ => return,
        }
    }
}

/// The limit of [`Fate::GoOnForLimit`], which begins when the client leaves.
pub(in crate::lock) struct LimitAfterDisconnect {
    limit: Duration,
    disconnected: oneshot::Receiver<()>,
}

impl LimitAfterDisconnect {
    /// Returns the limit, and a sender whose drop means that the client has left. Returns `None` if
    /// the handler has no such limit.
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

/// Resolves when the limit is over and the request neither has nor awaits a lock.
pub(super) async fn abandoned(request: &RequestState, limit: Option<LimitAfterDisconnect>) {
    let Some(LimitAfterDisconnect { limit, disconnected }) = limit else { return pending().await };
    _ = disconnected.await;
    // The box keeps the timer out of the future of each request, which is copied several times.
    Box::pin(not_kept_alive_after(limit, request)).await;
}

async fn not_kept_alive_after(limit: Duration, request: &RequestState) {
    let keep_alive = request.keep_alive();
    // `wait` resolves only for a closed tracker, which still hands out tokens.
    keep_alive.close();
    sleep(limit).await;
    while !keep_alive.is_empty() {
        // The limit begins again when the lock is refused or released, so that the handler can
        // return by itself.
        keep_alive.wait().await;
        sleep(limit).await;
    }
}
