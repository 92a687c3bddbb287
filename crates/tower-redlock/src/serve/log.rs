//! Logging during a shutdown, where a panic of the `tracing` subscriber must not abort the
//! remaining steps.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Logs an event, and continues if the application's subscriber panics. Such a panic is likely
/// during a shutdown: with `service 2>&1 | tee log`, ctrl-c also ends `tee`, so the next write to
/// the log fails.
pub(super) fn try_log(event: impl FnOnce()) {
    let _logged_or_panicked = catch_unwind(AssertUnwindSafe(event));
}
