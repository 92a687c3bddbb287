//! Aliases, which keep a retry with a refreshed access token from running a second time.
//!
//! Without `caller`, the id of a record hashes the whole access token, so such a retry has a
//! different id from its first request. The computation of ids can't change, because released
//! versions have to get the same ids. So the layer stores a second entry, the alias. The id of the
//! alias hashes only the token's [subject](super::subject),
//! such as the user of a JWT, and its fingerprint field holds the id of the first request. The
//! retry finds the alias, and is refused.
//!
//! An alias is stored as an [`Attempt`] until the request has a response, because a store can
//! replace only attempts. An alias that a crash leaves behind does no harm: it refuses nothing
//! unless the entry that it points to exists.

use http::{HeaderMap, StatusCode};
use redlock_core::Key;
use redlock_core::locks::LostReason;

use crate::BoxError;
use crate::cause::Escaped;
use crate::grpc;
use crate::idempotency::identity::fingerprint::Fingerprint;
use crate::idempotency::identity::record_id::RecordId;
use crate::idempotency::pending::PendingRecord;
use crate::idempotency::settings::Unfinished;
use crate::idempotency::store::erased::Store;
use crate::idempotency::store::record::Record;
use crate::idempotency::store::{Attempt, Entry, Existing, WriteResult};
use crate::lock::LockScope;
use crate::rejection::Rejection;
use crate::store_call::in_time;

/// The `started_at` that marks an attempt as an alias: the end of the year 9999. Stores list the
/// oldest attempts first, so aliases come last. Stored aliases have this value, and version 0.2.23
/// recognizes an alias by it.
const ALIAS_START: u64 = 253_402_300_799;

#[derive(Clone, Copy, Debug)]
pub(in crate::idempotency) struct Alias(pub(in crate::idempotency) RecordId);

/// What an alias shows about a previous request that had the same user and idempotency key, but
/// another access token.
pub(in crate::idempotency) enum FirstRequest {
    /// There is no previous request, or that request did no work. The value tells [`Alias::begin`]
    /// whether to keep or replace an alias that it finds in the store. The value is `None` if the
    /// alias is already stored and need not be written.
    None(Option<Existing>),
    Finished,
    /// The first request has begun and has no stored response. The value is the record id that its
    /// handler got.
    Interrupted(RecordId),
}

impl Alias {
    pub(in crate::idempotency) fn is(attempt: &Attempt) -> bool {
        attempt.started_at == ALIAS_START
    }

    /// Returns the record id that this attempt points to if it is an alias, and `None` if it is an
    /// ordinary attempt.
    pub(in crate::idempotency) fn target_of(attempt: &Attempt) -> Option<RecordId> {
        Self::is(attempt).then(|| target(attempt.fingerprint))
    }

    pub(in crate::idempotency) fn lock_key(self) -> Key {
        self.0.lock_key()
    }

    /// Follows the alias, to learn whether the request was sent before under an id other than
    /// `own`. Call this only while the lock of the alias is held.
    pub(in crate::idempotency) async fn find(
        self,
        store: &dyn Store,
        own: RecordId,
    ) -> Result<FirstRequest, BoxError> {
        let id = match in_time(store.find(&self.0)).await? {
            None => return Ok(FirstRequest::None(Some(Existing::Keep))),
            Some(Entry::Finished(alias)) if target(alias.fingerprint) == own => {
                return Ok(FirstRequest::None(None));
            }
            Some(Entry::Finished(_)) => return Ok(FirstRequest::Finished),
            Some(Entry::Unfinished(alias)) => target(alias.fingerprint),
        };
        Ok(match in_time(store.find(&id)).await? {
            Some(Entry::Finished(record)) if may_have_worked(&record) => FirstRequest::Finished,
            Some(Entry::Unfinished(attempt)) if id != own => {
                FirstRequest::Interrupted(Self::target_of(&attempt).unwrap_or(id))
            }
            _ => FirstRequest::None(Some(Existing::Replace)),
        })
    }

    /// Stores the alias of a request before its handler runs.
    pub(in crate::idempotency) async fn begin(
        self,
        store: &dyn Store,
        target: RecordId,
        record: &PendingRecord,
        existing: Existing,
        scope: &LockScope,
    ) -> Result<(), Rejection> {
        let target = Fingerprint::from_bytes(target.to_bytes());
        let alias = Attempt::new(target, ALIAS_START, record.attempt().expires_at);
        match in_time(store.begin(&self.0, alias, existing, scope.token(&self.lock_key()))).await {
            Ok(WriteResult::Stored) => Ok(()),
            Ok(WriteResult::Superseded) => {
                Err(Rejection::lost(LostReason::TakenOver).before_the_handler())
            }
            Err(error) => Err(Rejection::records_unavailable(error)),
        }
    }

    /// Updates the alias after the handler. If a response is stored, the alias gets the same
    /// expiry. If the request did no work, the alias is removed. The alias of an unfinished request
    /// stays.
    pub(in crate::idempotency) async fn end(
        self,
        store: &dyn Store,
        scope: &LockScope,
        policy: Unfinished,
    ) {
        let token = scope.token(&self.lock_key());
        let ended = async {
            let Some(Entry::Unfinished(alias)) = store.find(&self.0).await? else { return Ok(()) };
            match store.find(&target(alias.fingerprint)).await? {
                Some(Entry::Unfinished(_)) => {}
                // The store has no entry for the request. But `Unfinished::Rerun` stores no
                // attempt, so the request may have run, and its response may still be on its way to
                // the store. The alias therefore stays.
                None if policy == Unfinished::Rerun => {}
                Some(Entry::Finished(record)) if may_have_worked(&record) => {
                    let status = StatusCode::NO_CONTENT;
                    let headers = HeaderMap::new();
                    let alias =
                        Record::new(alias.fingerprint, status, headers, None, record.expires_at);
                    store.save(&self.0, alias, token).await?;
                }
                _ => _ = store.abort(&self.0, token).await?,
            }
            Ok::<_, BoxError>(())
        };
        if let Err(error) = in_time(ended).await {
            tracing::debug!(
                id = %self.0,
                error = %Escaped(error),
                "the store could not update the second record by which a retry with a new token \
                 finds this request, so it stays longer than the first"
            );
        }
    }
}

pub(super) fn target(alias: Fingerprint) -> RecordId {
    RecordId::from_bytes(*alias.as_bytes())
}

/// Returns whether the request of this record may have done work. The result is `false` only for a
/// 401 or 403. The handler has then refused the access token and done no work, so a retry with a
/// refreshed token may run.
pub(super) fn may_have_worked(record: &Record) -> bool {
    // The gRPC codes 7 (`PERMISSION_DENIED`) and 16 (`UNAUTHENTICATED`) correspond to 403 and 401.
    let grpc = record.headers.get(grpc::STATUS);
    !matches!(record.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
        && !grpc.is_some_and(|status| status == "7" || status == "16")
}
