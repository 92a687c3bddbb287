//! Implements [`Writer`] for [`LockScope`], so that the `records` module can write the record of an
//! HTTP request under that request's lock.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::BoxFuture;
use crate::cause::Escaped;
use crate::lock::LockScope;
use crate::records::RecordId;
use crate::records::writer::{WriteProblem, Writer};
use crate::store_call::STORE_WAIT;

impl Writer for LockScope {
    fn finish_in_task(&self, write: BoxFuture<()>, keeps_lock: Duration) {
        let (writing, written) = oneshot::channel::<()>();
        self.release_after(async move { drop(timeout(keeps_lock, written).await) });
        self.detached().spawn(write.map(|()| drop(writing)));
    }

    fn warn(id: &RecordId, problem: WriteProblem<'_>) {
        match problem {
            WriteProblem::Superseded => tracing::warn!(
                %id,
                "the response was not stored, because another response for this key is stored \
                 already, or a later request with this key is running: check whether the work was \
                 done twice"
            ),
            WriteProblem::Failed(error) => tracing::warn!(
                %id,
                error = %Escaped(error),
                "the store did not save the outcome of this request, so the request may count as \
                 interrupted: fix the store, then run `IdempotencyLayer::recovery`"
            ),
            WriteProblem::Slow => tracing::warn!(
                %id,
                waited = ?STORE_WAIT,
                "the response is sent before the store has saved the outcome of this request: \
                 check whether the store is down or overloaded"
            ),
        }
    }
}
