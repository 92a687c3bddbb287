//! Polls a write in the task of its request, and moves it to its own task if the request stops
//! waiting for it.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::Span;

use crate::lock::LockScope;
use crate::store_call::STORE_WAIT;
use crate::{BoxError, BoxFuture};

pub(super) type Write<T> = BoxFuture<Result<T, BoxError>>;

/// Waits up to [`STORE_WAIT`] for a write, and returns `None` after that time. Then, or if this
/// future is dropped, `finish` gets the write and runs in a task. The locks of the request stay
/// until that task ends, but for no more than `keeps_locks` after the end of the request.
pub(super) async fn in_time_or_later<T: 'static>(
    scope: &LockScope,
    keeps_locks: Duration,
    write: impl Future<Output = Result<T, BoxError>> + Send + 'static,
    finish: impl FnOnce(Write<T>) -> BoxFuture<()>,
) -> Option<Result<T, BoxError>> {
    // A panic of the store must not cost the client its response. The panic hook has printed it.
    let write = AssertUnwindSafe(write).catch_unwind();
    let write = write.map(|ended| ended.unwrap_or_else(|_| Err("the store has panicked".into())));
    let mut waiting = MoveOnDrop { scope, unanswered: None };
    let unanswered = waiting.unanswered.insert(Unanswered {
        write: Box::pin(write),
        finish,
        keeps_locks,
        span: Span::current(),
    });
    let written = timeout(STORE_WAIT, &mut unanswered.write).await.ok()?;
    waiting.unanswered = None;
    Some(written)
}

struct Unanswered<T, F> {
    write: Write<T>,
    finish: F,
    keeps_locks: Duration,
    /// The span in which the write began. An outer layer need not enter it to drop a request.
    span: Span,
}

struct MoveOnDrop<'s, T, F: FnOnce(Write<T>) -> BoxFuture<()>> {
    scope: &'s LockScope,
    unanswered: Option<Unanswered<T, F>>,
}

impl<T, F: FnOnce(Write<T>) -> BoxFuture<()>> Drop for MoveOnDrop<'_, T, F> {
    fn drop(&mut self) {
        let Some(Unanswered { write, finish, keeps_locks, span }) = self.unanswered.take() else {
            return;
        };
        if Handle::try_current().is_err() {
            return;
        }
        let (writing, written) = oneshot::channel::<()>();
        self.scope.release_after(async move { drop(timeout(keeps_locks, written).await) });
        let finishing = finish(write).map(|()| drop(writing));
        span.in_scope(|| self.scope.detached().spawn(finishing));
    }
}
