//! Catches panics in background tasks, and converts them to errors that contain the panic's
//! message.
//!
//! An uncaught panic would end a background task silently. The callers that depend on the task
//! would then wait until their deadline, and report a timeout instead of the real cause.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::sleep;

/// The pause before a task continues after a panic.
const PAUSE_AFTER_PANIC: Duration = Duration::from_millis(10);

/// Runs `work`, and converts a panic to an error. The error's text begins with `name`.
pub(crate) async fn caught<T>(name: &str, work: impl Future<Output = T>) -> Result<T, Arc<str>> {
    AssertUnwindSafe(work).catch_unwind().await.map_err(|panic| describe(name, &*panic))
}

/// Does the same as [`caught`] for synchronous work.
pub(crate) fn caught_now<T>(name: &str, work: impl FnOnce() -> T) -> Result<T, Arc<str>> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| describe(name, &*panic))
}

/// Calls `event`, which logs something, and ignores a panic of the application's `tracing`
/// subscriber.
pub(crate) fn try_log(event: impl FnOnce()) {
    let _logged_or_panicked = catch_unwind(AssertUnwindSafe(event));
}

/// Runs the work of a task, and starts the work again whenever it panics. A panic may come from the
/// application's `Clock` or from its `tracing` subscriber.
pub(crate) async fn restarted<F: Future>(name: &str, work: impl Fn() -> F) {
    while caught(name, work()).await.is_err() {
        sleep(PAUSE_AFTER_PANIC).await;
    }
}

fn describe(name: &str, panic: &(dyn Any + Send)) -> Arc<str> {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    format!("{name} panicked: {}", text.unwrap_or("no message")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_becomes_an_error_with_its_message() {
        assert_eq!(caught("it", async { 7 }).await, Ok(7));
        let number = 3;
        let panicked = caught("the task", async { panic!("number {number}") }).await;
        assert_eq!(panicked, Err::<(), _>("the task panicked: number 3".into()));
        let panicked = caught_now("the task", || std::panic::panic_any(number));
        assert_eq!(panicked, Err::<(), _>("the task panicked: no message".into()));
    }
}
