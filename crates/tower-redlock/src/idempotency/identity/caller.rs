//! Identifies the caller of a request, so that a stored response is replayed only to its caller.

use std::iter;

use http::HeaderMap;
use http::request::Parts;

use super::fingerprint::hash;
use crate::key::{KeyFn, KeyRejection};

/// How the layer tells the callers of requests apart.
#[derive(Clone)]
pub(crate) enum Callers {
    /// The application's function names the caller. If the function returns `None`, the caller is
    /// guessed from the credentials.
    Named(KeyFn),
    /// The caller is guessed from the [credentials](super::credentials), because the application
    /// has not set `caller`.
    Credentials,
    /// All requests have the same caller.
    Shared,
    /// Credentials are ignored: each request gets the id that it would have without credentials.
    /// This is the default for webhooks.
    Anonymous,
}

/// The hash that identifies a caller. It includes a tag such as `b"tenant"`. Stored record ids
/// depend on these tags, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Caller([u8; 32]);

impl Callers {
    /// Returns the caller that the application has set, or `None` if the caller has to be guessed
    /// from the credentials.
    ///
    /// The application's `caller` function gets the headers exactly as the client sent them,
    /// because the function may not recognize them in their normalized spelling.
    pub(crate) fn known(&self, parts: &Parts) -> Result<Option<Caller>, KeyRejection> {
        Ok(match self {
            Self::Named(name) => name(parts)?.map(|name| Caller::of(b"tenant", [name.as_bytes()])),
            Self::Credentials => None,
            Self::Shared => Some(Caller::of(b"shared", [&b""[..]])),
            Self::Anonymous => Some(Caller::with_credentials(&HeaderMap::new())),
        })
    }
}

impl Caller {
    pub(crate) fn of<'a>(kind: &'a [u8], name: impl IntoIterator<Item = &'a [u8]>) -> Self {
        Self(hash(iter::once(kind).chain(name)))
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The number by which [`MemoryRecords`](crate::idempotency::MemoryRecords) groups the records
    /// of a caller.
    pub(crate) fn group(self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.0;
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::Request;
    use http::header::AUTHORIZATION;
    use redlock_core::Key;

    use super::*;

    fn caller(callers: &Callers, credentials: &[&str]) -> Caller {
        let request = credentials
            .iter()
            .fold(Request::post("/"), |request, value| request.header(AUTHORIZATION, *value));
        let (parts, ()) = request.body(()).unwrap().into_parts();
        callers.known(&parts).unwrap().unwrap_or_else(|| Caller::with_credentials(&parts.headers))
    }

    fn tenants(tenant: Option<&'static str>) -> Callers {
        Callers::Named(Arc::new(move |_| Ok(tenant.map(Key::hashed))))
    }

    #[test]
    fn callers_differ_by_tenant_or_credentials_unless_responses_are_shared() {
        let alice = caller(&Callers::Credentials, &["alice"]);
        assert_eq!(alice, caller(&Callers::Credentials, &["alice"]));
        assert_eq!(
            alice,
            caller(&tenants(None), &["alice"]),
            "without a tenant, the credentials identify the caller"
        );

        let acme = caller(&tenants(Some("acme")), &["alice"]);
        assert_eq!(acme, caller(&tenants(Some("acme")), &["bob"]));

        let shared = caller(&Callers::Shared, &["alice"]);
        assert_eq!(shared, caller(&Callers::Shared, &[]));

        let others = [
            caller(&Callers::Credentials, &["bob"]),
            caller(&Callers::Credentials, &[]),
            caller(&Callers::Credentials, &["alice", ""]),
            caller(&Callers::Credentials, &["acme"]),
            caller(&tenants(Some("alice")), &[]),
            caller(&tenants(Some("bob")), &[]),
            acme,
            shared,
        ];

        for (number, other) in others.iter().enumerate() {
            assert_ne!(alice, *other, "{number}");
            assert!(!others[..number].contains(other), "{number}");
        }
    }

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

        let earlier = Caller::of(b"credentials", [&b"a"[..]]);
        assert_eq!(callers[1], earlier, "stored ids without an API key are still valid");
    }
}
