//! Client middleware that retries HTTP requests. All attempts of a request carry the same
//! `Idempotency-Key`, so a service that honors this header does the work only once.
//!
//! ```
//! use std::time::Duration;
//!
//! use axum::{Router, body::Body, routing::post};
//! use http::{Request, StatusCode};
//! use tower::{ServiceBuilder, ServiceExt};
//! use tower_redlock::client::{RetryLayer, Tries};
//! use tower_redlock::idempotency::IdempotencyLayer;
//! use tower_redlock::records::MemoryRecords;
//! use tower_redlock::{Redlock, RedlockLayer, key};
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
//! See [`docs/once/client.md`] for the code for reqwest and hyper, and for what to do after the
//! last attempt.
//!
//! # Responses that lead to a retry
//!
//! [`RetryLayer`] retries a request if another attempt can have a different result. Below, the
//! *type* of a response is the `type` field of its *problem details*, the JSON body of an error
//! response (RFC 9457).
//!
//! | the last attempt ended with | retry |
//! |---|---|
//! | an error of the HTTP client, such as a refused or lost connection | yes |
//! | no response within the `try_timeout` | yes |
//! | a small response with a truncated body, whatever its status | yes |
//! | 408, 423, 429, 502, 503, 504, or Cloudflare's 520 to 524 | yes, unless a row below applies |
//! | 409, including `outcome-pending`, but not `outcome-unknown` | if the request has an `Idempotency-Key`, or the response has a `Retry-After` |
//! | a 500 of type `lock-lost` or `closing`, which means that the service cancelled the handler | if the request has an `Idempotency-Key`, unless a row below applies |
//! | a stored response (one with `Idempotent-Replayed` or `Idempotency-Expires-In`) whose body is complete, whatever its status | no, because a retry would get the same response |
//! | a response of type `outcome-unknown` whose body is complete, whatever its status | no, because the service itself does not know whether the work was done |
//! | problem details with `"retry_repeats_work": true`, which means that a lock was not granted or was lost after work that no `IdempotencyLayer` records | only for a safe method, such as `GET` |
//! | a 423 without `Retry-After`, for a request without an `Idempotency-Key` | only for a safe method |
//! | any other response, such as a 422 | no |
//!
//! A service that replaces the problem details, with `on_rejection` or its own error type, sends
//! neither a type nor `retry_repeats_work`. The layer then decides by the status and the headers
//! alone. So it may retry a request whose handler did some work and then failed to get a lock, and
//! the retry repeats that work.
//!
//! Before each retry, the layer waits for the time that the response asks for, in the
//! `retry_after_ms` of its problem details or else in `Retry-After`, plus a random delay. If the
//! wait would end after the layer's [`timeout`](RetryLayer::timeout), the layer returns the
//! response at once. Cloudflare asks clients to wait for up to 120 seconds, so set a `timeout` of
//! several minutes for a service behind Cloudflare.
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
//! A connection can break in the middle of the response body. To be able to retry in that case, the
//! layer buffers a body of up to 64 KiB before it returns the response. A body of unknown length
//! may be a stream, so the layer buffers it for at most 250 ms. It does not buffer such a body at
//! all if its content type is `text/event-stream` or `application/x-ndjson`. If a body fails after
//! the layer has returned the response, there is no retry, and your code gets the error.
#![doc = redlock_core::manual_links!("docs/once/client.md")]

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
    /// Returns the number of attempts, which is at least 1.
    #[must_use]
    pub fn get(self) -> u32 {
        self.0
    }
}

/// The `Idempotency-Key` that was sent with all attempts of a request. [`RetryLayer`] adds it to
/// the extensions of the response.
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
