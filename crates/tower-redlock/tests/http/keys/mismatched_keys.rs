//! The warning about a name that has both ordinary locks and readers.

use axum::routing::post;
use axum::{Router, extract::Path};
use http::{Request, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use redlock_core::{Key, Redlock};
use redlock_tests::{Log, assert_printed, own_process};
use tonic::Status;
use tower_redlock::extract::{Permits, Read, Write};
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection, key};
use tracing::Level;

use crate::support::send;

#[derive(serde::Deserialize)]
struct AccountId(String);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

async fn unhashed(scope: LockScope, Path(id): Path<String>) -> Result<(), Rejection> {
    scope.lock(format!("account:{id}")).await.map(drop)
}

async fn transfer(scope: LockScope, Path(from): Path<String>) -> Result<(), Rejection> {
    let to = "savings".to_owned();
    // The recipe begins.
    scope.lock_all([from, to].map(|id| Key::hashed(format!("account:{id}")))).await?;
    // The recipe ends.
    Ok(())
}

async fn withdraw(scope: LockScope, request: tonic::Request<String>) -> Result<(), Status> {
    let status = |rejection: Rejection| Status::aborted(rejection.detail());
    scope.lock(Key::hashed(format!("account:{}", request.get_ref()))).await.map_err(status)?;
    Ok(())
}

/// A service with one route for each way to lock an account.
fn service(redlock: &Redlock) -> Router {
    let account = key::path_params(|id: String| format!("account:{id}"));
    let grpc = async |scope, Path(id)| withdraw(scope, tonic::Request::new(id)).await.unwrap();
    let handle = redlock.clone();
    let job = async move |Path(id): Path<String>| {
        handle.lock(format!("account:{id}")).await.unwrap().release().await;
    };
    Router::new()
        .route("/unhashed/{id}", post(unhashed))
        .route("/job/{id}", post(job))
        .route("/transfer/{id}", post(transfer))
        .route("/grpc/{id}", post(grpc))
        .route("/locked/{id}", post(async |_: Locked<Path<AccountId>>| ()))
        .route("/read/{id}", post(async |_: Locked<Path<AccountId>, Read>| ()))
        .route("/write/{id}", post(async |_: Locked<Path<AccountId>, Write>| ()))
        .route("/permit/{id}", post(async |_: Locked<Path<AccountId>, Permits<2>>| ()))
        .layer(RedlockLayer::scope_only(redlock.clone()))
        .route("/layer/{id}", post(async || ()).layer(RedlockLayer::new(redlock.clone(), account)))
}

async fn status(app: &Router, way: &str, id: &str) -> StatusCode {
    let path = format!("/{way}/{}", utf8_percent_encode(id, NON_ALPHANUMERIC));
    send(app.clone(), Request::post(path)).await.status()
}

fn warnings(log: &Log) -> usize {
    assert!(!log.text().contains("account:") && !log.text().contains("sha256"), "{}", log.text());
    log.lines("`Locked<_, Write>`").len()
}

/// Locks an account in these ways, one after the other, on a new handle.
async fn warnings_of(ways: &[&str], id: &str) -> usize {
    let log = Log::listen(Level::WARN);
    let app = service(&Redlock::in_memory());
    for way in ways {
        assert_eq!(status(&app, way, id).await, 200, "{way}");
    }
    warnings(&log)
}

#[test]
fn the_manual_has_the_hashed_keys_that_are_tested() {
    let page = include_str!("../../../src/lock/scope/mod.rs");
    assert_printed(page, include_str!("mismatched_keys.rs"));
}

#[tokio::test(start_paused = true)]
async fn an_ordinary_lock_beside_a_reader_is_logged_once_in_either_order() {
    own_process!();
    for (way, id) in [("locked", "Atrium"), ("layer", "Blue Room"), ("job", "Zürich")] {
        for ways in [&[way, "read"][..], &["read", "write", way, "permit", "read", way]] {
            assert_eq!(warnings_of(ways, id).await, 1, "{ways:?} {id}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn locks_that_exclude_each_other_and_permits_log_nothing() {
    own_process!();
    for ways in [
        &["layer", "job", "locked", "transfer", "grpc", "unhashed", "permit", "write", "layer"][..],
        &["read", "write", "permit", "read"],
    ] {
        assert_eq!(warnings_of(ways, "Blue Room").await, 0, "{ways:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn different_names_and_different_handles_may_lock_in_different_ways() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let redlock = Redlock::in_memory();
    let other = Redlock::in_memory();

    // More names than a handle remembers.
    for id in 0..2_000 {
        for request in [
            redlock.lock(format!("a {id}")),
            other.lock(Key::hashed(format!("a {id}"))).read(),
            redlock.lock(Key::hashed(format!("b {id}"))),
            redlock.lock(format!("c:{id}")).read(),
        ] {
            request.await.unwrap().release().await;
        }
    }

    assert_eq!(warnings(&log), 0);
}
