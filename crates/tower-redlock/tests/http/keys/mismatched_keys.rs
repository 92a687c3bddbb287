//! One name that is locked in two ways, and the warnings about that.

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

/// The fixes that the two warnings name.
const FIXES: [&str; 2] = ["`Key::hashed(…)`", "`Locked<_, Write>`"];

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

/// Counts the warnings with each of the [`FIXES`].
fn warnings(log: &Log) -> [usize; 2] {
    assert!(!log.text().contains("account:") && !log.text().contains("sha256"), "{}", log.text());
    FIXES.map(|fix| log.lines(fix).len())
}

/// Locks an account in these ways, one after the other, on a new handle.
async fn warnings_of(ways: &[&str], id: &str) -> [usize; 2] {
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
async fn routes_that_lock_a_name_in_two_ways_log_each_cause_once_in_either_order() {
    own_process!();
    for (a, b, id, expected) in [
        ("layer", "job", "Blue Room", [1, 0]),
        ("locked", "job", "Zürich", [1, 0]),
        ("locked", "write", "Atrium", [0, 1]),
        ("locked", "read", "Atrium", [0, 1]),
        ("layer", "write", "Blue Room", [0, 1]),
        ("unhashed", "write", "Blue Room", [0, 1]),
        ("job", "write", "Blue Room", [1, 1]),
    ] {
        for ways in [&[a, b][..], &[b, a], &[a, b, a, b], &[a, "permit", b]] {
            assert_eq!(warnings_of(ways, id).await, expected, "{ways:?} {id}");
        }
    }
    assert_eq!(warnings_of(&["job", "locked", "read"], "Zürich").await, [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn routes_that_lock_a_name_in_one_way_log_nothing() {
    own_process!();
    for ways in [
        &["layer", "locked", "transfer", "grpc", "permit", "layer"][..],
        &["read", "write", "permit", "read"],
        &["unhashed", "permit", "unhashed"],
        &["layer", "unhashed", "locked", "unhashed", "transfer"],
        &["job", "unhashed", "job"],
    ] {
        assert_eq!(warnings_of(ways, "Blue Room").await, [0; 2], "{ways:?}");
    }
    assert_eq!(warnings_of(&["layer", "unhashed"], "Atrium").await, [0; 2]);
}

#[tokio::test(start_paused = true)]
async fn each_name_that_hashing_changes_is_logged_for_each_kind_of_lock() {
    own_process!();
    let digest = Key::hashed("an image");
    for name in [&b"a\tb"[..], b"\xff\0", &[b'x'; 129], b"sha256:1", digest.as_bytes()] {
        let log = Log::listen(Level::WARN);
        let handles = [(); 4].map(|()| Redlock::in_memory());
        for key in [Key::new(name).unwrap(), Key::hashed(name)] {
            let [ordinary, reader, writer, permit] =
                handles.each_ref().map(|redlock| redlock.lock(&key).name("rooms"));
            drop(tokio::try_join!(ordinary, reader.read(), writer.write(), permit.permits(2)));
        }
        assert_eq!(warnings(&log), [4, 0], "{name:?}");
        assert_eq!(log.lines("name=\"rooms\"").len(), 4);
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

    assert_eq!(warnings(&log), [0; 2]);
}
