//! The ids that a request had in a layer without `caller`, for `previously_without_caller`.
//!
//! Version 0.2 let a layer guess the caller from the [`credentials`] of a request. The id from that
//! guess is the request's *legacy id*. No id in this module may change, because stored records have
//! them, and instances of that version may run at the same time.
//!
//! - [`stand_in`] follows one request through the deployment that adds `caller`.
//! - [`owner`] decides who may get the response under a legacy id.
//! - [`alias`] finds a request again after its access token was refreshed.

mod alias;
mod credentials;
mod owner;
mod random_key;
mod stand_in;
mod subject;

use std::borrow::Cow;
use std::sync::Arc;

use http::request::Parts;
use redlock_core::Key;

pub(in crate::idempotency) use self::alias::Alias;
use self::alias::FirstRequest;
pub(super) use self::owner::Owner;
use super::{Identity, RecordIds};
use crate::BoxError;
use crate::cause::Escaped;
use crate::idempotency::identity::caller::{Caller, Callers};
use crate::idempotency::identity::record_id::RecordId;
use crate::idempotency::pending::PendingRecord;
use crate::idempotency::settings::{Settings, Unfinished};
use crate::idempotency::store::erased::Store;
use crate::idempotency::store::record::Record;
use crate::idempotency::store::{Entry, Existing};
use crate::lock::LockScope;
use crate::rejection::Rejection;
use crate::spelling;
use crate::store_call::in_time;

/// The ids that an instance without `caller` computes for a request.
pub(in crate::idempotency) struct LegacyIds {
    /// Has the id for the normalized headers.
    usual: Identity,
    /// Has the id for the headers as sent, such as `bearer` for `Bearer`, if that id differs.
    /// Released versions store a new request under it, so it is locked and looked up too.
    as_sent: Option<Identity>,
    /// The id that stays the same when the access token is refreshed. Set only if the request has a
    /// JWT or a signature.
    alias: Option<Alias>,
    policy: Unfinished,
}

/// Returns whether the requests of this layer have legacy ids.
pub(super) fn is_enabled(settings: &Settings) -> bool {
    #[cfg(feature = "__verify")]
    if matches!(settings.callers, Callers::Guessed) {
        return true;
    }
    settings.has_legacy_ids
}

/// Returns whether the layer guessed the caller. A layer that has both `webhooks` and another call
/// is taken to have had `webhooks` alone, which ignores credentials.
fn has_guessed(settings: &Settings) -> bool {
    let has_added_caller = matches!(settings.callers, Callers::Named(_) | Callers::Shared);
    !(settings.is_for_webhooks && has_added_caller)
}

/// Returns the legacy id of a request whose headers are spelled as in `parts`.
fn id_of(settings: &Settings, parts: &Parts, key: &str) -> RecordId {
    let caller = if has_guessed(settings) {
        Caller::with_credentials(&parts.headers)
    } else {
        Caller::anonymous()
    };
    RecordId::new(&settings.service, parts, caller, key)
}

/// Returns whether this layer could record the request under `id`, as a legacy id.
pub(super) fn is_id_of(id: RecordId, settings: &Settings, parts: &Parts, key: &str) -> bool {
    is_enabled(settings)
        && (id == id_of(settings, parts, key)
            || id == id_of(settings, &spelling::usual(parts), key))
}

impl LegacyIds {
    /// Returns all ids of the request that has the identity `own`.
    pub(super) fn add_to(own: Identity, settings: &Settings, parts: &Parts) -> RecordIds {
        let legacy = Arc::new(Self::new(&own, settings, parts));
        #[cfg(feature = "__verify")]
        if matches!(settings.callers, Callers::Guessed) {
            return RecordIds::Legacy(legacy);
        }
        if legacy.usual.id == own.id {
            return RecordIds::One(own);
        }
        RecordIds::Both(own, legacy)
    }

    fn new(own: &Identity, settings: &Settings, parts: &Parts) -> Self {
        let policy = settings.on_unfinished;
        let spelled = spelling::usual(parts);
        let id = id_of(settings, &spelled, &own.key);
        if !has_guessed(settings) {
            return Self { usual: own.under(id, None), as_sent: None, alias: None, policy };
        }

        let owner = Some(Owner::of(&spelled.headers, &settings.source, &own.key));
        let id_as_sent = match spelled {
            Cow::Borrowed(_) => id,
            Cow::Owned(_) => id_of(settings, parts, &own.key),
        };
        let alias = Caller::with_subject(&spelled.headers)
            .map(|subject| Alias(RecordId::new(&settings.service, parts, subject, &own.key)));
        Self {
            usual: own.under(id, owner),
            as_sent: (id_as_sent != id).then(|| own.under(id_as_sent, owner)),
            alias,
            policy,
        }
    }

