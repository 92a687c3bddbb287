//! At most as many requests run as their key has permits, in two instances of a service with real
//! Redis servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use futures_util::future::join_all;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use redlock_core::{ErrorKind, Key, Redlock};
use redlock_tests::{Fleet, HANG, eventually};
use serde::Deserialize;
use tokio::task::JoinHandle;
use tower_redlock::extract::Permits;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::layer::{RejectionKind, RetryAfter};
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockResource, Locked, RedlockLayer};

use crate::support::{Client, Gate, redlock_on, send, serve};

#[derive(Deserialize)]
struct Provider(String);

impl LockResource for Provider {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("provider:{}", self.0))
    }
}

/// The key of the provider at the end of the path.
fn provider(parts: &Parts) -> String {
    format!("provider:{}", parts.uri.path().rsplit('/').next().unwrap_or_default())
}

/// An application with two routes for the same permits: one locks by its layer, the other by an
/// argument.
fn charges<H, F>(redlock: &Redlock, wait: Duration, handler: H) -> Router
where
    H: Fn() -> F + Clone + Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let layer = RedlockLayer::new(redlock.clone(), provider).wait(wait).permits(3).unwrap();
    let scopes = RedlockLayer::scope_only(redlock.clone()).wait(wait);
    let by_layer = handler.clone();
    let by_argument = move |_: Locked<Path<Provider>, Permits<3>>| handler();
    Router::new()
        .route("/layer/{provider}", post(by_layer).layer(layer))
        .route("/argument/{provider}", post(by_argument).layer(scopes))
}

/// Sends a request on its own connection.
fn request(address: SocketAddr, path: &'static str) -> JoinHandle<Response<bytes::Bytes>> {
    tokio::spawn(async move { Client::connect(address).await.send(Request::post(path), "").await })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_without_a_permit_gets_a_429() {
    let fleet = Fleet::start(3).await;
    let gate = Gate::default();
    let mut instances = Vec::new();
    for _ in 0..2 {
        let app = charges(&redlock_on(&fleet), Duration::ZERO, gate.handler());
        instances.push(serve(app).await);
    }
    let [ours, theirs] = instances[..] else { panic!("two instances") };

    let mut running = Vec::new();
    for (instance, path) in [(ours, "/layer/a"), (theirs, "/argument/a"), (theirs, "/layer/a")] {
        running.push(request(instance, path));
        gate.entered().await;
    }

    for (instance, path) in [(ours, "/layer/a"), (ours, "/argument/a"), (theirs, "/layer/a")] {
        let refused = request(instance, path).await.unwrap();
        assert_eq!(refused.status(), StatusCode::TOO_MANY_REQUESTS, "{path}");
        assert_eq!(refused.headers()["retry-after"], "1", "{path}");
        let problem: serde_json::Value = serde_json::from_slice(refused.body()).unwrap();
        assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#too-many-requests");
        assert!(problem["lease_remaining_ms"].as_u64().unwrap() > 1_000, "{problem}");
    }

    running.push(request(ours, "/layer/b"));
    gate.entered().await;
    gate.open();
    for response in running {
        assert_eq!(response.await.unwrap().status(), StatusCode::OK);
    }
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_instances_never_run_more_handlers_than_permits() {
    let fleet = Fleet::start(3).await;
    let running = Arc::new(AtomicUsize::new(0));
    let most = Arc::new(AtomicUsize::new(0));
    let handler = {
        let running = running.clone();
        let most = most.clone();
        move || {
            let running = running.clone();
            let most = most.clone();
            async move {
                most.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(5)).await;
                running.fetch_sub(1, Ordering::SeqCst);
            }
        }
    };
    let mut instances = Vec::new();
    for _ in 0..2 {
        let app = charges(&redlock_on(&fleet), HANG, handler.clone());
        instances.push(serve(app).await);
    }
    let requests = (0..60)
        .map(|number| request(instances[number % 2], ["/layer/a", "/argument/a"][number / 2 % 2]));

    for response in join_all(requests).await {
        let response = response.unwrap();
        assert_eq!(response.status(), StatusCode::OK, "{:?}", response.body());
    }
    let most = most.load(Ordering::SeqCst);

    assert!(most <= 3, "{most}");
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_request_gets_the_first_free_permit() {
    let fleet = Fleet::start(3).await;
    let ours = redlock_on(&fleet);
    let theirs = redlock_on(&fleet);
    let handler = async |permit: Locked<Path<Provider>, Permits<2>>| {
        assert_eq!(permit.fencing_token(), None, "the tokens of two permits have no order");
        permit.lease().unwrap().slot().unwrap().to_string()
    };
    let layer = RedlockLayer::scope_only(ours.clone()).wait(HANG);
    let address = serve(Router::new().route("/{provider}", post(handler)).layer(layer)).await;

    for first in [0, 1] {
        let mut held = Vec::new();

        for _ in 0..2 {
            held.push(theirs.lock("provider:a").permits(2).await.unwrap());
        }
        let waiting = request(address, "/a");
        eventually(HANG, "the request to wait", async || !ours.waiting().is_empty()).await;
        let free = held.remove(first);
        let slot = free.slot().unwrap().to_string();
        free.release().await;

        assert_eq!(waiting.await.unwrap().body(), &slot);
    }
}

#[tokio::test]
async fn the_responses_to_requests_without_a_permit_can_be_changed() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("provider:a").permits(1).await.unwrap();
    let layer = RedlockLayer::new(redlock, provider)
        .permits(1)
        .unwrap()
        .retry_after(RetryAfter::Fixed(Duration::from_secs(7)))
        .on_rejection(|rejection| {
            assert_eq!(rejection.kind(), RejectionKind::TooManyRequests);
            (StatusCode::SERVICE_UNAVAILABLE, format!("{:?}", rejection.retry_after()))
        });
    let app = Router::new().route("/{provider}", post(async || ())).layer(layer);

    let response = request(serve(app).await, "/a").await.unwrap();

    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(response.body(), "Some(7s)");
}

#[tokio::test]
async fn a_request_with_an_idempotency_key_runs_alone_whatever_the_permits() {
    let gate = Gate::default();
    let once =
        IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new()).shared_between_callers();
    let once = once.lock(|lock| lock.permits(5)).unwrap();
    let app = Router::new().route("/", post(gate.handler())).layer(once);
    let pay = || Request::post("/").header("idempotency-key", "1");

    let first = tokio::spawn(send(app.clone(), pay()));
    gate.entered().await;
    assert_eq!(send(app, pay()).await.status(), StatusCode::LOCKED);

    gate.open();
    assert_eq!(first.await.unwrap().status(), StatusCode::OK);
}

