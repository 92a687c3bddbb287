//! Tower middleware that holds a distributed lock while a request is handled.
//!
//! ```
//! use std::time::Duration;
//!
//! use axum::{Router, routing::post};
//! use redlock_core::Redlock;
//! use tower_redlock::idempotency::{IdempotencyLayer, MemoryRecords};
//! use tower_redlock::{RedlockLayer, key};
//!
//! # use axum::body::Body;
//! # use http::{Request, StatusCode};
//! # use tower::ServiceExt;
//! # async fn withdraw() {}
//! # async fn pay() {}
//! # #[cfg(not(feature = "axum"))] fn main() {}
//! # #[cfg(feature = "axum")]
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // In production: Redlock::new(Config::from_env()?.build()?)
//! let redlock = Redlock::in_memory();
//!
//! // One withdrawal per account at a time. The id is parsed, so /accounts/7 and /accounts/007 have one key.
//! let account = key::path_params(|id: u64| format!("account:{id}"));
//! // A withdrawal finishes even if its client disconnects, but is stopped after a minute.
//! let one_at_a_time = RedlockLayer::new(redlock.clone(), account).finish_within(Duration::from_secs(60))?;
//! // A lock does not stop a later retry from charging again, so this layer also stores the response.
//! // In production, keep the responses in `SqlRecords` or `RedisRecords`.
//! # fn user(_: &http::request::Parts) -> &'static str { "alice" }
//! let once = IdempotencyLayer::new(redlock, MemoryRecords::new()).caller(user);
//! let app: Router = Router::new()
//!     .route("/accounts/{id}/withdrawals", post(withdraw).route_layer(one_at_a_time))
//!     .route("/payments", post(pay).route_layer(once));
//! # let request = Request::post("/accounts/7/withdrawals").body(Body::empty())?;
//! # assert_eq!(app.clone().oneshot(request).await?.status(), StatusCode::OK);
//! # for replayed in [false, true] {
//! #     let request = Request::post("/payments").header("idempotency-key", "1").body(Body::empty())?;
//! #     let response = app.clone().oneshot(request).await?;
//! #     assert_eq!(response.headers().contains_key("idempotent-replayed"), replayed);
//! # }
//! # Ok(()) }
//! ```
//!
//! | you want to | use |
//! |---|---|
//! | run one request per key at a time | [`RedlockLayer`]. It derives a key from each request, locks the key, and releases the lock before it returns the response. |
//! | lock a handler's argument, such as the id in the path | [`Locked<R>`](Locked), an axum extractor |
//! | lock keys that the handler finds out while it runs | [`LockScope`] |
//! | let several requests hold a key, as a semaphore or a readers-writer lock does | [`Permits`], [`Read`] and [`Write`]; see [sharing a key](guide::keys#sharing-a-key) |
//! | handle a request with an `Idempotency-Key` once, and replay its response to retries | [`IdempotencyLayer`](idempotency::IdempotencyLayer); see [`idempotency`] |
//! | keep a slow upload from holding a lock | [`ReadBodyLayer`], which reads the body before the lock is acquired |
//! | reject a call from another service that arrives after the caller has lost its lock | [`FenceLayer`]; see [`fencing`] |
//! | retry your own calls to a service, for example after a 423 or a lost connection | [`RetryLayer`](client::RetryLayer); see [`client`] |
//!
//! The layers work with every [`tower_service::Service`] that uses the types of [`http`], such as axum, tonic and
//! hyper. Two decisions determine whether a lock protects your data, and each has a guide: [which key to
//! lock](guide::keys) and [where to place the layer](guide::placement). Other guides cover [testing](guide::testing),
//! [gRPC](guide::grpc), and [logs and metrics](guide::monitoring).
//!
//! A process that was paused may write after its lock has expired. To reject such a write, let your database check the
//! [fencing token](redlock_core::fencing).
//!
//! Create one [`Redlock`](redlock_core::Redlock), and pass a clone to each layer and to [`serve()`]. Clones share their
//! locks, connections and shutdown, and so do clones of one [`Config`](redlock_core::Config), which the layers accept
//! as well. Each call of `Redlock::new` creates a separate instance with its own connections.
//!
//! Run the application with [`serve()`]. When the process is asked to stop, `serve` lets running requests finish and
//! then closes the `Redlock`. If you use another server, stop it with [`stop_signal`], then await
//! [`layer.detached().finished()`](Detached::finished) for each layer, and then
//! [`redlock.shutdown(…)`](redlock_core::Redlock::shutdown).
//!
//! # Features
//!
//! | feature | default | description |
//! |---|---|---|
//! | `axum` | yes | [`Locked`], [`LockResource`], [`key::path_params()`], [`Rejection`] as an axum response, axum responses in `on_rejection`, and whole paths in nested routers |
//! | `bb8-redis` | no | [`idempotency::RedisRecords`], which stores responses in Redis; and `RedlockLayer::new(pool, …)`, which locks through the application's pool of `bb8-redis` 0.26 |
//! | `metrics` | no | [metrics](guide::monitoring#metrics), and the feature `metrics` of `redlock-core` |
//! | `postgres` | no | [`idempotency::SqlRecords`] in PostgreSQL, with TLS by rustls and ring and the root certificates of the system |
//! | `serve` | yes | [`serve()`], which runs an axum application and shuts it down, and [`stop_signal`]; implies `axum` |
//! | `sqlite` | no | [`idempotency::SqlRecords`] in SQLite |
//! | `sql` | no | [`idempotency::SqlRecords`] without a driver; the application enables drivers and TLS of `sqlx` 0.9 |
//! | `tracing` | yes | has no effect, because [events](guide::monitoring#logs) are always on; it remains for applications that enable it |
//!
//! # Error responses
//!
//! When a layer rejects a request, the body of the response is a problem details object (RFC 9457) with the content
//! type `application/problem+json`. It never contains keys, tokens or the addresses of servers. gRPC requests get a
//! [gRPC status](guide::grpc) instead.
//!
//! [`RedlockLayer::on_rejection`] replaces these responses with your own, for example with the [error type of your
//! application](Rejection#errors-of-the-application). [`RedlockLayer::problems`] changes the first part of the `type`.
//!
//! Most clients see these:
//!
//! | reason | status | `type` |
//! |---|---|---|
//! | [another request holds the lock](#locked) | 423, and `Retry-After` if the time is known | `…#locked` |
//! | [all permits of the key are in use](#too-many-requests) | 429 and `Retry-After` | `…#too-many-requests` |
//! | [the lock service is unavailable](#lock-unavailable) | 503 and `Retry-After` | `…#lock-unavailable` |
//!
//! Other rejections are rarer, or belong to another layer:
//!
//! | reason | status | `type` |
//! |---|---|---|
//! | [the lock servers are in quarantine](#lock-quarantined) | 503 and `Retry-After` | `…#lock-quarantined` |
//! | [another program has data under the key](#lock-key-occupied) | 500 | `…#lock-key-occupied` |
//! | [the service is closing](#closing) | 503 and `Retry-After` | `…#closing` |
//! | [the lock was lost while the handler ran](#lock-lost) | 500, or 503 if the handler had not begun | `…#lock-lost` |
//! | [the request has no usable lock key](#bad-lock-key) | 400, or the status of the key function | `…#bad-lock-key` |
//! | [the router has no lock layer](#missing-lock-layer) | 500 | `…#missing-lock-layer` |
//! | [a lock of the request is not allowed](#lock-misconfigured) | 500 | `…#lock-misconfigured` |
//! | [the fencing token is stale](#stale-token) | 412 | `…#stale-token` |
//! | [the fencing token is missing or invalid](#bad-fencing-token) | 428, 400 | `…#bad-fencing-token` |
//! | [the store of fencing tokens is unavailable](#fences-unavailable) | 503 and `Retry-After` | `…#fences-unavailable` |
//! | [the idempotency key is missing or invalid](#bad-idempotency-key) | 400 | `…#bad-idempotency-key` |
//! | [the idempotency key was used for another request](#idempotency-key-reused) | 422 | `…#idempotency-key-reused` |
//! | [the idempotency key was used with other credentials](#other-credentials) | 422 | `…#other-credentials` |
//! | [the request body is too large, too slow or broken](#bad-body) | 413, 408, 400 | `…#bad-body` |
//! | [the store of responses is unavailable](#records-unavailable) | 503 and `Retry-After` | `…#records-unavailable` |
//! | [the response was not stored](#response-not-stored) | 410 | `…#response-not-stored` |
//! | [the outcome of the request is unknown](#outcome-unknown) | 409 | `…#outcome-unknown` |
//!
//! ## locked
//! Another request or process holds the lock. The request was not handled, so the client can safely send it again. The
//! body has two durations:
//!
//! - `retry_after_ms` estimates when the lock will be free, based on how long recent requests held their locks. The
//!   header `Retry-After` is the same duration in seconds, rounded up. [`RetryAfter`] selects another calculation.
//! - `lease_remaining_ms` is the time until the lock expires, unless its holder renews it.
//!
//! Both are missing if the time is unknown. This happens if another program has stored a value without an expiry under
//! the key.
//!
//! ## too-many-requests
//! All permits of the key are in use. [`RedlockLayer::permits`] or [`Permits`] sets their number. The request was not
//! handled. The body has the same two durations as for [`locked`](#locked). They refer to the permit that will be free
//! first.
//!
//! ## lock-unavailable
//! A lock needs the votes of a majority of the lock servers, and too few servers voted. Servers may be down, out of
//! memory, or configured for another service. `redlock doctor` finds the cause. The request was not handled. For work
//! that may safely be done twice, [`OnUnavailable`] lets requests run during such an outage.
//!
//! ## lock-quarantined
//! The lock servers may have lost data, and with it locks that are still held. To avoid granting such a lock a second
//! time, the servers grant no locks until all earlier locks have expired. This wait is the *quarantine*. It applies to
//! new servers, and after events such as a restart, a flush or a failover of a majority. The quarantine ends by itself,
//! and `Retry-After` is the remaining time plus a random part, so that clients do not all return at once.
//! The request was not handled.
//!
//! ## lock-key-occupied
//! Another program keeps data of another type, such as a list, under the key on the lock servers. The request was not
//! handled, and a retry fails in the same way. Other keys are not affected.
//!
//! To fix this, remove the data, or set a [`key_prefix`](redlock_core::ConfigBuilder::key_prefix) that no other program
//! uses.
//!
//! ## closing
//! This instance of the service is shutting down. With the status 503, the request was not handled, and another
//! instance can handle its retry. With the status 500, the runtime ended while the handler was running, so part of the
//! work may be done.
//!
//! ## lock-lost
//! The handler was stopped because its lock was lost, or because it reached the time limit of
//! [`finish_within`](RedlockLayer::finish_within) or [`max_hold`](RedlockLayer::max_hold). Part of the work may be
//! done. The status is therefore 500 and not 503, because some proxies repeat a POST after a 503. If the request has an
//! `Idempotency-Key`, the client should send it again with the same key.
//!
//! If the lock was lost before the handler began, nothing was done, and the status is 503.
//!
//! ## bad-lock-key
//! The layer can't derive a key from the request, for example because a header is missing. A request also gets this
//! error if it needs more than [`max_keys`](RedlockLayer::max_keys) keys, 1,000 by default.
//!
//! ## missing-lock-layer
//! A handler takes [`Locked`] or [`LockScope`], but its router has no [`RedlockLayer`]. In axum, a layer covers only
//! the routes that were added before it.
//!
//! ## lock-misconfigured
//! The service has one of these mistakes:
//!
//! - A resource sets a [`ttl`](LockResource::ttl) that the configuration of the `Redlock` does not allow. The TTL of a
//!   layer can't cause this error, because it is checked when the layer is built.
//! - Two layers lock the same key for one request.
//! - One request locks a key in two ways, such as with [`Read`] and then with [`Write`]. A client can cause this by
//!   sending the same id for two arguments of a handler. [`Locked`] describes how to allow that.
//!
//! ## stale-token
//! The sender's lock has passed to another holder, which has already used a larger fencing token for this resource. The
//! request was not handled. The sender must acquire the lock again.
//!
//! ## bad-fencing-token
//! The header `Fencing-Token` is missing or invalid. The sender must hold a lock, and send the fencing token of that
//! lock in this header.
//!
//! ## fences-unavailable
//! The store of fencing tokens is unavailable, so the token can't be checked. The request was not handled.
//!
//! ## bad-idempotency-key
//! The request must have an `Idempotency-Key` of 1 to 255 visible ASCII characters. If the service expects the key in
//! another place, the `detail` names that place.
//!
//! ## idempotency-key-reused
//! An earlier request had the same key, but another query or body. This request was not handled. A retry must have the
//! same query and body as the first attempt. Use a new key only for a new operation, because a retry with a new key
//! does the work a second time.
//!
//! ## other-credentials
//! An earlier request had the same key, but other credentials, such as other cookies or another token. The layer can't
//! tell whether this request is a retry or comes from another user. It therefore neither handles the request nor
//! replays the response.
//!
//! Send a retry with the original credentials, or look up the outcome of the first attempt. For a new operation, use a
//! random UUID as the key. A service avoids this error by returning the user from
//! [`IdempotencyLayer::caller`](idempotency::IdempotencyLayer::caller). A running service adds that call together with
//! [`previously_without_caller`](idempotency::IdempotencyLayer::previously_without_caller).
//!
//! ## bad-body
//! The request body is too large, took too long, or ended with an error. The request was not handled.
//!
//! ## records-unavailable
//! The store of responses is unavailable or [overloaded](guide::overload),
//! so the layer can't look up whether the request was handled before. This
//! attempt was not handled.
//!
//! ## response-not-stored
//! The request was handled before, but its response can't be replayed: the body was too large, was too slow, or ended
//! with an error. The `detail` has the status of the original response.
//!
//! ## outcome-unknown
//! An earlier attempt of the request was interrupted, for example because its process ended. Part of the work may be
//! done, so the request was not handled again. A person or a recovery task has to find out the outcome. The
//! member `record_id` names the record for them, unless it may be that of another caller. See
//! [interrupted requests](guide::interrupted_requests).

