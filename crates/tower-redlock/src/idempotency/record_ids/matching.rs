//! Finds the ids of a request, and decides whether a stored entry is its own.

use std::ptr;
use std::sync::Once;

use bytes::Bytes;
use http::request::Parts;

use super::Alias;
use super::{Identity, Ids};
use crate::idempotency::identity::caller::Callers;
use crate::idempotency::identity::fingerprint::Fingerprint;
use crate::idempotency::identity::record_id::RecordId;
use crate::idempotency::outcome::Outcome;
use crate::idempotency::pending::PendingRecord;
use crate::idempotency::settings::{Settings, Unfinished};
use crate::idempotency::store::Attempt;
use crate::idempotency::store::record::Record;
use crate::rejection::Rejection;

impl Settings {
    /// Returns the ids of the record and those under the earlier rules, or `None` if the request is handled without a
    /// record. The body may be empty, unless the source of the key needs it.
    pub(in crate::idempotency) fn ids(
        &self,
        parts: &Parts,
        body: &Bytes,
    ) -> Result<Option<(Ids, Option<Ids>)>, Rejection> {
        let source = &self.source;
        let key =
            source.key(parts, body).map_err(|error| Rejection::bad_idempotency_key(&error))?;
        let Some(key) = key else {
            return match self.optional {
                true => {
                    Outcome::WithoutKey.count();
                    Ok(None)
                }
                false => Err(Rejection::bad_idempotency_key(&source.missing())),
            };
        };
        let (len, least) = (key.chars().count(), self.min_key_len);
        if len < least {
            let short = format!("{source} has {len} characters; send {least} or more");
            return Err(Rejection::bad_idempotency_key(&short.into()));
        }
        let ids = Ids::new(self, &self.callers, parts, &key)?;
        let legacy = match self.legacy_callers() {
            Some(callers) if !ids.is_guessed() => {
                Ids::new(self, &callers, parts, &key)?.unless_same_as(&ids)
            }
            _ => None,
        };
        let is_own = |id: &RecordId| ids.contains(id) || legacy.is_some_and(|ids| ids.contains(id));
        // A request that has this id already is recorded by a layer around this one.
        if !parts.extensions.get::<RecordId>().is_some_and(is_own) {
            match self.callers {
                Callers::Credentials => self.warnings.no_caller(),
                _ if ids.is_guessed() => self.warnings.caller_is_none(),
                _ => {}
            }
            return Ok(Some((ids, legacy)));
        }
        let record = parts.extensions.get::<PendingRecord>();
        // The settings for gRPC are made for each request.
        if !self.responder.is_grpc()
            && record.is_some_and(|record| !ptr::eq(&*record.settings, self))
        {
            warn_about_two_layers();
        }
        Ok(None)
    }

    /// Returns the callers that the layer had before it named them.
    fn legacy_callers(&self) -> Option<Callers> {
        self.has_legacy_ids.then_some(match self.callers {
            Callers::Named(_) | Callers::Shared if self.is_for_webhooks => Callers::Anonymous,
            _ => Callers::Credentials,
        })
    }

    /// Returns the rejection of a request that does not repeat the stored one. `record` is `None` for an attempt.
    pub(in crate::idempotency) fn mismatch(
        &self,
        request: &Identity,
        stored: Fingerprint,
        record: Option<&Record>,
    ) -> Option<Rejection> {
        // A request for which `caller` returns `None` has the id under which the responses of named callers are copied.
        let is_of_another = matches!(self.callers, Callers::Named(_))
            && request
                .owner
                .zip(record)
                .is_some_and(|(owner, record)| owner.may_not_be_caller_of(&record.headers));
        if !self.compares_requests || (request.fits(stored, record) && !is_of_another) {
            None
        } else if stored.has_payload_of(request.payload) {
            Some(Rejection::other_credentials())
        } else {
            Some(Rejection::key_reused(record.map(|record| record.status)))
        }
    }

    /// Returns the rejection of a request that repeats an interrupted attempt, unless its handler may run.
    pub(in crate::idempotency) fn refusal(
        &self,
        interrupted: Attempt,
        request: &Identity,
    ) -> Option<Rejection> {
        // An instance that names its callers has begun the request, under another id.
        let named = Alias::target_of(&interrupted);
        if named.is_none() || !self.compares_requests {
            let mismatch = self.mismatch(request, interrupted.fingerprint, None);
            if mismatch.is_some() || self.on_unfinished != Unfinished::Refuse {
                return mismatch;
            }
        }
        self.warnings.interrupted(named.unwrap_or(request.id));
        Some(match named {
            // Without the id, because it may be that of another caller.
            Some(_) => Rejection::outcome_unknown(),
            None => Rejection::outcome_unknown_of(request.id),
        })
    }
}

fn warn_about_two_layers() {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(target: "tower_redlock::idempotency::entries::matching", "a request has passed two `IdempotencyLayer`s, so the settings and the store of the inner layer are ignored: add only one of them to each route");
    });
}
