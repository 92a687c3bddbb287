//! The alias of a request whose credentials change, by which a retry with a refreshed token finds the first request.
//!
//! The id of a record depends on the whole token, and released versions look for it there. The alias is a second entry,
//! whose id depends on the [subject](crate::idempotency::identity::credentials::subject) of the token. Its fingerprint field holds the id of the record.
//!
//! An alias is an attempt until the request has a response, because a store replaces only attempts. The record decides
//! whether the request has run, so an alias that a crash leaves behind does no harm.

use http::{HeaderMap, StatusCode};
use redlock_core::{Key, LostReason};

use crate::BoxError;
use crate::idempotency::identity::fingerprint::Fingerprint;
use crate::idempotency::identity::record_id::RecordId;
use crate::idempotency::pending::PendingRecord;
use crate::idempotency::settings::Unfinished;
use crate::idempotency::store::record::Record;
use crate::idempotency::store::{Attempt, Entry, Existing, RecordStore, WriteResult};
use crate::lock::LockScope;
use crate::rejection::Rejection;
use crate::store_call::in_time;

/// The start that marks an attempt as an alias: the end of the year 9999. A store lists it after all interrupted
/// requests, and the recovery of a released version treats it as a recent attempt, and skips it.
const ALIAS_START: u64 = 253_402_300_799;

#[derive(Clone, Copy, Debug)]
pub(in crate::idempotency) struct Alias(pub(in crate::idempotency) RecordId);

/// The earlier request of the same subject with the same key.
pub(in crate::idempotency) enum FirstRequest {
    /// No earlier request with other credentials may have done work. The value says how to store the alias, and is
    /// `None` if the alias is already stored.
    None(Option<Existing>),
    Finished,
    /// With the id that its handler had.
    Interrupted(RecordId),
}

impl Alias {
    pub(in crate::idempotency) fn is(attempt: &Attempt) -> bool {
        attempt.started_at == ALIAS_START
    }

    /// Returns the id of the request that this entry stands for, or `None` if the entry is no alias.
    pub(in crate::idempotency) fn target_of(attempt: &Attempt) -> Option<RecordId> {
        Self::is(attempt).then(|| target(attempt.fingerprint))
    }

    pub(in crate::idempotency) fn lock_key(self) -> Key {
        self.0.lock_key()
    }

    /// Looks for a request other than `own`, under the lock of the alias.
    pub(in crate::idempotency) async fn find(
        self,
        store: &impl RecordStore,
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
        store: &impl RecordStore,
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

    /// Lets the alias expire with its record, or removes it if the request did no work.
    pub(in crate::idempotency) async fn end(
        self,
        store: &impl RecordStore,
        scope: &LockScope,
        policy: Unfinished,
    ) {
        let token = scope.token(&self.lock_key());
        let ended = async {
            let Some(Entry::Unfinished(alias)) = store.find(&self.0).await? else { return Ok(()) };
            match store.find(&target(alias.fingerprint)).await? {
                Some(Entry::Unfinished(_)) => {}
                // This policy stores no attempt, so a slow store may still be saving the response.
                None if policy == Unfinished::Rerun => {}
                Some(Entry::Finished(record)) if may_have_worked(&record) => {
                    let (status, headers) = (StatusCode::NO_CONTENT, HeaderMap::new());
                    let alias =
                        Record::new(alias.fingerprint, status, headers, None, record.expires_at);
                    store.save(&self.0, alias, token).await?;
                }
                _ => _ = store.abort(&self.0, token).await?,
            }
            Ok::<_, BoxError>(())
        };
        if let Err(error) = in_time(ended).await {
            tracing::debug!(target: "tower_redlock::idempotency::entries::alias", id = %self.0, %error, "the store could not update the second record by which a retry with a new token finds this request, so it stays longer than the first");
        }
    }
}

pub(super) fn target(alias: Fingerprint) -> RecordId {
    RecordId::from_bytes(*alias.as_bytes())
}

/// A handler that has refused a token did no work, and the client refreshes the token for that reason.
pub(super) fn may_have_worked(record: &Record) -> bool {
    // gRPC has `PERMISSION_DENIED` and `UNAUTHENTICATED` for these.
    let grpc = record.headers.get("grpc-status");
    !matches!(record.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
        && !grpc.is_some_and(|status| status == "7" || status == "16")
}
