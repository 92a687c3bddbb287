//! Ways to let the other tasks of a thread run.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::mem::replace;
use std::task::Poll;

use futures_util::FutureExt;
use tokio::task::coop::{consume_budget, has_budget_remaining};
use tokio::task::yield_now;

/// The cooperative budget that tokio gives to a task.
const TASK_BUDGET: usize = 128;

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

/// Ends the current *wake chain*, and then waits forever. Use it as the last branch of a biased
/// `select!`, because the task can make no further progress in this poll.
///
/// When a task wakes another task, tokio's multi-threaded runtime runs that task next, from the
/// LIFO slot of the same worker thread. After three such steps in a row, it queues the next task
/// instead, and wakes a second thread, which costs two system calls and a context switch. But if
/// the chain has used up its cooperative budget, tokio queues the next task without waking a
/// thread, and counts the steps from zero again. So this function spends the budget.
///
/// Only speed depends on this behavior of tokio. The woken task has to wait behind the other tasks
/// of its thread, so don't call this function on a busy runtime.
pub(crate) async fn end_wake_chain() -> Infallible {
    // The loop needs a bound, because the budget of an unconstrained task never runs out.
    for _ in 0..TASK_BUDGET {
        if !has_budget_remaining() {
            break;
        }
        consume_budget().await;
    }
    pending().await
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::unbounded_channel;
    use tokio::task::coop::unconstrained;

    use super::*;

    /// Starts two tasks from a third one, and returns the name of the task that runs first.
    async fn first_to_run(ends_chain: bool) -> &'static str {
        let (sender, mut names) = unbounded_channel();
        tokio::spawn(async move {
            for name in ["queued", "woken last"] {
                let sender = sender.clone();
                tokio::spawn(async move { sender.send(name) });
            }
            if ends_chain {
                end_wake_chain().await;
            }
        });
        names.recv().await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn the_end_of_a_wake_chain_moves_the_woken_task_to_the_queue() {
        assert_eq!(first_to_run(false).await, "woken last");
        assert_eq!(first_to_run(true).await, "queued");
    }

    #[tokio::test]
    async fn the_end_of_a_wake_chain_does_not_block_a_task_without_a_budget() {
        assert!(unconstrained(end_wake_chain()).now_or_never().is_none());
    }
}
