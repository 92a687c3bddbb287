//! All records of one request. A caller that the application has always named has a single one, and none of these steps
//! calls the store for it. A guessed caller may have an [`Alias`], and a caller that was added later has
//! [stand-ins](LegacyIds).

use bytes::Bytes;
use http::request::Parts;
use redlock_core::Key;

use super::alias::{Alias, FirstRequest};
use super::legacy::LegacyIds;
use super::{Identities, Identity, Ids};
use crate::BoxError;
use crate::idempotency::pending::PendingRecord;
use crate::idempotency::settings::{Settings, Unfinished};
use crate::idempotency::store::{Existing, RecordStore};
use crate::lock::LockScope;
use crate::rejection::Rejection;

#[derive(Clone, Copy, Debug)]
pub(in crate::idempotency) struct RecordIds {
    identities: Identities,
    /// `None` unless the request needs a stand-in for instances that do not name its caller.
    legacy: Option<LegacyIds>,
}

/// What is left to store after the attempt, so that a request that finds the alias finds the attempt too.
#[must_use]
pub(in crate::idempotency) struct AfterAttempt(Option<(Alias, Existing)>);

impl RecordIds {
    pub(in crate::idempotency) fn new(
        (ids, legacy): (Ids, Option<Ids>),
        settings: &Settings,
        parts: &Parts,
        body: &Bytes,
    ) -> Self {
        let identities = |ids| Identities::new(ids, settings, parts, body);
        Self { identities: identities(ids), legacy: legacy.map(identities).map(LegacyIds) }
    }

    /// Returns whether the request has a single record, and a single lock.
    pub(in crate::idempotency) fn is_one(&self) -> bool {
        self.identities.is_one() && self.legacy.is_none()
    }

    pub(in crate::idempotency) fn lock_keys(&self) -> Vec<Key> {
        let mut keys = self.identities.lock_keys();
        keys.extend(self.legacy.iter().flat_map(|legacy| legacy.0.lock_keys()));
        keys
    }

    /// Returns the identity under which the store has the request, or is to have it, and the records that belong to it.
    pub(in crate::idempotency) async fn identify(
        self,
        store: &impl RecordStore,
    ) -> Result<(Identity, Self), BoxError> {
        let chosen = match self.legacy {
            Some(legacy) if legacy.has_request(store, self.identities.id()).await? => {
                Self { identities: legacy.0, legacy: None }
            }
            _ => self,
        };
        Ok((chosen.identities.stored(store).await?, chosen))
    }

    /// Refuses a request that was sent before with an earlier token, and stores the stand-ins of any other.
    pub(in crate::idempotency) async fn before_attempt(
        &self,
        store: &impl RecordStore,
        record: &PendingRecord,
        scope: &LockScope,
    ) -> Result<AfterAttempt, Rejection> {
        let alias = match self.identities.alias {
            Some(alias) => {
                check_alias(alias, store, record).await?.map(|existing| (alias, existing))
            }
            None => None,
        };
        if let Some(legacy) = self.legacy {
            legacy.store_stand_in(store, record, scope).await?;
        }
        Ok(AfterAttempt(alias))
    }

    /// Brings the other records up to date, after the handler. `may_have_worked`: the handler has begun, and its attempt was
    /// not removed.
    pub(in crate::idempotency) async fn end(
        &self,
        store: &impl RecordStore,
        may_have_worked: bool,
        policy: Unfinished,
        scope: &LockScope,
    ) {
        self.identities.end(store, policy, scope).await;
        if let Some(legacy) = self.legacy {
            // This policy stores no attempt, so a slow store may still be saving the response.
            let may_be_saving = may_have_worked && policy == Unfinished::Rerun;
            legacy.finish_stand_in(store, self.identities.id(), may_be_saving, policy, scope).await;
        }
    }
}

impl AfterAttempt {
    pub(in crate::idempotency) async fn store(
        self,
        store: &impl RecordStore,
        record: &PendingRecord,
        scope: &LockScope,
    ) -> Result<(), Rejection> {
        let Some((alias, existing)) = self.0 else { return Ok(()) };
        alias.begin(store, record.id, record, existing, scope).await
    }
}

/// Returns how to store the alias, or `None` if it is stored already.
async fn check_alias(
    alias: Alias,
    store: &impl RecordStore,
    record: &PendingRecord,
) -> Result<Option<Existing>, Rejection> {
    match alias.find(store, record.id).await.map_err(Rejection::records_unavailable)? {
        FirstRequest::None(existing) => Ok(existing),
        FirstRequest::Finished => Err(Rejection::other_credentials()),
        // Refused even with `PassToHandler`, because the handler would get another id, and could not look up the
        // earlier work.
        FirstRequest::Interrupted(first) => {
            record.settings.warnings.interrupted(first);
            // Without the id, because the token that has led to it is not verified.
            Err(Rejection::outcome_unknown())
        }
    }
}
