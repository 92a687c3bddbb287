//! A request body that is silent under a lock.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::{MethodRouter, post};
use futures_util::{StreamExt, stream};
use http::{Request, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use redlock_core::Redlock;
use redlock_tests::HANG;
use tokio::time::{Instant, sleep, timeout};
use tower::{Layer, ServiceExt};
use tower_redlock::{LockScope, RedlockLayer, key};

use crate::is_held;

const TEXT: &str = "text/plain";
const GRPC: &str = "application/grpc";

async fn read(_: Bytes) {}

/// Sends one byte after each of these pauses. Returns the status, and the seconds until then.
async fn upload(route: MethodRouter, content_type: &str, pauses: &[u64]) -> (StatusCode, u64) {
    let bytes = stream::iter(pauses.to_vec()).then(async |pause| {
        sleep(Duration::from_secs(pause)).await;
        Ok::<_, Infallible>("a")
    });
    let request = Request::post("/").header("content-type", content_type);
    let request = request.body(Body::from_stream(bytes)).unwrap();

    let began = Instant::now();
    let response = timeout(HANG, Router::new().route("/", route).oneshot(request)).await;
    (response.expect("a response in time").unwrap().status(), began.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn a_body_that_is_silent_for_a_minute_fails_and_frees_its_key() {
    let redlock = Redlock::in_memory();
    let route = post(read).layer(RedlockLayer::new(redlock.clone(), key::path()));

    for (content_type, pauses, seconds) in
        [(TEXT, &[100][..], 60), (TEXT, &[10, 100], 70), (GRPC, &[100], 60)]
    {
        let answer = upload(route.clone(), content_type, pauses).await;

        assert_eq!(answer, (StatusCode::BAD_REQUEST, seconds), "{content_type}");
        assert!(!is_held(&redlock, "path:/").await);
    }
}

#[tokio::test(start_paused = true)]
async fn the_limit_covers_a_body_of_any_type() {
    let layer = RedlockLayer::new(Redlock::in_memory(), key::path());
    let service = layer.layer(Router::new().route("/", post(read)));
    let silent = StreamBody::new(stream::pending::<Result<Frame<Bytes>, Infallible>>());

    let response = service.oneshot(Request::post("/").body(silent).unwrap());
    let response = timeout(HANG, response).await.expect("a response in time").unwrap();

    assert_eq!(response.status(), StatusCode::BAD_REQUEST);
}

#[tokio::test(start_paused = true)]
async fn the_minute_begins_with_the_lock_of_the_handler() {
    let handler = async |scope: LockScope, body: Body| {
        sleep(Duration::from_secs(30)).await;
        scope.lock("order").await.unwrap();
        axum::body::to_bytes(body, 100).await.map_err(|_| StatusCode::REQUEST_TIMEOUT)
    };
    let route = post(handler).layer(RedlockLayer::scope_only(Redlock::in_memory()));

    assert_eq!(upload(route, TEXT, &[100]).await, (StatusCode::REQUEST_TIMEOUT, 90));
}

#[tokio::test(start_paused = true)]
async fn a_slow_body_a_body_without_a_lock_and_a_grpc_stream_that_has_begun_arrive() {
    let locked = post(read).layer(RedlockLayer::new(Redlock::in_memory(), key::path()));
    let unlocked = post(read).layer(RedlockLayer::scope_only(Redlock::in_memory()));

    assert_eq!(upload(locked.clone(), TEXT, &[59, 59, 59]).await, (StatusCode::OK, 177));
    assert_eq!(upload(unlocked, TEXT, &[100]).await, (StatusCode::OK, 100));
    assert_eq!(upload(locked, GRPC, &[0, 100]).await, (StatusCode::OK, 100));
}
