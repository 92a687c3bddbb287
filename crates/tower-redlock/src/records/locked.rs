//! Locks the record of interrupted work, so that a recovery task or an operator can reconcile it:
//! mark the work as done, or remove the record so that a retry runs.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use redlock_core::{Guard, Key, Lease, LockRequest, Redlock};

use super::attempt::Attempt;
use super::begin::{Known, Start, begin};
use super::call::is_call;
use super::clock::unix_seconds;
use super::id::RecordId;
use super::rerun::Reruns;
use super::running::RunningRecord;
use super::store::erased::Store;
use super::store::record::Record;
use super::store::{RecordStore, WriteResult};
use super::writer::{WriteProblem, Writer};
use crate::store_call::in_time;
use crate::{Boundary, BoxError, BoxFuture};

/// The error for a record that was written with a fencing token, if the current lock has none.
#[derive(Debug)]
pub(crate) struct NeedsToken;

impl fmt::Display for NeedsToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "the interrupted run had a lock with a fencing token, and this lock has none: use a \
             `Redlock` that has `Safety::Guarded`",
        )
    }
}

impl Error for NeedsToken {}

/// The shortest time for which [`LockedRecord::complete_with_status`] keeps a record.
const KEEP_STATUS: Duration = Duration::from_hours(24);

/// The in-progress record of interrupted work, together with its lock. Dropping this value releases
/// the lock.
///
/// The type is public for the `redlock` CLI.
#[must_use = "dropping this releases the lock"]
pub struct LockedRecord {
    id: RecordId,
    attempt: Attempt,
    guard: Guard,
    store: Arc<dyn Store>,
}

/// The [`Writer`] for [`LockedRecord::lock_if`], which drops a slow write instead of finishing it
/// in the background. That write only stores an existing [`Attempt`] again, or adds its end, so the
/// work counts as interrupted whether or not the write is applied.
struct GivesUp;

impl Writer for GivesUp {
    fn finish_in_task(&self, _: BoxFuture<()>, _: Duration) {}

    fn warn(_: &RecordId, _: WriteProblem<'_>) {}
}

impl LockedRecord {
    /// Acquires the lock of `id` without waiting, and reads its in-progress record. If that record
    /// belongs to a crashed run of `Once`, this function stores the end of the run.
    ///
    /// Returns `None` if the store has no in-progress record with this id, or if somebody else
    /// holds the lock, as while the work is still running.
    ///
    /// # Errors
    ///
    /// An error of the store, or a `LockError`.
    pub async fn lock(
        redlock: &Redlock,
        store: Arc<impl RecordStore>,
        id: RecordId,
    ) -> Result<Option<Self>, BoxError> {
        store.inherit_key_prefix(redlock.config().key_prefix());
        let request = redlock.lock_all([id.lock_key()]).wait(Duration::ZERO);
        Self::lock_if(request, store, id, &mut |_| true).await
    }

    /// Like [`lock`](Self::lock), but acquires the lock with `request`, which must be for the lock
    /// key of `id`. Also returns `None` if `accepts` returns false for the stored [`Attempt`].
    pub(crate) fn lock_if(
        request: LockRequest<Vec<Key>>,
        store: Arc<dyn Store>,
        id: RecordId,
        accepts: &mut (dyn FnMut(&Attempt) -> bool + Send),
    ) -> Boundary<'_, Result<Option<Self>, BoxError>> {
        Box::pin(async move {
            // Always renew the lock. `request` may come from a layer that has renewal turned off,
            // but the layer's TTL was chosen for a handler, and not for a recovery.
            let guard = match request.renew(true).await {
                Ok(guards) => guards.into_iter().next(),
                Err(error) if error.is_contended() => return Ok(None),
                Err(error) => return Err(error.into()),
            };
            let Some(guard) = guard else { return Ok(None) };
            let lease = Some(guard.lease().clone());
            let mut record =
                RunningRecord::new(GivesUp, Arc::clone(&store), id, lease, Reruns::Allowed);
            let mut stored = None;
            // `begin` writes the `Attempt` back with the fencing token of this lock. From then on
            // the store rejects late writes of the interrupted run, and accepts `abort` under this
            // lock.
            let decide = |found: Option<Attempt>| {
                let attempt =
                    found.filter(|attempt| attempt.alias_of().is_none() && accepts(attempt));
                let attempt = attempt.ok_or(())?;
                let is_call = is_call(attempt.fingerprint);
                let attempt = if is_call { attempt.with_end(None) } else { attempt };
                // If `latest_at` is missing, store its upper bound from `idle_since`. No run can
                // begin while this lock is held, so the stored time is not too early. If the bound
                // were not stored, each recovery pass would compute it again. With a distant expiry
                // the bound is always the current time, so the `Attempt` would never be old enough
                // to be removed.
                Ok::<_, ()>(*stored.insert(attempt.with_latest_at(Some(attempt.idle_since()))))
            };
            let start = begin(&mut record, Known::Nothing, decide).await?;
            if let Start::Run = start
                && let Some(attempt) = stored
            {
                return Ok(Some(Self { id, attempt, guard, store }));
            }
            guard.release().await;
            if let Start::NeedsToken = start { Err(NeedsToken.into()) } else { Ok(None) }
        })
    }

