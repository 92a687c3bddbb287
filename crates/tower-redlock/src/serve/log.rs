//! Keeps the events of a shutdown from ending it.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Logs an event, and continues if the application's subscriber panics. A stop makes such a panic
/// likely, because ctrl-c also ends the program that reads the log, as in `service 2>&1 | tee log`.
pub(super) fn try_log(event: impl FnOnce()) {
    let _logged_or_panicked = catch_unwind(AssertUnwindSafe(event));
}
