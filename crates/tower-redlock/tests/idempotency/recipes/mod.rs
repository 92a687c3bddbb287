//! The recipes of the manual, as they are printed, with the faults that they will meet.

mod accepted;
#[cfg(feature = "postgres")]
mod account;
mod charging_once;
#[cfg(feature = "postgres")]
mod checked_writes;
mod client;
mod committing_middleware;
mod common_changes;
mod concurrency_limit;
#[cfg(all(feature = "postgres", feature = "serve"))]
mod existing_application;
mod failed_begin;
mod failed_query;
mod fingerprint;
#[cfg(feature = "postgres")]
mod interrupted_commits;
mod locks;
mod missing_layer;
#[cfg(feature = "postgres")]
mod own_keys;
#[cfg(feature = "bb8-redis")]
mod own_middleware;
#[cfg(feature = "bb8-redis")]
mod pool;
#[cfg(all(feature = "serve", any(feature = "postgres", feature = "sqlite")))]
mod process;
mod readme_payment;
mod recovery;
mod rendered_errors;
#[cfg(feature = "postgres")]
mod schemas;
mod shop;
#[cfg(feature = "serve")]
mod slow_webhooks;
mod streams;
mod tenants;
#[cfg(feature = "sqlite")]
mod transaction;
mod uploads;
mod webhook;

use std::future::pending;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use http::request::Builder;
use http::{HeaderMap, StatusCode};
use tokio::time::{sleep, timeout};
use tower::ServiceExt;

const MINUTE: Duration = Duration::from_secs(60);

/// A handler that has the fault in the request header `fault`.
async fn faulty(headers: HeaderMap) -> StatusCode {
    match headers.get("fault").map(|fault| fault.to_str().unwrap()) {
        Some("error") => return StatusCode::BAD_GATEWAY,
        Some("panic") => panic!("this panic is part of the test"),
        Some("hang") => pending().await,
        Some("slow") => sleep(MINUTE - Duration::from_secs(5)).await,
        _ => {}
    }
    StatusCode::OK
}

/// Returns the status that a patient client gets, or `None` after a panic.
async fn status_of(app: &Router, request: Builder, body: impl Into<Body>) -> Option<u16> {
    let response = tokio::spawn(app.clone().oneshot(request.body(body.into()).unwrap()));
    let response = timeout(2 * MINUTE, response).await.expect("a response in time");
    Some(response.ok()?.unwrap().status().as_u16())
}
