//! The trait of a store of records, and what it stores.

pub(super) mod admission;
mod cleanup;
pub(crate) mod erased;
mod header_lines;
pub(super) mod memory;
mod overdue;
pub(crate) mod readable;
pub(crate) mod record;
pub(super) mod redis;
#[cfg(feature = "sql")]
pub(crate) mod sql;

#[cfg(all(feature = "postgres", not(any(feature = "tls-aws-lc", feature = "tls-ring"))))]
compile_error!(
    "the feature `postgres` of tower-redlock would connect without TLS: also enable its feature \
     `tls-aws-lc`, or `tls-ring` if your other dependencies use rustls with ring"
);

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use redlock_core::{FencingToken, Redlock};

use self::admission::Admission;
use self::memory::MemoryRecords;
use self::record::{Record, unix_now};
use super::fingerprint::Fingerprint;
use super::id::RecordId;
use super::label::Label;
use crate::BoxError;

/// The minimum time for which an attempt without a response is stored. It is longer than the usual
/// `keep_for`, because a client may retry after a weekend, and an operator needs time to find out
/// the outcome.
pub(crate) const KEEP_UNFINISHED: Duration = Duration::from_hours(30 * 24);

/// The storage in which an [`IdempotencyLayer`](crate::IdempotencyLayer) and a [`Once`](crate::Once)
/// keep their records.
///
/// This crate has three stores: `SqlRecords` with the `sqlite` or `postgres` feature,
/// [`RedisRecords`](super::RedisRecords), and [`MemoryRecords`](super::MemoryRecords) for tests.
/// Implement this trait for any other database.
///
/// A store has at most one [`Entry`] for each id: an [`Attempt`] while the request is unfinished,
/// and then the [`Record`] of its response. Each write carries the fencing token of the request's
/// lock, a number that is larger for each later lock. The store keeps the token with the `Entry`.
/// [`begin`](Self::begin) and [`save`](Self::save) may replace an existing `Entry` in two cases:
///
/// - It has expired.
/// - It is an attempt, and its token is not larger than the token of the write. `begin` replaces
///   such an attempt only if it is called with [`Existing::Replace`].
///
/// Otherwise the store changes nothing and returns [`WriteResult::Superseded`]. A request that lost
/// its lock therefore can't replace what a later request has stored, and no response is replaced
/// before it expires. The comparison and the write must be atomic. With
/// [`Safety::Plain`](redlock_core::config::Safety::Plain) locks have no token. Treat a missing token as
/// zero.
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
    /// An error of the store. The layer then answers with 503, and does not handle the request.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time.
    fn find(
        &self,
        id: &RecordId,
    ) -> impl Future<Output = Result<Option<Entry>, Box<dyn Error + Send + Sync>>> + Send;

    /// Looks for an `Entry` before the request has its lock. The default calls
    /// [`find`](Self::find).
    ///
    /// The layer replays a record that this call returns. It runs no handler without another lookup
    /// under the lock. So a store may override `peek` with a cheaper lookup, which leaves out the
    /// checks that are needed only before a handler runs. A store that wraps another store is
    /// faster if it forwards this call.
    ///
    /// # Errors
    ///
    /// An error of the store. The layer then answers with 503, and does not handle the request.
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

    /// Stores that a request begins. The layer calls this under the lock, before the handler runs.
    /// If the store already has an attempt with this id that has not expired, `existing` says
    /// whether to keep or replace that attempt.
    ///
    /// Store [`Attempt::started_at`] unchanged. Its largest value is 253,402,300,799, the end of
    /// the year 9999.
    ///
    /// Store [`Attempt::latest_at`] too. Each write has to replace the stored value, even if the
    /// new value is `None`. A store that does not keep `latest_at` is still safe, but
    /// [`Recovery::run`](crate::idempotency::Recovery::run) then has to estimate the start of the latest attempt
    /// from the expiry. Under [`Unfinished::PassToHandler`](crate::idempotency::Unfinished::PassToHandler) with
    /// a `keep_for` above 30 days, the estimate delays the abort of a request by the part of
    /// `keep_for` that exceeds 30 days. With a `keep_for` of `Duration::MAX`, the request is never
    /// aborted. In such a store, [`Once::rerun_after`](crate::Once::rerun_after) works only with a
    /// delay of zero.
    ///
    /// # Errors
    ///
    /// An error of the store. The layer then answers with 503, and does not handle the request.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the attempt may or may not be stored.
    fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> impl Future<Output = Result<WriteResult, Box<dyn Error + Send + Sync>>> + Send;

    /// Stores that a request begins, unless the store has an `Entry` with this id that has not
    /// expired. Returns that `Entry` then, and changes nothing.
    ///
    /// The default calls [`find`](Self::find), and then [`begin`](Self::begin) with
    /// [`Existing::Keep`]. Override it if the database can do both in one atomic step, which saves
    /// a round trip for each new request.
    ///
    /// # Errors
    ///
    /// An error of the store. The layer then answers with 503, and does not handle the request.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the attempt may or may not be stored.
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

    /// Stores the response of a request. This replaces its attempt.
    ///
    /// # Errors
    ///
    /// An error of the store. The layer may try again for up to two minutes. The response is sent
    /// meanwhile, because the request was handled.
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

    /// Removes the attempt with exactly this token, because no work was done. A repeated request is
    /// handled again. Returns [`WriteResult::Superseded`] if the `Entry` is a record, has another
    /// token or is missing.
    ///
    /// The layer may call this method while the [`begin`](Self::begin) with the same token has not
    /// returned yet. That `begin` may have stored the attempt, and only its reply may be lost.
    ///
    /// # Errors
    ///
    /// An error of the store. If the lock has a token, the layer tries again for up to two minutes.
    /// While the attempt is stored, the request counts as interrupted.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the attempt may or may not be removed.
    fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> impl Future<Output = Result<WriteResult, Box<dyn Error + Send + Sync>>> + Send;

    /// Returns up to `limit` attempts that have not expired, the oldest first. This includes the
    /// attempts of requests that are still running.
    ///
    /// An attempt whose start is in the year 9999 is not a request. It is a
    /// [second record](crate::IdempotencyLayer#second-records) by which a retry finds its
    /// first request. Return it like any other attempt; [`Recovery`](crate::idempotency::Recovery) filters it
    /// out.
    ///
    /// # Errors
    ///
    /// An error of the store.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time.
    fn unfinished(
        &self,
        limit: usize,
    ) -> impl Future<Output = Result<Vec<(RecordId, Attempt)>, Box<dyn Error + Send + Sync>>> + Send;

    /// Receives the key prefix of the locks from each new layer. By default, it does nothing.
    ///
    /// **A store that wraps another store has to forward this call.** Otherwise `RedisRecords` may
    /// get no prefix, and then shares its records with other services on the same server.
    fn inherit_key_prefix(&self, _prefix: &[u8]) {}

    /// Returns the queue in which new requests wait while the store is busy. By default there is
    /// none, so the store gets the lookups of all requests at once, and may finish none of them
    /// under [overload](crate::guide::overload).
    ///
    /// A store that wraps another store should forward this call.
    fn admission(&self) -> Option<&Admission> {
        None
    }
}

