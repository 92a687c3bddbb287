//! Ways to let the other tasks of a thread run.

use std::future::poll_fn;
use std::mem::replace;
use std::task::Poll;

use futures_util::FutureExt;
use tokio::task::coop::{consume_budget, has_budget_remaining};
use tokio::task::yield_now;

/// Yields if the task has used up its cooperative budget. Many calls of this library return without
/// any I/O, for example when they fail at once during an outage. Without this function, a loop of
/// such calls would never yield, and would block its thread.
pub(crate) async fn cooperate() {
    // `consume_budget` is polled once instead of being awaited. The caller may run on another
    // executor, whose `block_on` was called inside a tokio task. Tokio never renews the budget
    // during that call, so an `await` would hang.
    if consume_budget().now_or_never().is_none() {
        requeue().await;
        // A renewed budget shows that tokio itself has polled this task again. Yield to tokio once
        // more, so that it also runs its timers and I/O.
        if has_budget_remaining() {
            yield_now().await;
        }
    }
}

/// Yields to the tasks that are ready on this thread. It is cheaper than `yield_now`, which also
/// makes the runtime poll for I/O.
pub(crate) async fn requeue() {
    let mut is_requeued = false;
    poll_fn(|cx| {
        if replace(&mut is_requeued, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
