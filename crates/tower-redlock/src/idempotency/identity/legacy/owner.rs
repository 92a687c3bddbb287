//! Decides who gets the response that is stored under a legacy id.
//!
//! A legacy id includes only the credentials in `Authorization` and `X-Api-Key`. So two users who
//! sign in with cookies and choose the same idempotency key have the same legacy id, but they must
//! not get each other's responses.
//!
//! Cookies and all other credentials are therefore hashed into the request fingerprint, and a
//! request whose credentials differ from those of the first request is rejected. These credentials
//! can't be part of the id: cookies may change before a retry, which would then get a new id and
//! run the handler again.
//!
//! If the idempotency key is random, cookies and similar credentials are not compared, because no
//! other user can know such a key.

use std::collections::BTreeSet;

use http::{HeaderMap, HeaderName, HeaderValue};

use super::credentials::CALLER_HEADERS;
use super::random_key::is_random;
use crate::idempotency::identity::key_source::KeySource;
use crate::records::fingerprint::{Fingerprint, hash};

/// A header in a stored response that carries a note about a record under a legacy id: [`OF_GUEST`]
/// or [`COPY`]. The note is a header because stores have no field for it, and it is removed from
/// each replay. Stored records contain the header, so its name and its values must not change.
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
/// called a guest. This note keeps a guest's response from being replayed to a user with cookies.
///
/// The note is needed because the fingerprint can't show that a request had no credentials. A
/// guest's fingerprint covers only the payload. But the store may also contain payload-only
/// fingerprints of users with cookies, and the retries of those users still have to match their
/// records. So the layer can't simply reject a user with cookies whenever the stored fingerprint is
/// payload-only.
const OF_GUEST: &str = "guest";

/// The value of [`NOTE`] in a copy of a response. A store may still contain such copies under the
/// legacy ids of requests that had a caller, and ran under their own ids. This crate writes no
/// copies, and only recognizes them in order to ignore them.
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
    /// True if the request has `Authorization` or `X-Api-Key`, which are hashed into the record id.
    is_in_id: bool,
    /// True if the idempotency key looks random. Only the sender of the first request knows such a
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

    /// Returns the hash of the credentials, such as cookies, that must be the same in a retry.
    /// Returns `None` if the request has no such credentials, or if its idempotency key is random.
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

    /// Returns true if a request with these credentials and this `payload` is a retry of the
    /// request whose entry has the fingerprint `stored`. `record` has the headers of the stored
    /// response, and is `None` for an in-progress record.
    pub(crate) fn fits(
        self,
        payload: Fingerprint,
        stored: Fingerprint,
        record: Option<&HeaderMap>,
    ) -> bool {
        if self.has_random_key {
            // Compare only the payload half of the fingerprints. Some stored entries have
            // credentials hashed into the other half despite a random key, because they were
            // written when fewer formats of keys counted as random.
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
