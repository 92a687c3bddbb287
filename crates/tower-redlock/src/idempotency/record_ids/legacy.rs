//! The requests of a layer that has begun to name its callers, and whose ids have therefore changed.
//!
//! A request that began under the earlier rules stays under them. Any other request is recorded under its new id. Its
//! retry may still reach an instance with the earlier rules, so the earlier id gets a stand-in: an [`Alias`] of the new id
//! while the request has no response, and then a copy of the record. Such an instance refuses the retry because of the
//! alias, whose fingerprint fits no request, or replays the copy. A layer that names its callers ignores both, because
//! both may belong to another caller.

use http::HeaderValue;

use super::Identities;
use super::alias::{Alias, FirstRequest, may_have_worked, target};
use crate::BoxError;
use crate::idempotency::identity::credentials::{COPY, NOTE, has_note, is_unauthenticated};
use crate::idempotency::identity::record_id::RecordId;
use crate::idempotency::pending::PendingRecord;
use crate::idempotency::settings::Unfinished;
use crate::idempotency::store::{Entry, Existing, RecordStore};
use crate::lock::LockScope;
use crate::rejection::Rejection;
use crate::store_call::in_time;

/// The identities that a request had before the layer named its caller.
#[derive(Clone, Copy, Debug)]
pub(in crate::idempotency) struct LegacyIds(pub(in crate::idempotency) Identities);

impl LegacyIds {
    /// Returns whether the request may have begun under these rules. `named` is its new id.
    pub(in crate::idempotency) async fn has_request(
        self,
        store: &impl RecordStore,
        named: RecordId,
    ) -> Result<bool, BoxError> {
        let find = |id: RecordId| async move { in_time(store.find(&id)).await };
        if let Some(Entry::Finished(_)) = find(named).await? {
            return Ok(false);
        }
        let id = self.0.stored(store).await?.id;
        if find(id).await?.is_some_and(|entry| is_original(&entry)) {
            return Ok(true);
        }
        // The request may have been sent with an earlier token.
        let Some(Alias(alias)) = self.0.alias else { return Ok(false) };
        let first = match find(alias).await? {
            None => return Ok(false),
            Some(Entry::Finished(alias)) => target(alias.fingerprint),
            Some(Entry::Unfinished(alias)) => target(alias.fingerprint),
        };
        Ok(match find(first).await? {
            Some(Entry::Finished(record)) if !may_have_worked(&record) => false,
            found => found.is_some_and(|entry| is_original(&entry)),
        })
    }

    /// Stores the stand-in, before the attempt. After a crash between the two in the other order, both ids could be
    /// continued.
    pub(in crate::idempotency) async fn store_stand_in(
        self,
        store: &impl RecordStore,
        record: &PendingRecord,
        scope: &LockScope,
    ) -> Result<(), Rejection> {
        let id = self.0.stored(store).await.map_err(Rejection::records_unavailable)?.id;
        let find = |id: RecordId| async move {
            in_time(store.find(&id)).await.map_err(Rejection::records_unavailable)
        };
        // The stand-in of another caller stays, and keeps this request from running as well.
        let existing = match find(id).await? {
            None => Some(Existing::Keep),
            Some(Entry::Unfinished(alias)) if Alias::is(&alias) => {
                let other = target(alias.fingerprint);
                (other == record.id || find(other).await?.is_none()).then_some(Existing::Replace)
            }
            Some(_) => None,
        };
        if let Some(existing) = existing {
            Alias(id).begin(store, record.id, record, existing, scope).await?;
        }
        if let Some(alias) = self.0.alias
            && let FirstRequest::None(Some(existing)) =
                alias.find(store, id).await.map_err(Rejection::records_unavailable)?
        {
            alias.begin(store, id, record, existing, scope).await?;
        }
        Ok(())
    }

    /// Replaces the stand-in with a copy of the response, or removes it if the request did no work. After a failure it
    /// stays, which is safe.
    pub(in crate::idempotency) async fn finish_stand_in(
        self,
        store: &impl RecordStore,
        named: RecordId,
        may_be_saving: bool,
        policy: Unfinished,
        scope: &LockScope,
    ) {
        let ended = async {
            let legacy = self.0.stored(store).await?;
            let token = scope.token(&legacy.id.lock_key());
            match store.find(&legacy.id).await? {
                Some(Entry::Unfinished(alias)) if target(alias.fingerprint) == named => {}
                _ => return Ok(()),
            }
            match store.find(&named).await? {
                Some(Entry::Finished(mut copy)) => {
                    copy.fingerprint = legacy.fingerprint;
                    copy.headers.insert(NOTE, HeaderValue::from_static(COPY));
                    store.save(&legacy.id, copy, token).await?;
                }
                None if !may_be_saving => _ = store.abort(&legacy.id, token).await?,
                _ => {}
            }
            Ok::<_, BoxError>(())
        };
        if let Err(error) = in_time(ended).await {
            tracing::debug!(target: "tower_redlock::idempotency::entries::earlier", id = %named, %error, "the store could not copy the response for instances without `caller`, so they refuse its retries");
        }
        self.0.end(store, policy, scope).await;
    }
}

/// Returns whether a request that ran under the earlier rules has stored this entry, and may have done work.
fn is_original(entry: &Entry) -> bool {
    match entry {
        Entry::Finished(record) => {
            !has_note(&record.headers, COPY) && !is_unauthenticated(record.status, &record.headers)
        }
        Entry::Unfinished(attempt) => !Alias::is(attempt),
    }
}
