//! Responses to requests whose key has data of another program on the lock servers.

use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::response::Response;
use axum::routing::post;
use futures_util::future::join_all;
use http::{Request, StatusCode};
use redlock_core::config::Safety;
use redlock_core::{Config, Key, Redlock};
use redlock_tests::{Fleet, HANG, all_answer, eventually, provision};
use serde::Deserialize;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection, key};

use crate::support::{Gate, SERVER_DEADLINE, problem, send};

const MODES: [Safety; 2] = [Safety::Plain, Safety::Guarded];

#[derive(Deserialize)]
struct AccountId(String);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

async fn redlock(fleet: &Fleet, safety: Safety) -> Redlock {
    let config = Config::servers(fleet.urls()).key_prefix("").safety(safety);
    let redlock = Redlock::new(config.server_deadline(SERVER_DEADLINE).build().unwrap());
    provision(&redlock).await;
    all_answer(&redlock).await;
    redlock
}

/// An application with one route for each way to acquire a lock.
fn app(redlock: &Redlock, gate: &Gate, wait: Duration) -> Router {
    let pass = gate.handler();
    let layer = RedlockLayer::new(redlock.clone(), key::path()).wait(wait);
    let records =
        IdempotencyLayer::new(redlock.clone(), MemoryRecords::new()).shared_between_callers();
    let records = records.lock(|lock| Ok(lock.wait(wait))).unwrap();
    let scopes = RedlockLayer::scope_only(redlock.clone()).wait(wait);
    let in_locked = pass.clone();
    let in_scope = pass.clone();
    let locked = async move |_: Locked<Path<AccountId>>| in_locked().await;
    let scope = async move |scope: LockScope| {
        scope.lock("scope").await?;
        in_scope().await;
        Ok::<_, Rejection>(())
    };
    Router::new()
        .route("/layer", post(pass.clone()).layer(layer))
        .route("/records", post(pass).layer(records))
        .route("/locked/{id}", post(locked).layer(scopes.clone()))
        .route("/scope", post(scope).layer(scopes))
}

const PATHS: [&str; 4] = ["/layer", "/records", "/locked/7", "/scope"];

async fn request(app: &Router, path: &str) -> Response {
    send(app.clone(), Request::post(path).header("idempotency-key", "k")).await
}

/// Returns the key that a request to `path` locks.
async fn key_of(fleet: &Fleet, redlock: &Redlock, path: &'static str) -> String {
    // The key of an earlier request may still be on a slow server.
    all_released(fleet).await;
    let gate = Gate::default();
    let app = app(redlock, &gate, Duration::ZERO);
    let running = tokio::spawn(async move { request(&app, path).await });
    gate.entered().await;
    let mut keys = fleet.keys().await.into_values().flatten();
    let key = keys.find(|key| !key.contains(Key::RESERVED)).expect("the key of the lock");
    gate.open();
    assert_eq!(running.await.unwrap().status(), StatusCode::OK);
    all_released(fleet).await;
    key
}

async fn all_released(fleet: &Fleet) {
    eventually(HANG, "all locks are released", async || {
        fleet.keys().await.into_values().flatten().all(|key| key.contains(Key::RESERVED))
    })
    .await;
}

async fn run(fleet: &Fleet, command: &[&str]) {
    for server in fleet {
        server.run(command).await;
    }
}

fn retry_after(response: &Response) -> Option<u64> {
    let seconds = response.headers().get("retry-after")?;
    Some(seconds.to_str().unwrap().parse().unwrap())
}

/// Sends five concurrent requests, checks the responses, and returns their `Retry-After`.
async fn five_rejected(
    app: &Router,
    path: &str,
    status: StatusCode,
    kind: &str,
) -> Vec<Option<u64>> {
    let mut pauses = Vec::new();
    for response in join_all((0..5).map(|_| request(app, path))).await {
        assert_eq!(response.status(), status, "{path}");
        let header = retry_after(&response);
        let body = problem(response).await;
        assert_eq!(body["type"], format!("https://docs.rs/tower-redlock/#{kind}"), "{path}");
        let millis = body.get("retry_after_ms").map(|millis| millis.as_u64().unwrap());
        assert_eq!(header, millis.map(|millis| millis.div_ceil(1000)), "{path}: {body}");
        let detail = body["detail"].as_str().unwrap();
        assert!(!detail.contains("reached") && !detail.contains("7"), "{path}: {detail}");
        pauses.push(header);
    }
    pauses
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_is_the_ttl_of_a_foreign_value_and_missing_if_it_has_none() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(&fleet, safety).await;
        let gate = Gate::default();

        gate.open();
        for wait in [0, 300].map(Duration::from_millis) {
            let app = app(&redlock, &gate, wait);
            for path in PATHS {
                let key = key_of(&fleet, &redlock, path).await;
                run(&fleet, &["SET", &key, "of another program"]).await;
                let pauses = five_rejected(&app, path, StatusCode::LOCKED, "locked").await;
                assert_eq!(pauses, [None; 5], "{safety:?}, {path}");

                run(&fleet, &["PEXPIRE", &key, "100000"]).await;
                for pause in five_rejected(&app, path, StatusCode::LOCKED, "locked").await {
                    assert!((60..=100).contains(&pause.unwrap()), "{safety:?}, {path}: {pause:?}");
                }
                run(&fleet, &["DEL", &key]).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_has_a_list_is_500_lock_key_occupied_and_is_not_stored() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(&fleet, safety).await;
        let gate = Gate::default();

        gate.open();
        for wait in [0, 300].map(Duration::from_millis) {
            let app = app(&redlock, &gate, wait);
            for path in PATHS {
                let key = key_of(&fleet, &redlock, path).await;
                run(&fleet, &["RPUSH", &key, "of another program"]).await;
                let refused = StatusCode::INTERNAL_SERVER_ERROR;
                let pauses = five_rejected(&app, path, refused, "lock-key-occupied").await;
                assert_eq!(pauses, [None; 5], "{safety:?}, {path}");

                run(&fleet, &["DEL", &key]).await;
                // No response was stored.
                assert_eq!(
                    request(&app, path).await.status(),
                    StatusCode::OK,
                    "{safety:?}, {path}"
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_to_servers_in_quarantine_are_all_503_lock_quarantined() {
    let fleet = Fleet::start(3).await;
    let config = Config::servers(fleet.urls()).key_prefix("").server_deadline(SERVER_DEADLINE);
    let redlock = Redlock::new(config.build().unwrap());
    all_answer(&redlock).await;
    let app = app(&redlock, &Gate::default(), Duration::from_secs(1));

    for path in PATHS {
        let unavailable = StatusCode::SERVICE_UNAVAILABLE;
        let pauses = five_rejected(&app, path, unavailable, "lock-quarantined").await;
        assert!(pauses.iter().all(|pause| pause.unwrap() >= 1), "{path}: {pauses:?}");
    }
}
