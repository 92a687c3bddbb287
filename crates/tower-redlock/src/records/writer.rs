//! What a `RunningRecord` needs from the HTTP request or the `Once` call that it belongs to.

use std::time::Duration;

use super::id::RecordId;
use crate::{BoxError, BoxFuture};

/// The holder of the lock under which a record is written.
pub(crate) trait Writer: Send + Sync + 'static {
    /// Runs `write` in a background task, which a graceful shutdown waits for.
    ///
    /// The lock stays held until the task ends, even if the request or the call ends first.
    /// `keeps_lock` limits the extra time for which the lock is held.
    fn finish_in_task(&self, write: BoxFuture<()>, keeps_lock: Duration);

    /// Logs a problem with the final write of a record, which saves the result, or removes or
    /// replaces the in-progress record. The problem is not returned as an error, because the caller
    /// must still get the result of its work.
    fn warn(id: &RecordId, problem: WriteProblem<'_>);
}

/// The reason why the outcome of some work may be missing from the store.
#[derive(Clone, Copy)]
pub(crate) enum WriteProblem<'e> {
    /// The store has rejected the result, because another holder of the lock has written the entry.
    Superseded,
    /// The write has failed with this error, and is not tried again.
    Failed(&'e BoxError),
    /// The store has not answered within `STORE_WAIT`. The write continues in a background task.
    Slow,
}
