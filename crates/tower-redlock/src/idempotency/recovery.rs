//! Interrupted requests, whose outcome an operator or a task finds out.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Response};
use redlock_core::{Guard, Lease};

use super::credentials::Alias;
use super::pending::PendingRecord;
use super::record_id::RecordId;
use super::settings::Settings;
use super::store::{Attempt, Entry, Existing, RecordStore, WriteResult};
use crate::BoxError;
use crate::lock::{self, Access};
use crate::store_call::in_time;

pub(super) const NEEDS_TOKEN: &str = "the request began under a lock with a fencing token, but the locks of this layer \
                           have no tokens: recover the request with a layer whose `Redlock` has `Safety::Guarded`";

/// Finds interrupted requests and stores their outcome, so that their clients get a response.
/// [`IdempotencyLayer::recovery`](super::IdempotencyLayer::recovery) creates a `Recovery`.
///
/// Run a recovery task regularly, for example once a minute. Several instances may run the task at the same time,
/// because each request is locked while it is recovered. Follow two rules:
///
/// - Recover only requests that you find in your own data, such as a table of payments that has the id of each record.
///   The store may also contain requests of other layers and services.
/// - Wait before you abort a request. A killed process may have sent a call to another service that is still on its
///   way, so wait until such a call can no longer arrive. Note that after retries with
///   [`Unfinished::PassToHandler`](super::Unfinished::PassToHandler), the last attempt is more recent than
///   [`started_at`](Attempt::started_at).
///
/// ```
/// use std::error::Error;
/// use std::time::{Duration, SystemTime};
///
/// use http::{Response, StatusCode};
/// use tower_redlock::idempotency::{RecordId, RecordStore, Recovery};
///
/// async fn recover<T: RecordStore>(
///     recovery: Recovery<T>,
///     min_age: Duration,
/// ) -> Result<(), Box<dyn Error + Send + Sync>> {
///     let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
///     for (id, attempt) in recovery.unfinished(1000).await? {
///         let is_recent = attempt.started_at + min_age.as_secs() > now;
///         if is_recent || !is_in_our_payments(id).await {
///             continue;
///         }
///         // `None` if the request is still running, or has finished by now.
///         let Some(attempt) = recovery.lock(&id).await? else { continue };
///         if was_charged(id).await {
///             let mut response = Response::new("charged");
///             *response.status_mut() = StatusCode::CREATED;
///             attempt.complete(response).await?; // the client gets this response when it retries
///         } else {
///             attempt.abort().await?; // a retry is handled
///         }
///     }
///     Ok(())
/// }
/// # async fn is_in_our_payments(_: RecordId) -> bool { true }
/// # async fn was_charged(_: RecordId) -> bool { true }
///
/// # use axum::{Router, body::Body, routing::post};
/// # use http::Request;
/// # use redlock_core::Redlock;
/// # use tower::ServiceExt;
/// # use tower_redlock::Disconnect;
/// # use tower_redlock::idempotency::{IdempotencyLayer, MemoryRecords};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
/// # let once = IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new())
/// #     .lock(|lock| Ok(lock.on_disconnect(Disconnect::Cancel).wait(std::time::Duration::from_secs(9))))?;
/// # let app: Router = Router::new()
/// #     .route("/payments", post(std::future::pending::<()>).layer(once.clone()));
/// # let request = || Request::post("/payments").header("idempotency-key", "1").body(Body::empty());
/// # let charge = app.clone().oneshot(request()?);
/// # let gone = tokio::time::timeout(std::time::Duration::from_millis(20), charge).await;
/// # assert!(gone.is_err());
/// # let retry = app.clone().oneshot(request()?).await?;
/// # assert_eq!(retry.status(), StatusCode::CONFLICT);
/// // A charge that was sent arrives within 15 minutes or never.
/// recover(once.recovery(), Duration::from_secs(15 * 60)).await?;
/// # assert_eq!(app.clone().oneshot(request()?).await?.status(), StatusCode::CONFLICT);
/// # recover(once.recovery(), Duration::ZERO).await?;
/// # let retry = app.oneshot(request()?).await?;
/// # assert_eq!(retry.status(), StatusCode::CREATED);
/// # assert!(once.recovery().unfinished(100).await?.is_empty());
/// # Ok(()) }
/// ```
pub struct Recovery<T> {
    lock: Arc<lock::Settings>,
    settings: Arc<Settings>,
    store: Arc<T>,
}

impl<T> Recovery<T> {
    pub(super) fn new(lock: Arc<lock::Settings>, settings: Arc<Settings>, store: Arc<T>) -> Self {
        Self { lock, settings, store }
    }
}

