//! Runs a write to the store in the caller's task, and moves it to a background task if the caller
//! times out or is cancelled.

use std::mem::DropGuard;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tracing::Span;

use super::writer::Writer;
use crate::store_call::STORE_WAIT;
use crate::{BoxError, BoxFuture};

pub(super) type Write<T> = BoxFuture<Result<T, BoxError>>;

/// Waits up to [`STORE_WAIT`] for `write`, and returns its result, or `None` after a timeout.
///
/// After a timeout, or if this future is dropped, the write is not cancelled. It is passed to
/// `finish`, and the future that `finish` returns runs in the background through
/// [`Writer::finish_in_task`], which also gets `keeps_lock`.
pub(super) async fn await_or_detach<T: 'static>(
    writer: &impl Writer,
    keeps_lock: Duration,
    write: impl Future<Output = Result<T, BoxError>> + Send + 'static,
    finish: impl FnOnce(Write<T>) -> BoxFuture<()>,
) -> Option<Result<T, BoxError>> {
    // Turn a panic of the store into an error, so that the caller still gets the result of its
    // work. The panic hook has already printed the message.
    let write = AssertUnwindSafe(write).catch_unwind();
    let write = write.map(|ended| ended.unwrap_or_else(|_| Err("the store has panicked".into())));
    // Capture the span now, so that the background task logs in the span in which the write began.
    // When an outer layer drops the request, a different span may be current.
    let span = Span::current();
    let mut unanswered = DropGuard::new(Box::pin(write) as Write<T>, |write| {
        if Handle::try_current().is_ok() {
            span.in_scope(|| writer.finish_in_task(finish(write), keeps_lock));
        }
    });
    let written = timeout(STORE_WAIT, &mut *unanswered).await.ok()?;
    drop(DropGuard::dismiss(unanswered));
    Some(written)
}