/// The advice of `docs/locks/sharing.md#one-limit-for-all-tenants`.
#[tokio::test]
async fn tenants_share_permits_only_if_the_permit_layer_has_no_tenant() {
    let tenant = |parts: &Parts| parts.headers["tenant"].to_str().unwrap().to_owned();
    for (is_outside, ends_inheritance, second) in [
        (true, false, StatusCode::OK),
        (true, true, StatusCode::TOO_MANY_REQUESTS),
        (false, false, StatusCode::TOO_MANY_REQUESTS),
    ] {
        let redlock = Redlock::in_memory();
        let gate = Gate::default();
        let once = IdempotencyLayer::new(redlock.clone(), MemoryRecords::new()).caller(tenant);
        let mut outside = RedlockLayer::scope_only(redlock.clone());
        if is_outside {
            outside = outside.tenant(tenant);
        }
        let mut permits = RedlockLayer::new(redlock.clone(), |_: &Parts| "provider");
        if ends_inheritance {
            permits = permits.tenant(|_: &Parts| None::<String>);
        }
        let app = Router::new()
            .route("/slow", post(gate.handler()))
            .route("/fast", post(async || ()))
            .layer(RedlockLayer::scope_only(redlock).tenant(tenant))
            .layer(permits.permits(1).unwrap())
            .layer(once)
            .layer(outside);
        let pay = |path, tenant| {
            Request::post(path).header("idempotency-key", "1").header("tenant", tenant)
        };

        let first = tokio::spawn(send(app.clone(), pay("/slow", "acme")));
        gate.entered().await;
        let status = send(app, pay("/fast", "globex")).await.status();
        assert_eq!(status, second, "{is_outside}, {ends_inheritance}");

        gate.open();
        assert_eq!(first.await.unwrap().status(), StatusCode::OK);
    }
}

#[test]
fn a_layer_is_not_built_with_a_number_of_permits_that_no_key_can_have() {
    let layer = || RedlockLayer::new(Redlock::in_memory(), provider);
    for permits in [0, 1_001] {
        let error = layer().permits(permits).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("permits = "), "{error}");
    }
    assert!(layer().permits(1_000).is_ok());
}
