//! Locked resources, and requests that are sent under a lock.

use std::time::Duration;

use axum::routing::post;
use axum::{Extension, Router};
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Full;
use redlock_core::{FencingToken, Redlock};
use redlock_tests::HANG;
use tokio::time::timeout;
use tower::{Layer, ServiceExt};
use tower_redlock::client::RetryLayer;
use tower_redlock::fencing::{FenceLayer, MemoryFences};
use tower_redlock::layer::RetryAfter;
use tower_redlock::{RedlockLayer, key};

use super::{hyper_client, patient, send, serve};
use crate::support::Gate;

const KEY: &str = "path:/accounts/7";

async fn account(redlock: &Redlock) -> String {
    let app = Router::new().route("/accounts/{id}", post(async || "paid"));
    let layer = RedlockLayer::new(redlock.clone(), key::path()).retry_after(RetryAfter::Lease);
    serve(app.layer(layer)).await + "/accounts/7"
}

#[tokio::test]
async fn a_request_for_a_locked_resource_waits_as_long_as_the_lock_lasts() {
    let redlock = Redlock::in_memory();
    let url = account(&redlock).await;

    let held = redlock.lock(KEY).ttl(Duration::from_secs(5)).renew(false).await.unwrap();
    let answer = send(patient(), Request::post(url), "").await.unwrap();

    assert_eq!(answer.status, StatusCode::OK);
    assert_eq!(answer.text, "paid");
    assert!(held.lease().remaining().is_zero());
    // The key goes a little later than the lease ends.
    assert!((2..=4).contains(&answer.tries), "{}", answer.tries);
}

#[tokio::test]
async fn a_423_is_returned_at_once_if_the_lock_outlasts_the_timeout() {
    let redlock = Redlock::in_memory();
    let url = account(&redlock).await;
    let _held = redlock.lock(KEY).ttl(Duration::from_secs(30)).await.unwrap();
    let client = RetryLayer::new().timeout(Duration::from_secs(10)).layer(hyper_client());

    let answer = send(client, Request::post(url), "").await.unwrap();

    assert_eq!(answer.status, StatusCode::LOCKED);
    assert_eq!(answer.tries, 1);
    assert!(answer.text.contains("#locked"), "the body is complete: {}", answer.text);
}

fn under(lease: &redlock_core::Lease, url: &str) -> http::request::Builder {
    Request::post(url).extension(lease.clone())
}

#[tokio::test]
async fn a_request_under_a_lock_has_the_fencing_token_of_its_lease() {
    let app = Router::new()
        .route("/", post(async |Extension(token): Extension<FencingToken>| token.to_string()))
        .layer(FenceLayer::new(MemoryFences::new(), key::path()));
    let url = serve(app).await;

    let guard = Redlock::in_memory().lock("account:7").await.unwrap();
    let token = guard.fencing_token().unwrap();

    for request in [under(guard.lease(), &url), Request::post(&url).extension(token)] {
        assert_eq!(send(patient(), request, "").await.unwrap().text, token.to_string());
    }
}

#[tokio::test]
async fn a_running_request_is_stopped_when_its_lock_is_lost() {
    let gate = Gate::default();
    let url = serve(Router::new().route("/", post(gate.handler()))).await;
    let redlock = Redlock::in_memory();

    let guard = redlock.lock("account:7").await.unwrap();
    let request = under(guard.lease(), &url);
    let sending = tokio::spawn(send(patient(), request, ""));
    gate.entered().await;
    redlock.shutdown(Duration::ZERO).await;
    let error = sending.await.unwrap().unwrap_err();

    assert!(error.lock_error().is_some(), "{error:?}");
    assert_eq!(error.tries(), 1);
    gate.dropped().await;
}

#[tokio::test]
async fn a_request_is_not_sent_again_after_its_lock_was_lost() {
    let gate = Gate::default();
    gate.open();
    let handler = gate.clone();
    let busy = move || {
        let gate = handler.clone();
        async move {
            gate.pass().await;
            (StatusCode::SERVICE_UNAVAILABLE, [("retry-after", "60")])
        }
    };
    let url = serve(Router::new().route("/", post(busy))).await;
    let redlock = Redlock::in_memory();

    let guard = redlock.lock("account:7").await.unwrap();
    let sending = tokio::spawn(send(patient(), under(guard.lease(), &url), ""));
    gate.entered().await;
    redlock.shutdown(Duration::ZERO).await;
    let error = sending.await.unwrap().unwrap_err();

    assert!(error.lock_error().is_some(), "{error:?}");

    let mut late = Request::post(&url).body(Full::<Bytes>::default()).unwrap();
    late.extensions_mut().insert(guard.lease().clone());
    let late = timeout(HANG, patient().oneshot(late)).await.unwrap();
    assert_eq!(late.unwrap_err().tries(), 0);
    assert_eq!(gate.finished(), 1);
}
