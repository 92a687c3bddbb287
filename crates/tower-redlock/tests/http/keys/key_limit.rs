//! Requests with very many keys: their cost, and their limit.

use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use http::request::Parts;
use http::{Request, StatusCode};
use redlock_core::{Key, Redlock};
use rustix::time::{ClockId, clock_gettime};
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection};

use crate::support::{problem, send};

/// The number of items in a cart.
#[derive(serde::Deserialize)]
struct Cart(usize);

fn items(count: usize) -> Vec<Key> {
    (0..count).map(|item| Key::hashed(format!("item:{item:06}"))).collect()
}

impl LockResource for Cart {
    fn lock_key(&self) -> Key {
        Key::hashed("item:000000")
    }

    fn further_keys(&self) -> Vec<Key> {
        items(self.0)
    }
}

async fn together(scope: LockScope, Path(count): Path<usize>) -> Result<(), Rejection> {
    // The second call finds keys that the request holds.
    for _ in 0..2 {
        assert_eq!(scope.lock_all(items(count)).await?.len(), count);
    }
    Ok(())
}

async fn one_by_one(scope: LockScope, Path(count): Path<usize>) -> Result<(), Rejection> {
    for item in items(count) {
        scope.lock(item).await?;
    }
    Ok(())
}

const ROUTES: [&str; 4] = ["layer", "argument", "together", "one-by-one"];

fn shop(redlock: &Redlock, set: impl Fn(RedlockLayer) -> RedlockLayer) -> Router {
    let scopes = set(RedlockLayer::scope_only(redlock.clone()));
    let in_path = |parts: &Parts| items(parts.uri.path()["/layer/".len()..].parse().unwrap());
    let layer = set(RedlockLayer::new(redlock.clone(), in_path));
    let leases = async |scope: LockScope| assert!(!scope.leases().is_empty());
    Router::new()
        .route("/argument/{count}", post(async |_: Locked<Path<Cart>>| ()))
        .route("/together/{count}", post(together))
        .route("/one-by-one/{count}", post(one_by_one))
        .layer(scopes)
        .route("/layer/{count}", post(leases).layer(layer))
}

async fn order(app: &Router, route: &str, count: usize) -> axum::response::Response {
    send(app.clone(), Request::post(format!("/{route}/{count}"))).await
}

#[tokio::test(start_paused = true)]
async fn a_request_with_more_than_1000_keys_is_400() {
    let redlock = Redlock::in_memory();
    let app = shop(&redlock, |layer| layer);

    for route in ROUTES {
        assert_eq!(order(&app, route, 1000).await.status(), StatusCode::OK, "{route}");
        let refused = order(&app, route, 1001).await;
        assert_eq!(refused.status(), StatusCode::BAD_REQUEST, "{route}");
        let problem = problem(refused).await;
        assert!(problem["type"].as_str().unwrap().ends_with("#bad-lock-key"), "{problem}");
        assert!(problem["detail"].as_str().unwrap().contains("more than 1000"), "{problem}");
    }

    // No key is tried, or the response would be a 423.
    let _held = redlock.lock("item:000000").await.unwrap();
    for route in &ROUTES[..3] {
        assert_eq!(order(&app, route, 20_000).await.status(), StatusCode::BAD_REQUEST, "{route}");
    }
}

/// The time for which this thread has run. Other programs on the machine do not add to it.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_cost_of_a_request_is_linear_in_its_keys() {
    let app = shop(&Redlock::in_memory(), |layer| layer.max_keys(usize::MAX));
    let cost = async |count| {
        let began = cpu_time();
        assert_eq!(order(&app, "together", count).await.status(), StatusCode::OK);
        cpu_time() - began
    };
    // The same number of keys in all, so that both measurements are equally long if the cost is
    // linear.
    let mut small = Duration::ZERO;

    for _ in 0..20 {
        small += cost(500).await;
    }
    let large = cost(10_000).await;

    assert!(large < 4 * small, "{small:?} for 20 small requests, {large:?} for a large one");
}

#[tokio::test(start_paused = true)]
async fn max_keys_counts_the_different_keys_of_the_layer_and_the_handler() {
    let handler = async |scope: LockScope| {
        scope.lock_all(["b", "a", "b", "b"]).await?;
        let refused = scope.lock_all(["a", "c", "d"]).await.unwrap_err();
        assert_eq!(refused.status(), 400);
        assert_eq!(refused.code(), "bad-lock-key");
        scope.lock("c").await.map(drop)
    };
    let layer = RedlockLayer::new(Redlock::in_memory(), |_: &Parts| "a").max_keys(3);
    let app = Router::new().route("/", post(handler)).layer(layer);

    assert_eq!(send(app, Request::post("/")).await.status(), StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn a_handler_is_stopped_if_any_of_its_many_locks_is_lost() {
    for lost in [0, 50, 99] {
        let redlock = Redlock::in_memory();
        let thief = redlock.clone();
        let handler = async move |scope: LockScope| {
            let mut leases = Vec::new();
            for item in items(100).into_iter().rev() {
                leases.extend(scope.lock(item).await.unwrap());
                tokio::task::yield_now().await;
            }
            thief.unlock(leases[lost].key(), leases[lost].token()).await.unwrap();
            std::future::pending::<()>().await;
        };
        let app = Router::new().route("/", post(handler)).layer(RedlockLayer::scope_only(redlock));

        let problem = problem(send(app, Request::post("/")).await).await;

        assert!(problem["type"].as_str().unwrap().ends_with("#lock-lost"), "{problem}");
    }
}
