//! Chooses the id of a request under `previously_without_caller`.
//!
//! A request that has begun under a legacy id keeps that id, because its handler may have passed
//! the id on. Any other request gets its own id. This module only reads the store.
//!
//! Up to 0.3.0, a request under its own id also left a *stand-in* under its legacy id: an alias,
//! which became a copy of the response. Several callers can have the same legacy id, so a stand-in
//! is ignored.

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

/// The id of a request, and the entry that the store has under that id.
pub(super) type Choice = (Identity, Option<Entry>);

/// A request that may have begun under a legacy id.
pub(super) struct LegacyLookup {
    own: Identity,
    ids: LegacyIds,
}

impl LegacyLookup {
    /// Returns `None` if the request can have no other id than that of `own`.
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

    /// Chooses the first id that has a response, or else the first that has an attempt. The order is
    /// the request's own id, its legacy ids, and the id of a request with another access token.
    ///
    /// Among attempts, that last id comes before the legacy ids. The alias was stored between the
    /// attempt and the handler, so an attempt to which it does not lead may never have run.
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

    /// Follows the alias to a request that had the same user and key, but another access token.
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

/// Returns the entry under a legacy id, unless it is a stand-in.
async fn find_original(store: &dyn Store, id: RecordId) -> Result<Option<Entry>, BoxError> {
    let found = in_time(store.find(&id)).await?;
    Ok(found.filter(|entry| match entry {
        Entry::Finished(record) => !is_copy(&record.headers),
        Entry::Unfinished(attempt) => attempt.alias_of().is_none(),
    }))
}

/// Returns whether the response is a 401 or a 403. The handler has then refused the access token
/// and done no work, so a retry with a refreshed token may run.
fn has_refused_token(record: &Record) -> bool {
    // The gRPC codes 7 (`PERMISSION_DENIED`) and 16 (`UNAUTHENTICATED`) correspond to 403 and 401.
    let grpc = record.headers.get(grpc::STATUS);
    matches!(record.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
        || grpc.is_some_and(|status| status == "7" || status == "16")
}
