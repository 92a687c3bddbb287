//! Guesses the caller of a request from its credentials.
//!
//! Do not change the lists of headers, JWT claims and parameters in this file or in the other files
//! of `legacy/`. Stored ids and fingerprints depend on them, so after a change, a retry would run
//! the handler again or be rejected.

use std::iter;

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::subject;
use crate::idempotency::identity::caller::Caller;
use crate::records::fingerprint::hash;

const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// The headers whose values are hashed into a legacy id, in place of the result of a `caller`
/// function.
pub(super) static CALLER_HEADERS: [HeaderName; 2] = [AUTHORIZATION, API_KEY];

impl Caller {
    pub(super) fn with_credentials(headers: &HeaderMap) -> Self {
        let values = |name: HeaderName| headers.get_all(name).iter().map(HeaderValue::as_bytes);
        if !headers.contains_key(API_KEY) {
            return Self::of(b"credentials", values(AUTHORIZATION));
        }
        // The API keys are hashed into one field, so that moving a value between `X-Api-Key` and
        // `Authorization` changes the caller.
        let api_keys = hash(values(API_KEY));
        Self::of(b"API key", iter::once(&api_keys[..]).chain(values(AUTHORIZATION)))
    }

    /// Like `with_credentials`, but hashes only the user that a JWT or a signature names, so that a
    /// refreshed token gives the same caller. Returns `None` if the request has neither a JWT nor a
    /// signature. `headers` must be normalized.
    pub(super) fn with_subject(headers: &HeaderMap) -> Option<Self> {
        let mut credentials = Vec::new();
        let mut has_subject = false;
        for name in &CALLER_HEADERS {
            for value in headers.get_all(name) {
                let subject = subject::of(value.as_bytes());
                has_subject |= subject.is_some();
                let value = subject.as_ref().map_or(value.as_bytes(), |subject| &subject[..]);
                credentials.push(hash([name.as_str().as_bytes(), value]));
            }
        }
        has_subject.then(|| Self::of(b"subject", credentials.iter().map(|hash| &hash[..])))
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn an_api_key_is_a_part_of_the_credentials() {
        let caller = |headers: &[(&str, &str)]| {
            let request = headers
                .iter()
                .fold(Request::post("/"), |request, (name, value)| request.header(*name, *value));
            let (parts, ()) = request.body(()).unwrap().into_parts();
            Caller::with_credentials(&parts.headers)
        };
        let callers = [
            caller(&[]),
            caller(&[("authorization", "a")]),
            caller(&[("x-api-key", "a")]),
            caller(&[("x-api-key", "b")]),
            caller(&[("x-api-key", "a"), ("authorization", "a")]),
            caller(&[("x-api-key", "a"), ("authorization", "b")]),
            caller(&[("x-api-key", "a"), ("x-api-key", "a")]),
        ];

        for (number, one) in callers.iter().enumerate() {
            assert!(!callers[..number].contains(one), "{number}");
        }
        assert_eq!(callers[2], caller(&[("x-api-key", "a")]));

        assert_eq!(callers[0], Caller::anonymous());

        let earlier = Caller::of(b"credentials", [&b"a"[..]]);
        assert_eq!(callers[1], earlier, "stored ids without an API key are still valid");
    }
}
