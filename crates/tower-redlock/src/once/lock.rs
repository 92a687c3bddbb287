//! The lock of a call, under which its record is written.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use redlock_core::__private::RunningCall;
use redlock_core::{Guard, Redlock};
use tokio::time::timeout;
use tracing::Instrument;

use crate::BoxFuture;
use crate::cause::Escaped;
use crate::records::RecordId;
use crate::records::writer::{WriteProblem, Writer};
use crate::store_call::STORE_WAIT;

/// The lock that a call holds on its record id. It is released when the call has ended, and any
/// write that the call has left to a background task has ended too.
pub(super) struct CallLock {
    pub(super) guard: Arc<Guard>,
    /// Makes `Redlock::finish_jobs` wait for the call. This field is declared after `guard` and
    /// therefore dropped after it, so the lock is released before a shutdown continues.
    pub(super) call: RunningCall,
    /// Keeps the `Redlock` in the list of `redlocks`, even if the `Once` is dropped before a write
    /// in the background has ended.
    pub(super) redlock: Arc<Redlock>,
}

impl Writer for CallLock {
    fn finish_in_task(&self, mut write: BoxFuture<()>, keeps_lock: Duration) {
        let guard = Arc::clone(&self.guard);
        let call = self.call.clone();
        let redlock = Arc::clone(&self.redlock);
        let finishing = async move {
            let lost = Box::pin(timeout(keeps_lock, guard.lost()));
            let has_ended = matches!(select(pin!(&mut write), lost).await, Either::Left(_));
            drop(guard);
            if !has_ended {
                write.await;
            }
            drop(call);
            drop(redlock);
        };
        tokio::spawn(finishing.in_current_span());
    }

    fn warn(id: &RecordId, problem: WriteProblem<'_>) {
        match problem {
            WriteProblem::Superseded => tracing::warn!(
                %id,
                "the value of a call was not stored, because the call has lost its lock, and \
                 another call or an operator has completed its record: check whether the work was \
                 done twice"
            ),
            WriteProblem::Failed(error) => tracing::warn!(
                %id,
                error = %Escaped(error),
                "the store did not save the outcome of a call, so its run may count as \
                 interrupted: fix the store, then check `redlock records list`"
            ),
            WriteProblem::Slow => tracing::warn!(
                %id,
                waited = ?STORE_WAIT,
                "a call returns before the store has saved its outcome: check whether the store \
                 is down or overloaded"
            ),
        }
    }
}