    pub(super) fn is_one(&self) -> bool {
        self.as_sent.is_none() && self.alias.is_none()
    }

    pub(super) fn lock_keys(&self) -> Vec<Key> {
        let mut keys = vec![self.usual.id.lock_key()];
        keys.extend(self.as_sent.as_ref().map(|as_sent| as_sent.id.lock_key()));
        keys.extend(self.alias.map(Alias::lock_key));
        keys
    }

    /// Chooses between the two spellings. If the store has an entry under one of their ids, the
    /// request keeps that id, because an earlier run of the handler may have passed it on.
    ///
    /// A new request gets the normalized id, so that a retry in any spelling finds its attempt.
    /// `Rerun` stores no attempt, so there an earlier run may have had the id as sent.
    pub(super) async fn stored(&self, store: &dyn Store) -> Result<Identity, BoxError> {
        let Some(as_sent) = &self.as_sent else { return Ok(self.usual.clone()) };
        for identity in [&self.usual, as_sent] {
            if in_time(store.find(&identity.id)).await?.is_some() {
                return Ok(identity.clone());
            }
        }
        let new = if self.policy == Unfinished::Rerun { as_sent } else { &self.usual };
        Ok(new.clone())
    }

    /// Fails if the alias shows that the request was already sent with another access token.
    pub(super) async fn check_alias(
        &self,
        store: &dyn Store,
        record: &PendingRecord,
    ) -> Result<AfterAttempt, Rejection> {
        let Some(alias) = self.alias else { return Ok(AfterAttempt(None)) };
        match alias.find(store, record.id).await.map_err(Rejection::records_unavailable)? {
            FirstRequest::None(existing) => {
                Ok(AfterAttempt(existing.map(|existing| (alias, existing))))
            }
            FirstRequest::Finished => Err(Rejection::other_credentials()),
            // The retry is refused even under `Unfinished::PassToHandler`. The new access token
            // gives the retry another record id, with which the handler could not look up the work
            // of the first request.
            FirstRequest::Interrupted(first) => {
                record.settings.warnings.interrupted(first);
                // The response does not reveal the id of the first request. The layer does not
                // verify access tokens, so anybody can claim to be the user who sent that request.
                Err(Rejection::outcome_unknown())
            }
        }
    }

    /// After the handler, copies the response to the normalized id and updates the alias, if the
    /// request needs either.
    pub(super) async fn end(&self, store: &dyn Store, scope: &LockScope) {
        self.copy_to_usual(store, scope).await;
        if let Some(alias) = self.alias {
            alias.end(store, scope, self.policy).await;
        }
    }

    /// Copies a response under the id as sent to the normalized id, under the locks of both.
    async fn copy_to_usual(&self, store: &dyn Store, scope: &LockScope) {
        let Some(as_sent) = &self.as_sent else { return };
        let copied = async {
            if let Some(Entry::Finished(record)) = store.find(&as_sent.id).await?
                && as_sent.fits(record.fingerprint, Some(&record))
            {
                let record = Record { fingerprint: self.usual.fingerprint, ..record };
                let token = scope.token(&self.usual.id.lock_key());
                store.save(&self.usual.id, record, token).await?;
            }
            Ok::<_, BoxError>(())
        };
        if let Err(error) = in_time(copied).await {
            tracing::warn!(
                id = %as_sent.id,
                error = %Escaped(error),
                "the store could not save a second copy of the response, so a retry that spells \
                 its headers differently (`bearer` for `Bearer`) may be handled again: check the \
                 store"
            );
        }
    }
}

/// The alias that still has to be stored, if any. The alias is stored after the attempt, so that a
/// retry that follows the alias finds the attempt.
#[derive(Default)]
#[must_use]
pub(in crate::idempotency) struct AfterAttempt(Option<(Alias, Existing)>);

impl AfterAttempt {
    pub(in crate::idempotency) async fn store(
        self,
        store: &dyn Store,
        record: &PendingRecord,
        scope: &LockScope,
    ) -> Result<(), Rejection> {
        let Some((alias, existing)) = self.0 else { return Ok(()) };
        alias.begin(store, record.id, record, existing, scope).await
    }
}