impl<T: RecordStore> Recovery<T> {
    /// Returns up to `limit` requests without a response, the oldest first. This includes requests that are still
    /// running, and the requests of all other layers and services that share the store. Requests of a layer with
    /// [`Unfinished::Rerun`](super::Unfinished::Rerun) are never listed, because that layer stores no attempts.
    ///
    /// A request stays in this list until it is recovered or expires, after 30 days or later. Choose a limit that is
    /// larger than the number of requests that you leave unrecovered. Otherwise those old requests fill the list and
    /// hide the newer ones.
    ///
    /// # Errors
    ///
    /// An error of the store.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time.
    pub async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        let mut attempts = in_time(self.store.unfinished(limit)).await?;
        attempts.retain(|(_, attempt)| !Alias::is(attempt));
        Ok(attempts)
    }

    /// Locks an interrupted request, so that its outcome can be stored. Returns `None` if the request is still running,
    /// or if it has finished or been recovered in the meantime. This never waits for a lock.
    ///
    /// The lock has a later fencing token than the interrupted attempt. So if the process of that attempt was only
    /// paused, it can no longer store a response.
    ///
    /// # Errors
    ///
    /// - An error of the store.
    /// - A [`LockError`](redlock_core::LockError) if the lock servers are unavailable.
    /// - An error if the request began with [`Safety::Guarded`](redlock_core::Safety::Guarded), and the locks of this
    ///   layer are [`Safety::Plain`](redlock_core::Safety::Plain). A lock without a fencing token can't replace the
    ///   attempt. Recover the request with a layer that has `Safety::Guarded` and the same lock servers.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time. The lock is released then.
    pub async fn lock(&self, id: &RecordId) -> Result<Option<LockedAttempt<T>>, BoxError> {
        let lock = self.lock.lock_request(vec![id.lock_key()], Access::Exclusive, None);
        let guard = match lock.wait(Duration::ZERO).renew(true).await {
            Ok(guards) => guards.into_iter().next(),
            Err(error) if error.is_contended() => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let Some(guard) = guard else { return Ok(None) };
        let attempt = match in_time(self.store.find(id)).await? {
            Some(Entry::Unfinished(attempt)) if !Alias::is(&attempt) => attempt,
            _ => {
                guard.release().await;
                return Ok(None);
            }
        };
        let token = guard.lease().fencing_token();
        let begin = self.store.begin(id, attempt, Existing::Replace, token);
        if in_time(begin).await? == WriteResult::Superseded {
            let found = in_time(self.store.find(id)).await?;
            guard.release().await;
            return match found {
                // An attempt supersedes a lock that was acquired later only if that lock has no token.
                Some(Entry::Unfinished(_)) if token.is_none() => Err(NEEDS_TOKEN.into()),
                _ => Ok(None),
            };
        }
        let record = PendingRecord {
            id: *id,
            fingerprint: attempt.fingerprint,
            token,
            earlier: Some(attempt),
            note: None,
            work: None,
            settings: Arc::clone(&self.settings),
        };
        Ok(Some(LockedAttempt { record, guard, store: Arc::clone(&self.store) }))
    }
}

impl<T> Clone for Recovery<T> {
    fn clone(&self) -> Self {
        Self::new(Arc::clone(&self.lock), Arc::clone(&self.settings), Arc::clone(&self.store))
    }
}

impl<T: fmt::Debug> fmt::Debug for Recovery<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recovery").field("store", &self.store).finish_non_exhaustive()
    }
}

/// An interrupted request whose lock is held. Duplicates of the request get a 423 meanwhile.
///
/// Call [`complete`](Self::complete) if the work was done, or [`abort`](Self::abort) if it was not. Dropping this value
/// releases the lock, and the request stays interrupted.
#[must_use = "dropping this releases the lock"]
pub struct LockedAttempt<T> {
    record: PendingRecord,
    // Released after the store was written.
    guard: Guard,
    store: Arc<T>,
}

impl<T: RecordStore> LockedAttempt<T> {
    /// Returns the record, with its id and the start of the attempt. To store the response in your own SQL transaction,
    /// call `save_in` on the record, commit, and then drop this `LockedAttempt`.
    #[must_use]
    pub fn record(&self) -> &PendingRecord {
        &self.record
    }

    /// Returns the lease of the lock, which is renewed automatically. If the lease is lost, a retry may be handled
    /// while the recovery is still working, unless the policy is [`Unfinished::Refuse`](super::Unfinished::Refuse).
    #[must_use]
    pub fn lease(&self) -> &Lease {
        self.guard.lease()
    }

    /// Stores the response of the request, and releases the lock. The client gets this response when it retries.
    ///
    /// Returns [`WriteResult::Superseded`] if the lock was lost and another request has changed the entry.
    ///
    /// # Errors
    ///
    /// An error of the store. The outcome stays unknown then.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the response may or may not be stored.
    pub async fn complete<B: Into<Bytes>>(
        self,
        response: Response<B>,
    ) -> Result<WriteResult, BoxError> {
        let (parts, body) = response.into_parts();
        let record = self.record.finished(&parts, Some((body.into(), HeaderMap::new())));
        let written = in_time(self.store.save(&self.record.id, record, self.record.token)).await?;
        self.guard.release().await;
        Ok(written)
    }

    /// Removes the attempt and releases the lock, so that the next retry is handled. Call this only if the attempt did
    /// no work.
    ///
    /// Returns [`WriteResult::Superseded`] if the lock was lost and another request has changed the entry.
    ///
    /// # Errors
    ///
    /// An error of the store. The outcome stays unknown then.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the attempt may or may not be removed.
    pub async fn abort(self) -> Result<WriteResult, BoxError> {
        let written = in_time(self.store.abort(&self.record.id, self.record.token)).await?;
        self.guard.release().await;
        Ok(written)
    }
}

impl<T> fmt::Debug for LockedAttempt<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockedAttempt")
            .field("record", &self.record)
            .field("lease", self.guard.lease())
            .finish_non_exhaustive()
    }
}
