//! The [`RecordStore`] trait, and the types that it stores and returns.

pub(super) mod admission;
mod cleanup;
pub(crate) mod erased;
mod header_lines;
pub(super) mod memory;
mod overdue;
pub(crate) mod readable;
pub(crate) mod record;
pub(crate) mod redis;
#[cfg(feature = "sql")]
pub(crate) mod sql;

#[cfg(all(feature = "postgres", not(any(feature = "tls-aws-lc", feature = "tls-ring"))))]
compile_error!(
    "the feature `postgres` of tower-redlock would connect without TLS: also enable its feature \
     `tls-aws-lc`, or `tls-ring` if your other dependencies use rustls with ring"
);

use std::error::Error;
use std::sync::Arc;

use redlock_core::{FencingToken, Redlock};

use self::admission::Admission;
use self::memory::MemoryRecords;
use self::record::Record;
use super::attempt::Attempt;
use super::clock::unix_now;
use super::id::RecordId;
use crate::BoxError;

/// The storage in which an [`IdempotencyLayer`](crate::IdempotencyLayer) and a
/// [`Once`](crate::Once) keep their records.
///
/// This crate has three stores: `SqlRecords` with the `sqlite` or `postgres` feature,
/// [`RedisRecords`](super::RedisRecords), and [`MemoryRecords`] for tests. Implement this trait for
/// any other database.
///
/// A store has at most one [`Entry`] for each id. While the request is in progress, the entry is an
/// [`Attempt`]. When the handler has returned, the [`Record`] of its response replaces the
/// `Attempt`.
///
/// Each write carries the fencing token of the request's lock, a number that is larger for each
/// later lock on the same id. The store must keep the token with the `Entry`.
/// [`begin`](Self::begin) and [`save`](Self::save) may replace an existing `Entry` in only two
/// cases:
///
/// - The existing entry has expired.
/// - The existing entry is an `Attempt`, and its token is not larger than the token of the write.
///   `begin` replaces such an `Attempt` only if it is called with [`Existing::Replace`].
///
/// Otherwise the store must change nothing, and return [`WriteResult::Superseded`]. The comparison
/// and the write must be atomic. With [`Safety::Plain`](redlock_core::config::Safety::Plain), locks
/// have no token. Treat a missing token as zero.
///
/// These rules ensure that no response is replaced before it expires, and that a request that has
/// lost its lock can't overwrite what a later request has stored. For example, a request stores its
/// `Attempt` with token 7 and then loses its lock. A retry replaces the `Attempt` with token 8. If
/// the first request now calls `save` with token 7, it gets `Superseded`. `Once` saves each value
/// with the token 2⁵³ − 1, which is above that of any lock, so a value replaces every `Attempt`.
///
/// # Large expiries
///
/// With `keep_for(Duration::MAX)`, [`Attempt::expires_at`] and [`Record::expires_at`] are
/// `u64::MAX`. **Clamp them to the latest time that your database can store.** A cast with `as i64`
/// gives -1, so the `Entry` expires at once and each retry runs the handler again.
///
/// ```
/// # let expires_at = u64::MAX;
/// let expires_at = i64::try_from(expires_at).unwrap_or(i64::MAX);
/// # assert_eq!(expires_at, i64::MAX);
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't store the responses of an `IdempotencyLayer`",
    label = "not a `RecordStore`",
    note = "implement `RecordStore`, or use `RedisRecords`, `SqlRecords` (feature `postgres` or \
            `sqlite`) or, in tests, `MemoryRecords`"
)]
pub trait RecordStore: Send + Sync + 'static {
    /// Returns the `Entry` with this id, unless it has expired.
    ///
    /// # Errors
    ///
    /// An error of the store. The layer then responds with a 503, and does not run the handler.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time.
    fn find(
        &self,
        id: &RecordId,
    ) -> impl Future<Output = Result<Option<Entry>, Box<dyn Error + Send + Sync>>> + Send;

    /// Looks up an `Entry` before the request has acquired its lock. The default implementation
    /// calls [`find`](Self::find).
    ///
    /// If this call returns a completed record, the layer replays it. Before the layer runs a
    /// handler, it always looks up the entry again under the lock. So a store may override `peek`
    /// with a cheaper lookup that skips the checks that matter only before a handler runs. For
    /// example, `RedisRecords` skips checking the eviction policy of its server. If your store
    /// wraps another store, forward this call to keep the cheaper lookup.
    ///
    /// # Errors
    ///
    /// An error of the store. The layer then responds with a 503, and does not run the handler.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time.
    fn peek(
        &self,
        id: &RecordId,
    ) -> impl Future<Output = Result<Option<Entry>, Box<dyn Error + Send + Sync>>> + Send {
        self.find(id)
    }

    /// Stores the in-progress record of a request.
    ///
    /// The layer calls this under the lock, before the handler runs. If the store already has an
    /// unexpired [`Attempt`] with this id, `existing` says whether to keep or replace it.
    ///
    /// Store [`Attempt::started_at`] unchanged. Its largest value is 253,402,300,799, the end of
    /// the year 9999.
    ///
    /// Store [`Attempt::latest_at`] too. Each write has to replace the stored value, even if the
    /// new value is `None`. A store that does not keep `latest_at` is still safe, but has two
    /// drawbacks:
    ///
    /// - [`Recovery::run`](crate::idempotency::Recovery::run) has to estimate from the expiry when
    ///   the handler last started. With
    ///   [`rerun_after`](crate::IdempotencyLayer::rerun_after), a `keep_for`
    ///   above 30 days makes this estimate too late, which delays aborting an interrupted request.
    ///   For example, a `keep_for` of 40 days delays it by 10 days. With `Duration::MAX`, the
    ///   request is never aborted.
    /// - `rerun_after` works only with a delay of zero.
    ///
    /// Store [`Attempt::run_info`] in the same way, with [`RunInfo::encode`](super::RunInfo::encode).
    /// The docs of that type say what is lost without it. If a store drops the field, a warning is
    /// logged when the end of an interrupted run is stored.
    ///
    /// # Errors
    ///
    /// An error of the store. The layer then responds with a 503, and does not run the handler.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the `Attempt` may or may not be stored.
    fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> impl Future<Output = Result<WriteResult, Box<dyn Error + Send + Sync>>> + Send;

    /// Returns the unexpired `Entry` with this id, or stores `attempt` if there is none. If an
    /// `Entry` is returned, the store is unchanged.
    ///
    /// The default implementation calls [`find`](Self::find), and then [`begin`](Self::begin) with
    /// [`Existing::Keep`]. Override it if the database can do both in one atomic step, which saves
    /// a round trip for each new request.
    ///
    /// # Errors
    ///
    /// An error of the store. The layer then responds with a 503, and does not run the handler.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the `Attempt` may or may not be stored.
    fn find_or_begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        token: Option<FencingToken>,
    ) -> impl Future<Output = Result<Begun, Box<dyn Error + Send + Sync>>> + Send {
        async move {
            match self.find(id).await? {
                Some(entry) => Ok(Begun::Found(entry)),
                None => self.begin(id, attempt, Existing::Keep, token).await.map(Begun::from),
            }
        }
    }

    /// Stores the response of a request, replacing its in-progress record. Store the record's
    /// [`trailers`](Record::trailers) too, because `Once` keeps the hash of a call's input there.
    ///
    /// # Errors
    ///
    /// An error of the store. The layer may retry the call for up to two minutes. The client gets
    /// the response in any case, because the handler has already run.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the record may or may not be stored.
    fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> impl Future<Output = Result<WriteResult, Box<dyn Error + Send + Sync>>> + Send;

    /// Removes the in-progress record with this id, if it was stored with exactly this token.
    ///
    /// The layer calls this if the request did no work, so that a retry runs the handler. If the
    /// `Entry` is missing, is a completed record or has another token, change nothing and return
    /// [`WriteResult::Superseded`].
    ///
    /// The layer may call this method while the [`begin`](Self::begin) with the same token has not
    /// returned yet. It does so if `begin` hangs, because the `Attempt` may have been stored, and
    /// only the reply may be lost.
    ///
    /// # Errors
    ///
    /// An error of the store. If the lock has a fencing token, the layer retries the call for up to
    /// two minutes. As long as the `Attempt` stays in the store, the request counts as interrupted.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the `Attempt` may or may not be removed.
    fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> impl Future<Output = Result<WriteResult, Box<dyn Error + Send + Sync>>> + Send;

    /// Returns up to `limit` unexpired in-progress records, ordered by [`Attempt::started_at`],
    /// oldest first. This includes the records of requests that are still running.
    ///
    /// An `Attempt` whose `started_at` is the end of the year 9999 is not a request. It is a
    /// [second record](crate::IdempotencyLayer#second-records), which only points to the record of
    /// a request. Return it like any other `Attempt`; [`Recovery`](crate::idempotency::Recovery)
    /// filters it out.
    ///
    /// # Errors
    ///
    /// An error of the store. A recovery task skips the records that `SqlRecords` or `RedisRecords`
    /// can't decode, but it can't do that for a store that you implement yourself. Any error from
    /// your implementation ends the task's whole pass.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time.
    fn unfinished(
        &self,
        limit: usize,
    ) -> impl Future<Output = Result<Vec<(RecordId, Attempt)>, Box<dyn Error + Send + Sync>>> + Send;

    /// Tells the store the key prefix of the locks. Each new layer or `Once` calls this, and
    /// `RedisRecords` uses the prefix for its own keys. The default implementation does nothing.
    ///
    /// **A store that wraps another store has to forward this call.** Otherwise `RedisRecords` may
    /// get no prefix, and then shares its records with other services on the same server.
    fn inherit_key_prefix(&self, _prefix: &[u8]) {}

    /// Returns the queue in which new requests wait while the store is busy.
    ///
    /// The default implementation returns `None`. The store then gets the lookups of all requests
    /// at once, and under overload it may become so slow that no request completes. See
    /// [`docs/operate/record-stores.md#when-the-store-is-overloaded`] for how the queue prevents
    /// that.
    ///
    /// A store that wraps another store should forward this call.
    #[doc = redlock_core::manual_links!(
        "docs/operate/record-stores.md#when-the-store-is-overloaded",
    )]
    fn admission(&self) -> Option<&Admission> {
        None
    }
}

