//! Interrupted work whose lock is held, so that a recovery task or an operator can store its outcome.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, StatusCode};
use redlock_core::{Guard, Key, Lease, LockRequest, Redlock};

use super::begin::{Known, Start, begin};
use super::id::RecordId;
use super::running::{Reruns, RunningRecord};
use super::store::erased::Store;
use super::store::record::{Record, unix_seconds};
use super::store::{Attempt, RecordStore, WriteResult};
use super::writer::{WriteProblem, Writer};
use crate::store_call::in_time;
use crate::{Boundary, BoxError, BoxFuture};

pub(crate) const NEEDS_TOKEN: &str = "the request began under a lock with a fencing token, but \
                                      the locks of this layer have no tokens: recover the request \
                                      with a layer whose `Redlock` has `Safety::Guarded`";

/// The shortest time for which [`LockedRecord::complete_with_status`] keeps a record.
const KEEP_STATUS: Duration = Duration::from_hours(24);

/// The attempt of interrupted work, with its lock. Dropping this value releases the lock.
///
/// The type is public for the `redlock` CLI.
#[must_use = "dropping this releases the lock"]
pub struct LockedRecord {
    id: RecordId,
    attempt: Attempt,
    guard: Guard,
    store: Arc<dyn Store>,
}

/// The writer of a recovery. It gives up a slow write, because the attempt that the write would
/// replace is as good as the new one.
struct GivesUp;

impl Writer for GivesUp {
    fn finish_in_task(&self, _: BoxFuture<()>, _: Duration) {}

    fn warn(_: &RecordId, _: WriteProblem<'_>) {}
}

impl LockedRecord {
    /// Locks the attempt with this id. Returns `None` if there is none, or if its work is running.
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
        Self::lock_if(redlock.lock_all([id.lock_key()]), store, id, &mut |_| true).await
    }

    /// Like [`lock`](Self::lock), with a `request` for the key of `id`. It also returns `None` if
    /// `accepts` refuses the stored attempt.
    pub(crate) fn lock_if(
        request: LockRequest<Vec<Key>>,
        store: Arc<dyn Store>,
        id: RecordId,
        accepts: &mut (dyn FnMut(&Attempt) -> bool + Send),
    ) -> Boundary<'_, Result<Option<Self>, BoxError>> {
        Box::pin(async move {
            // A layer may have renewal turned off, but its TTL is meant for a handler.
            let guard = match request.wait(Duration::ZERO).renew(true).await {
                Ok(guards) => guards.into_iter().next(),
                Err(error) if error.is_contended() => return Ok(None),
                Err(error) => return Err(error.into()),
            };
            let Some(guard) = guard else { return Ok(None) };
            let lease = Some(guard.lease().clone());
            let mut record =
                RunningRecord::new(GivesUp, Arc::clone(&store), id, lease, Reruns::Allowed);
            let mut stored = None;
            // Storing the attempt again gives it the fencing token of this lock.
            let decide = |found: Option<Attempt>| {
                let attempt =
                    found.filter(|attempt| attempt.alias_of().is_none() && accepts(attempt));
                let attempt = attempt.ok_or(())?;
                // If `latest_at` is missing, store the latest time at which the attempt can have
                // begun. No attempt can begin while this lock is held, so the stored time is not too
                // early. If the time were not stored, each pass would estimate it again. Each
                // estimate could be the current time, and the attempt would never be old enough to
                // be removed.
                Ok::<_, ()>(*stored.insert(attempt.with_latest_at(Some(attempt.idle_since()))))
            };
            let start = begin(&mut record, Known::Nothing, decide).await?;
            if let Start::Run = start
                && let Some(attempt) = stored
            {
                return Ok(Some(Self { id, attempt, guard, store }));
            }
            guard.release().await;
            if let Start::NeedsToken = start { Err(NEEDS_TOKEN.into()) } else { Ok(None) }
        })
    }

    /// Returns the id of the record.
    #[must_use]
    pub fn id(&self) -> RecordId {
        self.id
    }

    /// Returns the attempt, as it was read under the lock.
    #[must_use]
    pub fn attempt(&self) -> Attempt {
        self.attempt
    }

    pub(crate) fn lease(&self) -> &Lease {
        self.guard.lease()
    }

    /// Stores that the work was done, without a result, and releases the lock. The record is kept
    /// at least as long as the attempt would have been.
    ///
    /// # Errors
    ///
    /// An error of the store. The outcome stays unknown then.
    pub async fn complete_with_status(self, status: StatusCode) -> Result<WriteResult, BoxError> {
        let expires_at = unix_seconds(KEEP_STATUS).max(self.attempt.expires_at);
        let record =
            Record::new(self.attempt.fingerprint, status, HeaderMap::new(), None, expires_at);
        self.complete(record).await
    }

    /// Replaces the attempt with `record`, and releases the lock.
    pub(crate) async fn complete(self, record: Record) -> Result<WriteResult, BoxError> {
        let status = record.status.as_u16();
        let written = in_time(self.store.save(&self.id, record, self.guard.fencing_token())).await;
        self.log_and_release(written, "completed", Some(status)).await
    }

    /// Removes the attempt, so that the next retry runs, and releases the lock.
    ///
    /// # Errors
    ///
    /// An error of the store. The outcome stays unknown then.
    pub async fn abort(self) -> Result<WriteResult, BoxError> {
        let written = in_time(self.store.abort(&self.id, self.guard.fencing_token())).await;
        self.log_and_release(written, "aborted", None).await
    }

    /// Releases the lock, and leaves the attempt in the store.
    pub(crate) async fn release(self) {
        self.guard.release().await;
    }

    /// Logs the outcome and releases the lock. An aborted request leaves no record, so this event
    /// is its only trace.
    async fn log_and_release(
        self,
        written: Result<WriteResult, BoxError>,
        action: &str,
        status: Option<u16>,
    ) -> Result<WriteResult, BoxError> {
        let id = self.id;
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