/// What a [`RecordStore`] has for one id.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Entry {
    /// The request was handled.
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

/// A request that has begun and has no stored response.
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Attempt {
    /// The fingerprint of the request.
    pub fingerprint: Fingerprint,
    /// The time at which the request began, in seconds since the Unix epoch. If the request was
    /// repeated, this is the time of the first attempt whose outcome is unknown.
    pub started_at: u64,
    /// The time at which the latest attempt began, in seconds since the Unix epoch. It is `None` if
    /// the process or the store that wrote the attempt does not keep this time.
    /// [`Recovery::lock`](crate::idempotency::Recovery::lock) then fills this field with an upper bound: the
    /// latest time at which the attempt can have begun. After a run of [`Once`](crate::Once) has been
    /// interrupted, this is the time at which that run ended.
    pub latest_at: Option<u64>,
    /// The expiry in seconds since the Unix epoch. It can be `u64::MAX`, so a store has to
    /// [clamp it](RecordStore#large-expiries).
    pub expires_at: u64,
    /// What the attempt belongs to, for an operator. A store may ignore this field.
    pub label: Label,
}

impl Attempt {
    /// Creates an attempt without [`latest_at`](Self::latest_at), and with an empty label.
    #[must_use]
    pub fn new(fingerprint: Fingerprint, started_at: u64, expires_at: u64) -> Self {
        Self { fingerprint, started_at, latest_at: None, expires_at, label: Label::default() }
    }

