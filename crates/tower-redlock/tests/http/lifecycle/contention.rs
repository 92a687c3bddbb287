//! Requests that run at the same time, with the same keys or with different ones.

use std::time::Duration;

use axum::Router;
use axum::routing::post;
use http::request::Parts;
use http::{Request, StatusCode};
use redlock_core::{Config, Redlock};
use redlock_tests::HANG;
use tower_redlock::{LockScope, RedlockLayer, Rejection, idempotency, key};

use crate::support::{Gate, problem, send};
use crate::{is_held, keyed, with_key};

#[tokio::test]
async fn a_request_with_the_key_of_a_running_request_is_423() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let app = Router::new().route("/", post(gate.handler())).layer(keyed(&redlock));

    let first = tokio::spawn(send(app.clone(), with_key("/", "k")));
    gate.entered().await;
    let refused = send(app.clone(), with_key("/", "k")).await;
    assert_eq!(refused.status(), StatusCode::LOCKED);
    assert_eq!(refused.headers()["retry-after"], "1");
    let body = problem(refused).await;
    assert_eq!(body["type"], "https://docs.rs/tower-redlock/#locked");
    assert_eq!(body["retry_after_ms"], 1_000);
    assert!((1_000..=10_000).contains(&body["lease_remaining_ms"].as_u64().unwrap()), "{body}");

    gate.open();
    assert_eq!(first.await.unwrap().status(), StatusCode::OK);
    assert!(
        !is_held(&redlock, "header:idempotency-key:k").await,
        "the lock is released before the response"
    );
    assert_eq!(send(app, with_key("/", "k")).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn requests_with_different_keys_run_concurrently() {
    let gate = Gate::default();
    let config = Config::memory().build().unwrap();
    let layer = RedlockLayer::new(config, key::header(idempotency::HEADER));
    let app = Router::new().route("/", post(gate.handler())).layer(layer);

    let requests = ["a", "b", "c"].map(|key| tokio::spawn(send(app.clone(), with_key("/", key))));
    for _ in &requests {
        gate.entered().await;
    }
    gate.open();

    for request in requests {
        assert_eq!(request.await.unwrap().status(), StatusCode::OK);
    }
}

#[tokio::test]
async fn a_request_with_a_wait_runs_after_the_lock_is_released() {
    let gate = Gate::default();
    let layer = keyed(&Redlock::in_memory()).wait(Duration::from_secs(30));
    let app = Router::new().route("/", post(gate.handler())).layer(layer);

    let first = tokio::spawn(send(app.clone(), with_key("/", "k")));
    gate.entered().await;
    let second = tokio::spawn(send(app, with_key("/", "k")));
    gate.open();

    assert_eq!(first.await.unwrap().status(), StatusCode::OK);
    assert_eq!(second.await.unwrap().status(), StatusCode::OK);
}

#[tokio::test]
async fn a_request_shares_its_own_locks_and_locks_out_of_order_without_deadlock() {
    let redlock = Redlock::in_memory();
    let layer = RedlockLayer::new(redlock.clone(), |parts: &Parts| {
        parts.uri.path().trim_start_matches('/').to_owned()
    });
    let app = Router::new()
        .route(
            "/own",
            post(|scope: LockScope| async move {
                let (first, again) = tokio::join!(scope.lock("own"), scope.lock("own"));
                let first = first?.unwrap();
                let again = again?.unwrap();
                assert_eq!(first.token(), again.token());
                Ok::<_, Rejection>(())
            }),
        )
        .route("/ab", post(|scope: LockScope| both(scope, ["a", "b"])))
        .route("/ba", post(|scope: LockScope| both(scope, ["b", "a"])))
        .layer(layer.wait(2 * HANG));

    assert_eq!(send(app.clone(), Request::post("/own")).await.status(), StatusCode::OK);

    let requests = ["/ab", "/ba"].map(|path| tokio::spawn(send(app.clone(), Request::post(path))));
    let waiting = async {
        let [ab, ba] = requests;
        [ab.await.unwrap().status(), ba.await.unwrap().status()]
    };
    let [ab, ba] = tokio::time::timeout(HANG, waiting).await.unwrap();
    assert_eq!(ab, StatusCode::OK, "keys in ascending order wait");
    assert!(
        [StatusCode::OK, StatusCode::LOCKED].contains(&ba),
        "keys in descending order do not wait: {ba}"
    );
}

async fn both(scope: LockScope, keys: [&'static str; 2]) -> Result<(), Rejection> {
    scope.lock(keys[0]).await?;
    tokio::task::yield_now().await;
    scope.lock(keys[1]).await?;
    Ok(())
}
