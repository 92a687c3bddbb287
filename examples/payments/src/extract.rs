//! The parts of a request that handlers take: names, the idempotency key and the body.

use std::fmt;
use std::ops::Deref;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use tower_redlock::idempotency;
use tower_redlock::key::KeyRejection;

use crate::problem::{Problem, Result};

pub(crate) const TENANT: &str = "x-tenant";

/// The name of an account, a payment or a tenant. It is checked when a request is read, because
/// PostgreSQL can't store every character.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Hash, Serialize)]
#[serde(try_from = "String")]
pub(crate) struct Name(String);

impl Name {
    /// The tenant of requests without the `X-Tenant` header.
    pub(crate) fn public() -> Self {
        Self("public".into())
    }
}

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if (1..=64).contains(&name.len()) && name.bytes().all(is_plain) {
            return Ok(Self(name));
        }
        let shown: String = name.chars().take(80).collect();
        Err(format!(
            "{shown:?} is not a valid name; use 1 to 64 ASCII letters, digits, `.`, `_` or `-`"
        ))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Deref for Name {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// The `Idempotency-Key` of a request with its tenant, because two tenants may choose the same key.
#[derive(Debug)]
pub(crate) struct IdempotencyKey {
    pub(crate) tenant: Name,
    pub(crate) key: String,
}

impl<S: Sync> FromRequestParts<S> for IdempotencyKey {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        let missing =
            || KeyRejection::from("the header `Idempotency-Key` is missing; send a unique string");
        let key = idempotency::key(parts).and_then(|key| key.ok_or_else(missing));
        let key = key.and_then(|key| Ok(Self { tenant: tenant(parts)?, key }));
        key.map_err(|rejection| Problem::new(rejection.status(), rejection.detail()))
    }
}

/// The tenant of a request that needs no idempotency key.
#[derive(Debug)]
pub(crate) struct Tenant(pub(crate) Name);

impl<S: Sync> FromRequestParts<S> for Tenant {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        let tenant = tenant(parts).map(Self);
        tenant.map_err(|rejection| Problem::new(rejection.status(), rejection.detail()))
    }
}

/// Reads the tenant from a header. A real service takes it from its authentication.
pub(crate) fn tenant(parts: &Parts) -> Result<Name, KeyRejection> {
    let Some(name) = parts.headers.get(TENANT) else { return Ok(Name::public()) };
    let name = String::from_utf8_lossy(name.as_bytes()).into_owned();
    Name::try_from(name).map_err(|error| format!("the header `X-Tenant`: {error}").into())
}

/// A body that is one JSON object. Ignores the content type, because `curl -d` declares a form.
#[derive(Debug)]
pub(crate) struct JsonObject<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonObject<T> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let body =
            Bytes::from_request(request, state).await.map_err(IntoResponse::into_response)?;
        // Anything but an object is refused here, because Serde would also fill the fields of a
        // struct from the elements of an array.
        if !body.trim_ascii_start().starts_with(b"{") {
            let _ = Json::<IgnoredAny>::from_bytes(&body).map_err(IntoResponse::into_response)?;
            let detail = "the body is not a JSON object; send named fields in braces";
            return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail).into_response());
        }
        Json::from_bytes(&body).map(|Json(body)| Self(body)).map_err(IntoResponse::into_response)
    }
}

pub(crate) fn check_amount(amount_cents: i64) -> Result<()> {
    if amount_cents > 0 {
        return Ok(());
    }
    let detail = format!("`amount_cents` is {amount_cents}; it must be greater than 0");
    Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail))
}
