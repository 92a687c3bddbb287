//! The ids that a request had in a layer without `caller`, for `previously_without_caller`.
//!
//! Version 0.2 let a layer guess the caller from the [`credentials`] of a request. The id from that
//! guess is the request's *legacy id*. No id in this module may change, because stored records have
//! them.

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
    /// The legacy id for the headers as sent, such as `bearer` for `Bearer`, if that id differs.
    as_sent: Option<RecordId>,
    /// The id of the request's *alias*, if it has a JWT or a signature. This id hashes only the
    /// [`subject`], so it stays the same when the access token is refreshed. The entry under it has
    /// the legacy id of the first request in the place of a fingerprint.
    pub(crate) alias: Option<RecordId>,
    /// Decides who gets a stored response. `None` if the layer ignored credentials.
    pub(crate) owner: Option<Owner>,
}

impl LegacyIds {
    /// Returns the ids of a layer that guessed the caller.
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

    /// Returns the id of a layer that had only `webhooks`, which ignores credentials.
    pub(crate) fn anonymous(service: &str, parts: &Parts, key: &str) -> Self {
        let usual = RecordId::new(service, parts, Caller::anonymous(), key);
        Self { usual, as_sent: None, alias: None, owner: None }
    }

    /// Returns the legacy id in each spelling, the normalized one first.
    pub(crate) fn spellings(&self) -> impl Iterator<Item = RecordId> + use<> {
        iter::once(self.usual).chain(self.as_sent)
    }

    pub(crate) fn contains(&self, id: RecordId) -> bool {
        self.spellings().any(|spelling| spelling == id)
    }
}
