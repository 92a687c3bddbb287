//! Keeps a request from running twice while a service adds `caller`, with
//! `previously_without_caller`.
//!
//! The id of a record hashes its caller, so setting `caller` changes all ids. During the
//! deployment, old instances know only a request's *legacy id*. New instances also compute its
//! *named id*, and lock both. A retry may reach either kind of instance, so new instances follow
//! two rules:
//!
//! - A request that began under its legacy id keeps that id.
//! - Any other request is recorded under its named id, and a *stand-in* is stored under its legacy
//!   id for old instances to find. The stand-in is an [`Alias`] until the request has a response,
//!   and then a copy of the record.
//!
//! For example, Alice sends a payment and repeats it three times:
//!
//! | step | under the legacy id | under the named id |
//! |---|---|---|
//! | A new instance finds no entry, and calls `store_stand_in`. | alias | |
//! | It stores the attempt, and calls the handler. | alias | attempt |
//! | A retry reaches an old instance. The legacy id is locked: 423. | alias | attempt |
//! | The handler returns 201, which is stored. | alias | 201 |
//! | The new instance calls `finish_stand_in`, and unlocks. | copy of the 201 | 201 |
//! | A retry reaches an old instance, which replays the copy. | copy of the 201 | 201 |
//! | A retry reaches a new instance, which replays the original. | copy of the 201 | 201 |
//!
//! If the new instance crashes in the handler, the alias stays, and an old instance refuses the
//! retry because of it. If the payment had reached an old instance first, the legacy id would hold
//! the payment's real entry instead of a stand-in. `has_request` would then tell a new instance to
//! use that entry.
//!
//! Webhooks differ: an old instance treats a leftover alias as an interrupted attempt, so
//! `on_unfinished` decides. By default it passes the delivery to the handler.
//!
//! A stand-in is never replayed to a named caller, because several callers can have the same legacy
//! id, as when they differ only in their cookies.

use http::HeaderValue;

use super::LegacyIds;
use super::alias::{Alias, FirstRequest, may_have_worked, target};
use super::owner::{COPY, has_note};
use crate::BoxError;
use crate::cause::Escaped;
use crate::idempotency::identity::record_id::RecordId;
use crate::idempotency::pending::PendingRecord;
use crate::idempotency::settings::NOTE;
use crate::idempotency::store::erased::Store;
use crate::idempotency::store::{Entry, Existing};
use crate::lock::LockScope;
use crate::rejection::Rejection;
use crate::store_call::in_time;

impl LegacyIds {
    /// Returns whether the request may have begun under a legacy id, and so has to keep that id.
    /// `named` is its id with `caller`. If a response is stored under `named`, the result is
    /// `false`.
    pub(in crate::idempotency) async fn has_request(
        &self,
        store: &dyn Store,
        named: RecordId,
    ) -> Result<bool, BoxError> {
        let find = |id: RecordId| async move { in_time(store.find(&id)).await };
        if let Some(Entry::Finished(_)) = find(named).await? {
            return Ok(false);
        }
        let id = self.stored(store).await?.id;
        if find(id).await?.is_some_and(|entry| is_original(&entry)) {
            return Ok(true);
        }
        // The client may have refreshed its access token, which changes the legacy id. The alias
        // then points to the first request.
        let Some(Alias(alias)) = self.alias else { return Ok(false) };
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

    /// Stores an alias under the legacy id, so that instances without `caller` do not run a retry
    /// of this request.
    ///
    /// Call this before the attempt is stored. In the opposite order, a crash between the two
    /// writes would leave the legacy id free, and the request could then run once under each id.
    pub(in crate::idempotency) async fn store_stand_in(
        &self,
        store: &dyn Store,
        record: &PendingRecord,
        scope: &LockScope,
    ) -> Result<(), Rejection> {
        let id = self.stored(store).await.map_err(Rejection::records_unavailable)?.id;
        let find = |id: RecordId| async move {
            in_time(store.find(&id)).await.map_err(Rejection::records_unavailable)
        };
        // Another caller with the same legacy id may already have a stand-in here. Keep that
        // stand-in for as long as the other caller's entry exists. This request then needs no
        // stand-in of its own, because any stand-in keeps an instance without `caller` from
        // treating the request as new.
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
        if let Some(alias) = self.alias
            && let FirstRequest::None(Some(existing)) =
                alias.find(store, id).await.map_err(Rejection::records_unavailable)?
        {
            alias.begin(store, id, record, existing, scope).await?;
        }
        Ok(())
    }

    /// After the handler, replaces the alias under the legacy id with a copy of the response, for
    /// instances without `caller` to replay. Removes the alias if the request left no entry under
    /// `named`. If `may_be_saving` is set, the alias is not removed, because the response may still
    /// be on its way to the store.
    ///
    /// If the store fails, the alias stays. Instances without `caller` then refuse the retry, or
    /// treat the retry of a webhook as interrupted.
    pub(in crate::idempotency) async fn finish_stand_in(
        &self,
        store: &dyn Store,
        named: RecordId,
        may_be_saving: bool,
        scope: &LockScope,
    ) {
        let ended = async {
            let legacy = self.stored(store).await?;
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
            tracing::debug!(
                id = %named,
                error = %Escaped(error),
                "the store could not copy the response for instances without `caller`, so they \
                 can't replay it"
            );
        }
        self.end(store, scope).await;
    }
}

/// Returns whether this entry under a legacy id comes from a request that ran with that id and may
/// have done work. Stand-ins (an alias, or a copied response) do not count.
fn is_original(entry: &Entry) -> bool {
    match entry {
        Entry::Finished(record) => !has_note(&record.headers, COPY),
        Entry::Unfinished(attempt) => !Alias::is(attempt),
    }
}
