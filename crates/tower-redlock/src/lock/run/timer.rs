//! A timer for the future of a request, which may outlive the runtime that polled it first.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use tokio::runtime::Handle;

/// Like tokio's `sleep`, but the timer restarts if another runtime polls the future. Tokio's own
/// timer would panic once its first runtime has shut down.
pub(super) async fn sleep(duration: Duration) {
    let mut runtime = Handle::current().id();
    let mut timer = pin!(tokio::time::sleep(duration));
    poll_fn(|cx| {
        let current = Handle::current().id();
        if current != runtime {
            runtime = current;
            timer.set(tokio::time::sleep(duration));
        }
        timer.as_mut().poll(cx)
    })
    .await;
}