    /// Returns the id of the record.
    #[must_use]
    pub fn id(&self) -> RecordId {
        self.id
    }

    /// Returns the in-progress record, as it was read under the lock.
    #[must_use]
    pub fn attempt(&self) -> Attempt {
        self.attempt
    }

    pub(crate) fn lease(&self) -> &Lease {
        self.guard.lease()
    }

    /// Marks the work as done, by storing a completed record with `status` and without a body, and
    /// releases the lock. The new record expires after 24 hours, or when the in-progress record
    /// would have expired, whichever is later.
    ///
    /// # Errors
    ///
    /// An error of the store. The write may or may not have been applied, so the work may still
    /// count as interrupted.
    pub async fn complete_with_status(self, status: StatusCode) -> Result<WriteResult, BoxError> {
        let expires_at = unix_seconds(KEEP_STATUS).max(self.attempt.expires_at);
        let record =
            Record::new(self.attempt.fingerprint, status, HeaderMap::new(), None, expires_at);
        self.complete(record).await
    }

    /// Marks a call of `Once` as done, with `json` as its value, and releases the lock. The new
    /// record never expires.
    ///
    /// # Errors
    ///
    /// An error of the store. The write may or may not have been applied.
    pub async fn complete_with_value(self, json: Bytes) -> Result<WriteResult, BoxError> {
        let record = Record::of_call(Some(json), self.attempt.expires_at);
        self.complete(record).await
    }

    /// Replaces the in-progress record with `record`, and releases the lock. The record of a call
    /// keeps its input.
    pub(crate) async fn complete(self, record: Record) -> Result<WriteResult, BoxError> {
        let record = record.with_input(self.attempt.run_info.input);
        let status = record.status.as_u16();
        let written = in_time(self.store.save(&self.id, record, self.guard.fencing_token())).await;
        self.log_and_release(written, "completed", Some(status)).await
    }

    /// Removes the in-progress record, so that the next retry runs the work, and releases the lock.
    ///
    /// # Errors
    ///
    /// An error of the store. The write may or may not have been applied, so the work may still
    /// count as interrupted.
    pub async fn abort(self) -> Result<WriteResult, BoxError> {
        let written = in_time(self.store.abort(&self.id, self.guard.fencing_token())).await;
        self.log_and_release(written, "aborted", None).await
    }

    /// Releases the lock, and leaves the in-progress record in the store.
    pub(crate) async fn release(self) {
        self.guard.release().await;
    }

    /// Logs the result of the write and releases the lock. After `abort` the store has no record of
    /// the request, so this log event is its only trace.
    async fn log_and_release(
        self,
        written: Result<WriteResult, BoxError>,
        action: &str,
        status: Option<u16>,
    ) -> Result<WriteResult, BoxError> {
        let id = self.id;
        if is_call(self.attempt.fingerprint) {
            if let Ok(WriteResult::Stored) = written {
                tracing::info!(%id, "an interrupted call was {action}");
            }
            self.guard.release().await;
            return written;
        }
        let written = written.inspect_err(|_| {
            tracing::info!(
                %id,
                status,
                "the recovery may have {action} an interrupted request, but the store has not \
                 confirmed it"
            );
        })?;
        if written == WriteResult::Stored {
            tracing::info!(%id, status, "the recovery has {action} an interrupted request");
        }
        self.guard.release().await;
        Ok(written)
    }
}

impl fmt::Debug for LockedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockedRecord").field("id", &self.id).finish_non_exhaustive()
    }
}
