//! The owner of a record: the credentials that are not a part of its id, such as cookies.
//!
//! Cookies may change between a request and its retry. If cookies were part of the id, such a retry would get a new id
//! and run again. So they are part of the fingerprint, and a request with different cookies is refused.

use std::collections::BTreeSet;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::CALLER_HEADERS;
use super::random_key::is_random;
use crate::idempotency::identity::fingerprint::{Fingerprint, hash};
use crate::idempotency::identity::key_source::KeySource;

/// A header has credentials if its name has one of these strings.
const CREDENTIALS: [&str; 17] = [
    "account",
    "auth",
    "cert",
    "client-id",
    "cookie",
    "credential",
    "customer",
    "email",
    "jwt",
    "key",
    "password",
    "principal",
    "secret",
    "session",
    "tenant",
    "token",
    "user",
];

/// The exceptions from [`CREDENTIALS`]. These headers name no user, and may change with each try.
const NOT_CREDENTIALS: [&str; 7] =
    ["captcha", "csrf", "fencing", "idempotency", "sec-fetch", "user-agent", "xsrf"];

/// The header in which a record has a note for this layer, because stores have no field for one. It is not replayed,
/// except by the versions up to 0.2.2, which know no notes. Its name and its values are a stored format.
pub(crate) const NOTE: HeaderName = HeaderName::from_static("redlock-record");

/// The note of a response to a request without any credentials. Its fingerprint covers only the payload, so that older versions
/// replay the response. The note is needed because 0.2.1 has stored such fingerprints also for users with cookies.
const OF_GUEST: &str = "guest";

/// The note of the response to a named caller, under the id that its request had [earlier](crate::idempotency::record_ids::legacy).
pub(crate) const COPY: &str = "copy";

pub(crate) fn has_note(record: &HeaderMap, note: &str) -> bool {
    record.get(NOTE).is_some_and(|stored| stored == note)
}

/// The requests that a response is replayed to, among those with its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    /// The hash of the credentials that are not a part of the id.
    others: Option<[u8; 32]>,
    /// Whether the id has credentials.
    is_in_id: bool,
    /// A random key proves that its sender has sent the first request.
    has_random_key: bool,
}

impl Owner {
    pub(crate) fn of(headers: &HeaderMap, source: &KeySource, key: &str) -> Self {
        // Sorted, because HTTP/2 splits the cookies into several headers, and their order has no meaning.
        let mut credentials = BTreeSet::new();
        for (name, value) in headers {
            let has = |texts: &[&str]| texts.iter().any(|text| name.as_str().contains(text));
            let is_in_id = CALLER_HEADERS.contains(name) || source.is_header(name);
            if has(&CREDENTIALS) && !has(&NOT_CREDENTIALS) && !is_in_id {
                let is_cookie = name == http::header::COOKIE;
                let values = value.as_bytes().split(|byte| is_cookie && *byte == b';');
                let values = values.map(<[u8]>::trim_ascii).filter(|value| !value.is_empty());
                credentials.extend(values.map(|value| [name.as_str().as_bytes(), value]));
            }
        }
        let is_in_id = CALLER_HEADERS.iter().any(|name| headers.contains_key(name));
        Self {
            others: (!credentials.is_empty()).then(|| hash(credentials.into_iter().flatten())),
            is_in_id,
            // Without credentials in the id, nothing but the key keeps the response from other users.
            has_random_key: is_random(key, is_in_id),
        }
    }

    fn bound_to(self) -> Option<[u8; 32]> {
        self.others.filter(|_| !self.has_random_key)
    }

    /// Returns the fingerprint to store.
    pub(crate) fn fingerprint(self, payload: Fingerprint) -> Fingerprint {
        self.bound_to().map_or(payload, |credentials| payload.owned_by(&credentials))
    }

    /// Returns whether an entry with the id of this request is its own. `record` is the headers of the stored response, and
    /// `None` for an attempt.
    pub(crate) fn fits(
        self,
        payload: Fingerprint,
        stored: Fingerprint,
        record: Option<&HeaderMap>,
    ) -> bool {
        if self.has_random_key {
            // Version 0.2.2 knows fewer forms of random keys, and has bound the others to their credentials.
            return stored.has_payload_of(payload);
        }
        let is_of_guest = record.is_some_and(|record| has_note(record, OF_GUEST));
        stored == self.fingerprint(payload) || (stored == payload && !is_of_guest)
    }

    /// Returns whether the record with these headers belongs to a named caller, and the key does not prove that this caller has sent this request.
    pub(crate) fn may_not_be_caller_of(self, record: &HeaderMap) -> bool {
        has_note(record, COPY) && !self.has_random_key
    }

    /// Returns the note to store with the response.
    pub(crate) fn note(self) -> Option<HeaderValue> {
        let is_guest = self.others.is_none() && !self.is_in_id && !self.has_random_key;
        is_guest.then(|| HeaderValue::from_static(OF_GUEST))
    }

    /// Returns whether the response asks the user to sign in, and the retry after that would have the same id. Such a
    /// response is not stored.
    pub(crate) fn has_to_sign_in(self, status: StatusCode, headers: &HeaderMap) -> bool {
        (self.others.is_some() || !self.is_in_id) && is_unauthenticated(status, headers)
    }
}

pub(crate) fn is_unauthenticated(status: StatusCode, headers: &HeaderMap) -> bool {
    status == StatusCode::UNAUTHORIZED
        || headers.get("grpc-status").is_some_and(|status| status == "16")
}
