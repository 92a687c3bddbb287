//! What a running record needs from the request or the call that it belongs to.

use std::time::Duration;

use super::id::RecordId;
use crate::{BoxError, BoxFuture};

/// The holder of the lock under which a record is written.
pub(crate) trait Writer: Send + Sync + 'static {
    /// Runs `write` in a task for which a graceful shutdown waits. The lock stays held until that
    /// task ends, but for no more than `keeps_lock` after the holder has ended.
    fn finish_in_task(&self, write: BoxFuture<()>, keeps_lock: Duration);

    /// Logs a problem with the last write of a record. The problem is not returned as an error,
    /// because the caller must still get the result of its work.
    fn warn(id: &RecordId, problem: WriteProblem<'_>);
}

/// Why the store may not have the outcome of some work.
#[derive(Clone, Copy)]
pub(crate) enum WriteProblem<'e> {
    /// The store has refused the result, because another holder of the lock has written the entry.
    Superseded,
    /// The last try of the write has failed.
    Failed(&'e BoxError),
    /// The store has not answered within `STORE_WAIT`, and the write goes on in a task.
    Slow,
}
