//! What clients and operators are told if a lock is refused after the handler has done work.

use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::post;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use redlock_core::testing::Cluster;
use redlock_core::{LockError, Redlock};
use redlock_tests::{Log, own_process};
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::{LockScope, RedlockLayer, Rejection};
use tracing::Level;

use crate::support::{problem, text};
use crate::{Store, is_replayed, keyed, send};

const LOCKED_AFTER_WORK: &str = "another request holds the lock; part of the work may be done";

async fn first_lock(scope: LockScope) -> Result<(), Rejection> {
    scope.lock("busy").await.map(drop)
}

async fn second_lock(scope: LockScope) -> Result<(), Rejection> {
    scope.lock("a").await?;
    scope.lock("busy").await.map(drop)
}

async fn marked_lock(scope: LockScope) -> Result<(), Rejection> {
    first_lock(scope).await.map_err(Rejection::after_work)
}

async fn marked_second_lock(scope: LockScope) -> Result<(), Rejection> {
    second_lock(scope).await.map_err(Rejection::after_work)
}

async fn needs_an_hour(scope: LockScope) -> Result<(), Rejection> {
    let lease = scope.lock("a").await?.unwrap();
    lease.ensure(Duration::from_hours(1))?;
    Ok(())
}

fn locked<H: Handler<T, ()>, T: 'static>(redlock: &Redlock, handler: H) -> Router {
    Router::new().route("/", post(handler)).layer(RedlockLayer::scope_only(redlock.clone()))
}

fn recorded(redlock: &Redlock, app: Router) -> Router {
    app.layer(IdempotencyLayer::new(redlock.clone(), Store::default()).shared_between_callers())
}

async fn pay(app: &Router) -> Response {
    send(app, keyed("k"), "").await
}

#[tokio::test]
async fn a_lock_that_is_refused_after_work_invites_no_retry() {
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();

    for app in [
        locked(&redlock, second_lock),
        locked(&redlock, marked_lock),
        locked(&redlock, marked_second_lock),
    ] {
        for app in [app.clone(), recorded(&redlock, app)] {
            let response = pay(&app).await;

            assert_eq!(response.status(), 423);
            assert!(!response.headers().contains_key(RETRY_AFTER));
            let problem = problem(response).await;
            assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#locked");
            assert_eq!(problem["detail"], LOCKED_AFTER_WORK);
        }
    }
}

#[tokio::test]
async fn a_lock_that_is_refused_before_work_invites_a_retry() {
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();

    let response = pay(&locked(&redlock, first_lock)).await;

    assert!(response.headers().contains_key(RETRY_AFTER));
    let detail = &problem(response).await["detail"];
    assert_eq!(detail, "another request holds the lock; try again later");
}

#[tokio::test]
async fn own_responses_and_grpc_messages_say_that_work_may_be_done() {
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();
    let locks = RedlockLayer::scope_only(redlock.clone());
    let locks = locks.on_rejection(|rejection: &Rejection| rejection.detail().to_owned());
    let with_own_errors = Router::new().route("/", post(second_lock)).layer(locks);
    let call = keyed("k").header(CONTENT_TYPE, "application/grpc");

    let own = pay(&with_own_errors).await;
    let grpc = send(&locked(&redlock, second_lock), call, "").await;

    assert_eq!(text(own).await, LOCKED_AFTER_WORK);
    assert_eq!(grpc.headers()["grpc-message"], LOCKED_AFTER_WORK);
}

async fn refusal_of(redlock: &Redlock) -> LockError {
    redlock.try_lock("k").await.unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn each_refused_lock_keeps_its_reason_after_work_and_other_rejections_keep_their_text() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    cluster.server(0).pause();
    let unavailable = Rejection::from(refusal_of(&redlock).await);
    redlock.shutdown(Duration::ZERO).await;
    let closing = Rejection::from(refusal_of(&redlock).await);
    let stale = Rejection::stale_token();

    for (rejection, expected) in [
        (unavailable, "the lock service is unavailable; part of the work may be done"),
        (closing, "the service is closing; part of the work may be done"),
        (stale, "a newer lock on this resource replaced the lock of this request"),
    ] {
        assert_eq!(rejection.after_work().detail(), expected);
    }
}

#[tokio::test]
async fn a_lease_that_is_too_short_blames_no_server() {
    let response = pay(&locked(&Redlock::in_memory(), needs_an_hour)).await;

    assert_eq!(response.status(), 500);
    let problem = problem(response).await;
    assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#lock-unavailable");
    let expected = "too little of the lock's time was left; part of the work may be done";
    assert_eq!(problem["detail"], expected);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_granted_too_late_blames_the_servers() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    redlock.lock("k").await.unwrap().release().await;
    cluster.server(0).delay(Duration::from_millis(5));
    let mut request = pin!(redlock.try_lock("k").into_future());
    assert!(timeout(Duration::ZERO, &mut request).await.is_err());

    sleep(Duration::from_secs(11)).await;
    let rejection = Rejection::from(request.await.unwrap_err());

    assert_eq!(rejection.detail(), "the lock servers responded too slowly; try again later");
}

#[tokio::test]
async fn a_rejection_after_work_stays_unfinished_only_if_it_is_a_server_error() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();

    for (app, status, warnings) in
        [(locked(&redlock, second_lock), 423, 0), (locked(&redlock, needs_an_hour), 500, 1)]
    {
        let app = recorded(&redlock, app);

        let first = pay(&app).await;
        let retry = pay(&app).await;

        assert_eq!(first.status(), status);
        assert_eq!(is_replayed(&retry), status == 423);
        assert_eq!(log.lines("a handler has failed").len(), warnings);
    }
}