/// The value that a [`RecordStore`] keeps under one id: a completed or an in-progress record.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Entry {
    /// The request has completed, and this is its stored response.
    Finished(Record),
    /// The request is being handled, or it was interrupted and its outcome is unknown.
    Unfinished(Attempt),
}

impl Entry {
    /// Returns whether the `Entry` has expired.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        self.expires_at() <= unix_now()
    }

    pub(super) fn expires_at(&self) -> u64 {
        match self {
            Self::Finished(record) => record.expires_at,
            Self::Unfinished(attempt) => attempt.expires_at,
        }
    }
}

/// What [`RecordStore::begin`] does if the store already has an unexpired [`Attempt`] with the same
/// id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Existing {
    /// Keep the stored `Attempt`, and return [`WriteResult::Superseded`].
    ///
    /// The layer passes this if its lookup a moment ago found no entry. An `Attempt` that exists
    /// now was therefore written by a second holder of the same lock. That can happen after a
    /// failover with [`Safety::Plain`](redlock_core::config::Safety::Plain).
    Keep,
    /// Replace the stored `Attempt`, unless its fencing token is larger than the token of the
    /// write. The layer passes this for the retry of an interrupted request.
    Replace,
}

/// The result of a write to a [`RecordStore`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum WriteResult {
    /// The store has changed or removed the `Entry`.
    Stored,
    /// The store has changed nothing, because another request with this id has already stored its
    /// response, has written under a later lock, or holds the same lock at the same time.
    Superseded,
}

