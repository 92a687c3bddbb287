//! Polls a write in the task of its caller, and moves it to its own task if the caller stops waiting
//! for it.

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

/// Waits up to [`STORE_WAIT`] for a write, and returns `None` after that time. Then, or if this
/// future is dropped, `finish` gets the write, and [`Writer::finish_in_task`] runs the result.
pub(super) async fn await_or_detach<T: 'static>(
    writer: &impl Writer,
    keeps_lock: Duration,
    write: impl Future<Output = Result<T, BoxError>> + Send + 'static,
    finish: impl FnOnce(Write<T>) -> BoxFuture<()>,
) -> Option<Result<T, BoxError>> {
    // A panic of the store must not cost the caller its result. The panic hook has printed it.
    let write = AssertUnwindSafe(write).catch_unwind();
    let write = write.map(|ended| ended.unwrap_or_else(|_| Err("the store has panicked".into())));
    // The write goes on in the span in which it began. An outer layer need not enter that span to
    // drop a request.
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
