//! Computes the record ids that a request had in a layer without `caller`, so that
//! `previously_without_caller` can find its entry.
//!
//! A store may still contain entries from such a layer, which guessed the caller from the
//! [`credentials`] of each request. The record id that results from this guess is the request's
//! *legacy id*. The computation of the ids in this module must not change, because those entries
//! could then not be found.

mod credentials;
pub(crate) mod owner;
mod random_key;
mod subject;

use std::borrow::Cow;
use std::iter;

use http::request::Parts;

use self::owner::Owner;
use super::caller::Caller;
use super::key_source::KeySource;
use crate::records::RecordId;
use crate::spelling;

/// The ids under which a layer without `caller` may have stored something about a request.
pub(crate) struct LegacyIds {
    /// The legacy id for the normalized headers.
    pub(crate) usual: RecordId,
    /// The legacy id for the raw headers, if it differs from `usual`. For example, a client may
    /// send `bearer`, which is normalized to `Bearer`.
    as_sent: Option<RecordId>,
    /// The id of the request's *alias*: a second entry that a layer without `caller` may have
    /// stored, which leads a retry with a refreshed access token to the entry of the first request.
    /// `None` if the request has neither a JWT nor a signature.
    ///
    /// In place of the whole token, this id hashes only the user that the token names (its
    /// [`subject`]), so it stays the same when the token is refreshed. The fingerprint field of the
    /// alias contains the legacy id of the first request.
    pub(crate) alias: Option<RecordId>,
    /// The credentials that decide whether the request may get a response that is stored under a
    /// legacy id. `None` if the layer that stored the entries ignored credentials.
    pub(crate) owner: Option<Owner>,
}

impl LegacyIds {
    /// Returns the ids that the request had in a layer that guessed the caller from its
    /// credentials.
    pub(crate) fn guessed(service: &str, source: &KeySource, parts: &Parts, key: &str) -> Self {
        let id_of = |caller| RecordId::new(service, parts, caller, key);
        let spelled = spelling::usual(parts);
        let usual = id_of(Caller::with_credentials(&spelled.headers));
        let as_sent = match spelled {
            Cow::Borrowed(_) => usual,
            Cow::Owned(_) => id_of(Caller::with_credentials(&parts.headers)),
        };
        Self {
            usual,
            as_sent: (as_sent != usual).then_some(as_sent),
            alias: Caller::with_subject(&spelled.headers).map(id_of),
            owner: Some(Owner::of(&spelled.headers, source, key)),
        }
    }

    /// Returns the id that the request had in a layer with `webhooks` and no other caller setting.
    /// Such a layer ignores credentials.
    pub(crate) fn anonymous(service: &str, parts: &Parts, key: &str) -> Self {
        let usual = RecordId::new(service, parts, Caller::anonymous(), key);
        Self { usual, as_sent: None, alias: None, owner: None }
    }

    /// Returns the legacy id for the normalized headers, and then the one for the raw headers if it
    /// differs.
    pub(crate) fn spellings(&self) -> impl Iterator<Item = RecordId> + use<> {
        iter::once(self.usual).chain(self.as_sent)
    }

    pub(crate) fn contains(&self, id: RecordId) -> bool {
        self.spellings().any(|spelling| spelling == id)
    }
}
