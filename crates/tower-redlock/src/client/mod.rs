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
//! The [guide](crate::guide::client) lists the responses that lead to a retry, and has the code for
//! hyper and reqwest.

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