#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used))]

#[cfg(feature = "axum")]
mod axum;
mod cause;
pub mod client;
pub mod fencing;
// Its examples need the feature `axum`.
#[cfg(any(not(doctest), feature = "axum"))]
pub mod guide;
pub mod idempotency;
pub mod key;
mod lock;
mod metric;
mod path;
mod read_body;
mod rejection;
#[cfg(feature = "serve")]
mod serve;
mod spelling;
mod store_call;

/// Compiles the examples of the README as tests.
#[cfg(all(doctest, feature = "bb8-redis", feature = "serve", feature = "sql"))]
#[doc = include_str!("../README.md")]
struct Readme;

use std::error::Error;
use std::pin::Pin;

#[cfg(feature = "axum")]
pub use self::axum::{
    Exclusive, LockAccess, LockResource, Locked, LockedRejection, Permits, Read, Write,
};
pub use self::fencing::{FenceLayer, FenceService, FenceStore, MemoryFences};
pub use self::key::{IntoResourceKey, KeyRejection};
pub use self::lock::{
    Detached, Disconnect, Hold, IntoRedlock, LockLost, LockScope, Lost, OnUnavailable,
    RedlockLayer, RedlockService, ResponseBody, RetryAfter,
};
pub use self::read_body::{ReadBodyLayer, ReadBodyService, WholeBody};
pub use self::rejection::{Rejection, RejectionKind, RejectionResponse};
#[cfg(feature = "serve")]
pub use self::serve::{Serve, serve, stop_signal};
pub use redlock_core;

type BoxError = Box<dyn Error + Send + Sync>;
type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;