    /// Sets [`latest_at`](Self::latest_at).
    #[must_use]
    pub fn with_latest_at(self, latest_at: Option<u64>) -> Self {
        Self { latest_at, ..self }
    }

    /// Sets the [`label`](Self::label).
    #[must_use]
    pub fn with_label(self, label: Label) -> Self {
        Self { label, ..self }
    }

    /// If this attempt is only a [second record](crate::IdempotencyLayer#second-records) of a
    /// request, returns the id of that request. Otherwise returns `None`. A second record only
    /// leads a retry to its first request, so it needs no recovery.
    #[must_use]
    pub fn alias_of(&self) -> Option<RecordId> {
        // The end of the year 9999. Stores list the oldest attempts first, so aliases come last.
        const ALIAS_START: u64 = 253_402_300_799;
        (self.started_at == ALIAS_START).then(|| RecordId::from_alias(self.fingerprint))
    }

    /// Returns the time since the latest attempt began, in whole seconds. Without
    /// [`latest_at`](Self::latest_at), the exact time is unknown, so this method returns a lower
    /// bound, which may be zero.
    ///
    /// ```
    /// # use std::time::{Duration, SystemTime};
    /// # use tower_redlock::records::{Attempt, Fingerprint};
    /// # let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    /// # let fingerprint = Fingerprint::from_bytes([0; 32]);
    /// let attempt = Attempt::new(fingerprint, now - 3600, u64::MAX);
    /// assert!(attempt.with_latest_at(Some(now - 600)).idle_for() >= Duration::from_secs(600));
    /// assert_eq!(attempt.idle_for(), Duration::ZERO); // a retry may have begun a moment ago
    /// # Ok::<(), std::time::SystemTimeError>(())
    /// ```
    #[must_use]
    pub fn idle_for(&self) -> Duration {
        Duration::from_secs(unix_now().saturating_sub(self.idle_since()))
    }

    /// Returns the Unix time at which the latest attempt began, or an upper bound for it if
    /// `latest_at` is not stored.
    pub(crate) fn idle_since(&self) -> u64 {
        // All versions set the expiry at least `KEEP_UNFINISHED` after the start of an attempt, so
        // no attempt began later than `by_expiry`.
        let by_expiry = self.expires_at.saturating_sub(KEEP_UNFINISHED.as_secs());
        let bound = by_expiry.min(unix_now());
        self.latest_at.unwrap_or(bound).max(self.started_at)
    }
}

impl fmt::Debug for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Attempt")
            .field("started_at", &self.started_at)
            .field("latest_at", &self.latest_at)
            .field("expires_at", &self.expires_at)
            .finish_non_exhaustive()
    }
}

/// What [`RecordStore::begin`] does if the store already has an attempt with the same id that has
/// not expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Existing {
    /// Keep the stored attempt. The new request found no attempt a moment ago, so a second holder
    /// of the same lock has just stored this attempt. That can happen after a failover with
    /// [`Safety::Plain`](redlock_core::config::Safety::Plain).
    Keep,
    /// Replace the stored attempt, unless its token is larger. The new request is a retry of that
    /// attempt.
    Replace,
}

/// The result of a write to a [`RecordStore`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum WriteResult {
    /// The store has changed or removed the `Entry`.
    Stored,
    /// The store has changed nothing, because another request with this id has finished, has a
    /// later lock, or holds the same lock at the same time.
    Superseded,
}

/// The result of [`RecordStore::find_or_begin`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Begun {
    /// The store had no `Entry`, or an expired one, and has stored the attempt.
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

/// Prepares a store for the records that are written under the locks of `redlock`.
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
