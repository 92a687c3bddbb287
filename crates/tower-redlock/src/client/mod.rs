//! Retries requests to a service that handles each `Idempotency-Key` once. All attempts have the
//! same key.
//!
//! ```
//! use std::time::Duration;
//!
//! use axum::{Router, body::Body, routing::post};
//! use http::{Request, StatusCode};
//! use tower::{ServiceBuilder, ServiceExt};
//! use tower_redlock::client::{RetryLayer, Tries};
//! use tower_redlock::idempotency::{IdempotencyLayer, MemoryRecords};
//! use tower_redlock::redlock_core::Redlock;
//! use tower_redlock::{RedlockLayer, key};
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // The called service. The lock alone would not prevent a second payment after a lost response.
//! let redlock = Redlock::in_memory();
//! # fn user(_: &http::request::Parts) -> &'static str { "alice" }
//! let account = key::path_params(|id: u64| format!("account:{id}"));
//! let service = Router::new()
//!     .route("/accounts/{id}", post(async || "paid"))
//!     .route_layer(RedlockLayer::new(redlock.clone(), account))
//!     .layer(IdempotencyLayer::new(redlock.clone(), MemoryRecords::new()).caller(user));
//!
//! // In place of `service`, use a hyper-util client, or a `service_fn` that calls reqwest.
//! let client = ServiceBuilder::new().layer(RetryLayer::new()).service(service);
//!
//! // Another process holds the lock for five seconds. The first attempt gets a 423.
//! let _held = redlock.lock("account:7").ttl(Duration::from_secs(5)).renew(false).await?;
//! let response = client.oneshot(Request::post("/accounts/7").body(Body::empty())?).await?;
//! assert_eq!(response.status(), StatusCode::OK);
//! assert!(response.extensions().get::<Tries>().is_some_and(|tries| tries.get() > 1));
//! # Ok(()) }
//! ```
//!
//! The [guide](crate::guide::client) has the code for hyper and reqwest, and says what to do after the
//! last attempt.
//!
//! # Responses that lead to a retry
//!
//! The layer retries if another attempt can have a different result. The *type* of a response is a
//! field of its *problem details*, the JSON body of an error (RFC 9457).
//!
//! | the last attempt ended with | retry |
//! |---|---|
//! | an error of the HTTP client, such as a refused or lost connection | yes |
//! | no response within the `try_timeout` | yes |
//! | a small response with a truncated body, whatever its status | yes |
//! | 408, 423, 429, 502, 503, 504, or Cloudflare's 520 to 524 | yes, unless a row below applies |
//! | 409, unless its type is `outcome-unknown` | if the request has an `Idempotency-Key`, or the response has a `Retry-After` |
//! | a 500 of type `lock-lost` or `closing`, which means that the service stopped the handler | if the request has an `Idempotency-Key`, unless a row below applies |
//! | a complete stored response, which has `Idempotent-Replayed` or `Idempotency-Expires-In`, whatever its status | no, because a retry would get the same response |
//! | a complete problem whose type ends in `outcome-unknown`, whatever its status | no, because the service itself does not know whether the work was done |
//! | a problem with `"retry_repeats_work": true`, which means that a lock was refused or lost after work that no `IdempotencyLayer` records | only for a safe method, such as `GET` |
//! | a 423 without `Retry-After`, for a request without a key | only for a safe method |
//! | any other response, such as a 422 | no |
//!
//! A service that replaces the problem details, with `on_rejection` or its own error type, sends neither
//! a type nor `retry_repeats_work`. The layer then goes by the status and the headers alone, and can
//! repeat work that came before a refused lock.
//!
//! Before each retry, the layer waits for the time in `retry_after_ms` or `Retry-After`, plus a random
//! delay. If that wait does not fit into the `timeout`, it returns the response at once. Cloudflare
//! asks for up to 120 seconds, so a service behind it needs a `timeout` of some minutes.
//!
//! # Requests that are sent only once
//!
//! | request | sent |
//! |---|---|
//! | `POST`, `PATCH`, or the methods that you set with `methods` | repeatedly, with an `Idempotency-Key` |
//! | `GET`, `HEAD`, `OPTIONS`, `TRACE`, `PUT`, `DELETE`, and `QUERY` from `http` 1.5 on | repeatedly and without a new key, because HTTP defines these methods as idempotent |
//! | any other method | once |
//! | a body of unknown length, such as a stream or a multipart form of reqwest, or of more than 2 MiB (`max_body`) | once, because the layer does not keep such a body in memory |
//!
//! # Lost responses
//!
//! A connection can end within the response body. So the layer reads a body of up to 64 KiB before it
//! returns the response. A body of unknown length may be a stream, so it reads that for at most 250 ms,
//! and nothing of a `text/event-stream` or `application/x-ndjson`. If a body fails later, your code
//! gets the error.

mod answer;
mod body;
mod error;
mod layer;
mod media_type;
mod sender;

use http::HeaderValue;

pub use self::body::ResponseBody;
pub use self::error::RetryError;
pub use self::layer::{RetryLayer, RetryService};

/// The number of times that a request was sent. [`RetryLayer`] adds it to the extensions of the
/// response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tries(u32);

impl Tries {
    /// Returns the number, at least 1.
    #[must_use]
    pub fn get(self) -> u32 {
        self.0
    }
}

/// The `Idempotency-Key` that all attempts of a request had. [`RetryLayer`] adds it to the
/// extensions of the response.
///
/// If the last attempt ends with a temporary error, such as a 503, you do not know whether the work
/// was done. Send the request again with this key, even from another process. The service then does
/// the work only once.
///
/// ```
/// use axum::{Router, body::Body, routing::post};
/// use http::{Request, StatusCode};
/// use tower::{Layer, ServiceExt};
/// use tower_redlock::client::{IdempotencyKey, RetryLayer};
/// use tower_redlock::idempotency;
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let http = Router::new().route("/", post(async || StatusCode::SERVICE_UNAVAILABLE));
/// let client = RetryLayer::new().layer(http);
/// let busy = client.clone().oneshot(Request::post("/").body(Body::empty())?).await?;
/// assert_eq!(busy.status(), StatusCode::SERVICE_UNAVAILABLE);
///
/// let key = busy.extensions().get::<IdempotencyKey>().ok_or("a POST has a key")?;
/// let again = Request::post("/").header(idempotency::HEADER, key.get()).body(Body::empty())?;
/// # let again = client.oneshot(again).await?;
/// # assert_eq!(again.extensions().get::<IdempotencyKey>(), Some(key));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdempotencyKey(HeaderValue);

impl IdempotencyKey {
    /// Returns the value of the header.
    #[must_use]
    pub fn get(&self) -> &HeaderValue {
        &self.0
    }
}
