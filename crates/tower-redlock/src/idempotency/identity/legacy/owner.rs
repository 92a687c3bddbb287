//! Decides who gets the response that is stored under a legacy id.
//!
//! That id includes only the credentials in `Authorization` and `X-Api-Key`. Two users
//! who sign in with cookies and choose the same idempotency key have the same id, and must not get
//! each other's responses.
//!
//! So all other credentials are hashed into the fingerprint, and a request whose credentials differ
//! from those of the first request is refused. The other credentials can't be part of the id:
//! cookies may change before a retry, which would then get a new id and run again.
//!
//! The other credentials are not compared if the idempotency key is random, because no other user
//! can know such a key.

use std::collections::BTreeSet;

use http::{HeaderMap, HeaderName, HeaderValue};

use super::credentials::CALLER_HEADERS;
use super::random_key::is_random;
use crate::idempotency::identity::key_source::KeySource;
use crate::records::fingerprint::{Fingerprint, hash};

/// The stored header that labels a record under a legacy id, because stores have no field for such
/// a label. It is removed from each replay. Its name and its values must not change.
pub(crate) const NOTE: HeaderName = HeaderName::from_static("redlock-record");

/// A header counts as a credential if its name contains one of these strings.
const CREDENTIAL_WORDS: [&str; 17] = [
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

/// The exceptions from [`CREDENTIAL_WORDS`]. A header whose name contains one of these strings does
/// not identify a user, and its value may change with each retry.
const NOT_CREDENTIAL_WORDS: [&str; 7] =
    ["captcha", "csrf", "fencing", "idempotency", "sec-fetch", "user-agent", "xsrf"];

/// The value of [`NOTE`] if the request had no credentials at all. The sender of such a request is
/// called a guest. The label keeps a guest's response from being replayed to a user with cookies.
///
/// The label is needed because the fingerprint can't show that a request had no credentials. A
/// guest's fingerprint covers only the payload. But version 0.2.1 stored payload-only fingerprints
/// for users with cookies too, and the retries of those users still have to match their records. So
/// the layer can't simply refuse a user with cookies whenever the stored fingerprint is
/// payload-only.
const OF_GUEST: &str = "guest";

/// The value of [`NOTE`] in the copy of a response, which versions up to 0.3.0 stored under the
/// legacy id of a request that had a caller.
const COPY: &str = "copy";

pub(crate) fn is_copy(record: &HeaderMap) -> bool {
    has_note(record, COPY)
}

fn has_note(record: &HeaderMap, note: &str) -> bool {
    record.get(NOTE).is_some_and(|stored| stored == note)
}

/// The facts about a request's credentials that decide whether it may get the response that is
/// stored under its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    /// The hash of the credentials that are not part of the record id, such as cookies. `None` if
    /// the request has none.
    others: Option<[u8; 32]>,
    /// Whether the request has `Authorization` or `X-Api-Key`, which are hashed into the record id.
    is_in_id: bool,
    /// Whether the idempotency key looks random. Only the sender of the first request knows such a
    /// key, so cookies and similar credentials need not match.
    has_random_key: bool,
}

impl Owner {
    pub(crate) fn of(headers: &HeaderMap, source: &KeySource, key: &str) -> Self {
        // The set sorts the credentials, because HTTP/2 splits the cookies into several headers,
        // and their order has no meaning.
        let mut credentials = BTreeSet::new();
        for (name, value) in headers {
            let has = |texts: &[&str]| texts.iter().any(|text| name.as_str().contains(text));
            let is_in_id = CALLER_HEADERS.contains(name) || source.is_header(name);
            if has(&CREDENTIAL_WORDS) && !has(&NOT_CREDENTIAL_WORDS) && !is_in_id {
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
            // A key such as `buy-<uuid>` may be guessable, because the UUID may name a product. So
            // a key that merely contains a random value counts as random only if the request has
            // `Authorization` or `X-Api-Key`. These headers already give each user a separate
            // record id.
            has_random_key: is_random(key, is_in_id),
        }
    }

    /// Returns the hash of the credentials, such as cookies, that a retry has to repeat.
    fn bound_to(self) -> Option<[u8; 32]> {
        if self.has_random_key {
            return None;
        }
        self.others
    }

    /// Returns the fingerprint to store. It combines `payload` with credentials such as cookies,
    /// unless the idempotency key is random.
    pub(crate) fn fingerprint(self, payload: Fingerprint) -> Fingerprint {
        self.bound_to().map_or(payload, |credentials| payload.owned_by(&credentials))
    }

    /// Returns whether a request with this owner and `payload` is a retry of the entry whose
    /// fingerprint is `stored`. `record` has the headers of the stored response, and is `None` for
    /// an attempt.
    pub(crate) fn fits(
        self,
        payload: Fingerprint,
        stored: Fingerprint,
        record: Option<&HeaderMap>,
    ) -> bool {
        if self.has_random_key {
            // Compare only the payload. Version 0.2.2 recognized fewer keys as random, so it may
            // have hashed credentials into `stored`.
            return stored.has_payload_of(payload);
        }
        let is_of_guest = record.is_some_and(|record| has_note(record, OF_GUEST));
        stored == self.fingerprint(payload) || (stored == payload && !is_of_guest)
    }

    /// Returns the value of the [`NOTE`] header to store with the response: [`OF_GUEST`] if the
    /// request has neither credentials nor a random key.
    pub(crate) fn note(self) -> Option<HeaderValue> {
        let is_guest = self.others.is_none() && !self.is_in_id && !self.has_random_key;
        is_guest.then(|| HeaderValue::from_static(OF_GUEST))
    }
}
