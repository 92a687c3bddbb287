//! Chooses the record id of a request if the layer has `previously_without_caller`.
//!
//! Such a layer knows two kinds of ids for a request. The request's *own id* is computed with the
//! layer's current caller. A *legacy id* is one that the same request had before the layer was
//! given a caller (see `identity/legacy/`). A request that began under a legacy id keeps that id,
//! because its handler may have passed the id on, for example to a payment provider. Any other
//! request gets its own id. This module only reads the store.
//!
//! A store may still contain *stand-ins*, which this crate reads but does not write. A stand-in is
//! a second entry, under the legacy id, for a request that ran under its own id. It is either an
//! in-progress record that points to the own id, or a copy of the stored response. Several callers
//! can have the same legacy id, so a stand-in may belong to another caller, and the lookup ignores
//! it.

use std::sync::Arc;

use http::StatusCode;
use http::request::Parts;

use super::identity::legacy::LegacyIds;
use super::identity::legacy::owner::is_copy;
use super::identity::request::Identity;
use super::settings::RecordSettings;
use crate::records::RecordId;
use crate::records::store::Entry;
use crate::records::store::erased::Store;
use crate::records::store::record::Record;
use crate::store_call::in_time;
use crate::{BoxError, grpc};

/// The identity that was chosen for a request, and the entry that the store has under its id.
pub(super) type Choice = (Identity, Option<Entry>);

/// The ids under which the store may have an entry for one request: its own id and its legacy ids.
pub(super) struct LegacyLookup {
    own: Identity,
    ids: LegacyIds,
}

impl LegacyLookup {
    /// Returns `None` if there is nothing to choose, because the layer lacks
    /// `previously_without_caller`, or because the request's legacy id equals its own id.
    pub(super) fn new(
        settings: &RecordSettings,
        parts: &Parts,
        own: &Identity,
    ) -> Option<Arc<Self>> {
        let ids = settings.legacy_ids(parts, &own.key).filter(|ids| ids.usual != own.id)?;
        Some(Arc::new(Self { own: own.clone(), ids }))
    }

    /// Reads the entry under the request's own id, and passes it to [`choose`](Self::choose).
    pub(super) async fn find(&self, store: &dyn Store) -> Result<Choice, BoxError> {
        let under_own_id = in_time(store.find(&self.own.id)).await?;
        self.choose(store, under_own_id).await
    }

    /// Chooses the id under which the request is handled. `under_own_id` is the entry that the
    /// store has under the request's own id. The candidates are:
    ///
    /// 1. The request's own id.
    /// 2. Its legacy ids.
    /// 3. The legacy id of an earlier request with the same user and idempotency key, but another
    ///    access token. The request's [alias](LegacyIds::alias) leads to this id.
    ///
    /// The first candidate that has a stored response is chosen. If none has one, the first
    /// candidate with an in-progress record is chosen, in the order 1, 3, 2. If there is no entry
    /// at all, the request gets its own id.
    ///
    /// The order differs for in-progress records because an alias was written after its in-progress
    /// record, and before the handler was called. So if the alias does not lead to an in-progress
    /// record, the handler of that record may never have run.
    pub(super) async fn choose(
        &self,
        store: &dyn Store,
        under_own_id: Option<Entry>,
    ) -> Result<Choice, BoxError> {
        if let Some(Entry::Finished(_)) = under_own_id {
            return Ok((self.own.clone(), under_own_id));
        }
        let mut interrupted = None;
        for id in self.ids.spellings() {
            let Some(entry) = find_original(store, id).await? else { continue };
            let choice = (self.own.under(id, self.ids.owner), Some(entry));
            if is_finished(&choice) {
                return Ok(choice);
            }
            interrupted.get_or_insert(choice);
        }
        if let Some(choice) = self.find_with_other_token(store).await? {
            if is_finished(&choice) {
                return Ok(choice);
            }
            interrupted = Some(choice);
        }
        match interrupted {
            Some(choice) if under_own_id.is_none() => Ok(choice),
            _ => Ok((self.own.clone(), under_own_id)),
        }
    }

    /// Follows the request's [alias](LegacyIds::alias) to an earlier request that had the same user
    /// and idempotency key, but another access token. Returns `None` if there is no such request,
    /// or if its handler rejected the token.
    async fn find_with_other_token(&self, store: &dyn Store) -> Result<Option<Choice>, BoxError> {
        let Some(alias) = self.ids.alias else { return Ok(None) };
        let first = match in_time(store.find(&alias)).await? {
            None => return Ok(None),
            Some(Entry::Finished(alias)) => RecordId::from_alias(alias.fingerprint),
            Some(Entry::Unfinished(alias)) => RecordId::from_alias(alias.fingerprint),
        };
        if self.ids.contains(first) {
            return Ok(None);
        }
        let entry = match find_original(store, first).await? {
            None => return Ok(None),
            Some(Entry::Finished(record)) if has_refused_token(&record) => return Ok(None),
            Some(entry) => entry,
        };
        let mut identity = self.own.under(first, self.ids.owner);
        identity.has_other_token = true;
        Ok(Some((identity, Some(entry))))
    }
}

fn is_finished((_, entry): &Choice) -> bool {
    matches!(entry, Some(Entry::Finished(_)))
}

/// Returns the entry under a legacy id. Returns `None` if there is no entry, or if the entry is
/// only a stand-in for a request that ran under another id.
async fn find_original(store: &dyn Store, id: RecordId) -> Result<Option<Entry>, BoxError> {
    let found = in_time(store.find(&id)).await?;
    Ok(found.filter(|entry| match entry {
        Entry::Finished(record) => !is_copy(&record.headers),
        Entry::Unfinished(attempt) => attempt.alias_of().is_none(),
    }))
}

/// Returns true if the stored response is a 401 or a 403. The handler has then rejected the access
/// token and done no work, so a retry with a refreshed token may run.
fn has_refused_token(record: &Record) -> bool {
    // The gRPC codes 7 (`PERMISSION_DENIED`) and 16 (`UNAUTHENTICATED`) correspond to 403 and 401.
    let grpc = record.headers.get(grpc::STATUS);
    matches!(record.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
        || grpc.is_some_and(|status| status == "7" || status == "16")
}