/// The result of [`RecordStore::find_or_begin`].
#[derive(Clone, Debug)]
#[non_exhaustive]
#[expect(clippy::large_enum_variant, reason = "custom stores build `Found` from an `Entry`")]
pub enum Begun {
    /// The store had no `Entry`, or an expired one, and has stored the [`Attempt`].
    Stored,
    /// The store has this `Entry`, and has changed nothing.
    Found(Entry),
    /// The store has changed nothing, because another request has written an `Entry` during this
    /// call.
    Superseded,
}

impl From<WriteResult> for Begun {
    fn from(written: WriteResult) -> Self {
        match written {
            WriteResult::Stored => Self::Stored,
            WriteResult::Superseded => Self::Superseded,
        }
    }
}

/// Returns whether this error proves that the store has written nothing. Only errors of this
/// crate's stores can prove that.
pub(super) fn is_refused(error: &BoxError) -> bool {
    let checks: &[fn(&BoxError) -> bool] = &[
        memory::is_refused,
        redis::is_refused,
        #[cfg(feature = "sql")]
        sql::is_refused,
    ];
    checks.iter().any(|is_refused| is_refused(error))
}

/// Prepares a store for use with the locks of `redlock`: passes it their key prefix, and warns if
/// the records are in memory although the locks are on real servers.
pub(crate) fn attach<T: RecordStore>(store: &T, redlock: &Redlock) {
    store.inherit_key_prefix(redlock.config().key_prefix());
    if redlock.config().groups().any(|(_, servers)| !servers.is_empty()) {
        MemoryRecords::warn_if_used_as::<T>();
    }
}

impl<T: RecordStore> RecordStore for Arc<T> {
    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        T::find(self, id).await
    }

    async fn peek(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        T::peek(self, id).await
    }

    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        T::begin(self, id, attempt, existing, token).await
    }

    async fn find_or_begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        token: Option<FencingToken>,
    ) -> Result<Begun, BoxError> {
        T::find_or_begin(self, id, attempt, token).await
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        T::save(self, id, record, token).await
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        T::abort(self, id, token).await
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        T::unfinished(self, limit).await
    }

    fn inherit_key_prefix(&self, prefix: &[u8]) {
        T::inherit_key_prefix(self, prefix);
    }

    fn admission(&self) -> Option<&Admission> {
        T::admission(self)
    }
}
