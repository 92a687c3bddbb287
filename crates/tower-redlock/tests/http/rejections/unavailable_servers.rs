//! The policies for requests while real Redis servers are stopped.

use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use http::{Request, Response, StatusCode};
use redlock_core::config::Safety;
use redlock_core::{Config, Key, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, all_answer, eventually};
use serde::Deserialize;
use tokio::task::JoinHandle;
use tower_redlock::layer::OnUnavailable;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection, idempotency, key};

use crate::support::{Client, Gate, serve};

const POLICIES: [OnUnavailable; 3] =
    [OnUnavailable::Refuse, OnUnavailable::RunUnlocked, OnUnavailable::ThisProcessOnly];

#[derive(Deserialize)]
struct AccountId(String);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

/// The deadline of a server is long, because a busy machine must not look like a server that is
/// stopped.
fn redlock(fleet: &Fleet, ttl: Duration) -> Redlock {
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .safety(Safety::Plain)
        .ttl(ttl)
        .server_deadline((ttl / 4).min(Duration::from_secs(10)));
    Redlock::new(config.build().unwrap())
}

/// Waits until the servers have voted, and stops two of three.
async fn stop_majority(fleet: &Fleet, redlock: &Redlock) {
    all_answer(redlock).await;
    fleet.kill(0);
    fleet.kill(1);
}

fn fallback(response: &Response<bytes::Bytes>) -> Option<&str> {
    Some(response.headers().get(OnUnavailable::HEADER)?.to_str().unwrap())
}

/// Sends a request on its own connection.
fn request(address: std::net::SocketAddr, path: &str) -> JoinHandle<Response<bytes::Bytes>> {
    let request = Request::post(path);
    tokio::spawn(async move { Client::connect(address).await.send(request, "").await })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn while_servers_are_stopped_the_policy_decides_which_requests_run() {
    for (policy, header) in POLICIES.into_iter().zip([None, Some("unlocked"), Some("process")]) {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(&fleet, LONG_TTL);
        let gate = Gate::default();
        let layer = RedlockLayer::new(redlock.clone(), key::path()).on_unavailable(policy);
        let app = Router::new().route("/{id}", post(gate.handler())).layer(layer);
        let address = serve(app).await;
        stop_majority(&fleet, &redlock).await;

        let first = request(address, "/7");
        if policy == OnUnavailable::Refuse {
            let refused = first.await.unwrap();
            assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
            assert_eq!(fallback(&refused), None);
            continue;
        }

        gate.entered().await;
        let other = request(address, "/8");
        gate.entered().await;
        let second = request(address, "/7");
        let mut running = vec![first, other];
        if policy == OnUnavailable::RunUnlocked {
            gate.entered().await;
            running.push(second);
        } else {
            assert_eq!(second.await.unwrap().status(), StatusCode::LOCKED);
        }

        // The servers are back while handlers without a lock on them still run.
        fleet.restart(0).await;
        fleet.restart(1).await;
        all_answer(&redlock).await;
        let after = request(address, "/7");
        if policy == OnUnavailable::ThisProcessOnly {
            assert_eq!(after.await.unwrap().status(), StatusCode::LOCKED);
            gate.open();
        } else {
            gate.entered().await;
            gate.open();
            assert_eq!(fallback(&after.await.unwrap()), None, "locked on the servers");
        }

        for response in running {
            let response = response.await.unwrap();
            assert_eq!(response.status(), StatusCode::OK);
            assert_eq!(fallback(&response), header);
        }

        eventually(HANG, "requests are locked on the servers again", async || {
            let response = request(address, "/7").await.unwrap();
            response.status() == StatusCode::OK && fallback(&response).is_none()
        })
        .await;
        fleet.eventually_empty(HANG).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_instance_counts_permits_and_readers_itself_while_servers_are_stopped() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet, LONG_TTL);
    let gate = Gate::default();
    let layer = |key: &'static str| {
        RedlockLayer::new(redlock.clone(), move |_: &http::request::Parts| key)
            .on_unavailable(OnUnavailable::ThisProcessOnly)
    };
    let app = Router::new()
        .route("/charge", post(gate.handler()).layer(layer("provider").permits(2).unwrap()))
        .route("/read", post(gate.handler()).layer(layer("catalog").read()))
        .route("/write", post(gate.handler()).layer(layer("catalog").write()));
    let address = serve(app).await;

    all_answer(&redlock).await;

    // The first requests are locked on the servers, and the second ones are not.
    let mut running = vec![request(address, "/charge"), request(address, "/read")];
    gate.entered().await;
    gate.entered().await;
    stop_majority(&fleet, &redlock).await;
    running.extend([request(address, "/charge"), request(address, "/read")]);
    gate.entered().await;
    gate.entered().await;

    assert_eq!(request(address, "/charge").await.unwrap().status(), StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(request(address, "/write").await.unwrap().status(), StatusCode::LOCKED);

    gate.open();
    for (response, header) in
        running.into_iter().zip([None, None, Some("process"), Some("process")])
    {
        let response = response.await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(fallback(&response), header);
    }

    assert_eq!(request(address, "/write").await.unwrap().status(), StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_policy_runs_a_request_whose_key_is_locked_or_invalid() {
    let fleet = Fleet::start(3).await;
    let theirs = redlock(&fleet, LONG_TTL);
    all_answer(&theirs).await;

    let _held = theirs.lock("header:idempotency-key:k").await.unwrap();
    for policy in POLICIES {
        let redlock = redlock(&fleet, LONG_TTL);
        all_answer(&redlock).await;
        let layer = RedlockLayer::new(redlock, key::header(idempotency::HEADER));
        let app = Router::new().route("/", post(async || ())).layer(layer.on_unavailable(policy));
        let mut client = Client::connect(serve(app).await).await;

        for _ in 0..5 {
            let request = Request::post("/").header("idempotency-key", "k");
            assert_eq!(client.send(request, "").await.status(), StatusCode::LOCKED, "{policy:?}");
        }
        let keyless = client.send(Request::post("/"), "").await;

        assert_eq!(keyless.status(), StatusCode::BAD_REQUEST, "{policy:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_that_loses_its_lock_is_stopped_with_every_policy() {
    for policy in POLICIES {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(&fleet, Duration::from_secs(4));
        all_answer(&redlock).await;
        let gate = Gate::default();
        let layer = RedlockLayer::new(redlock.clone(), key::path());
        let layer = layer.wait(HANG).on_unavailable(policy);
        let app = Router::new().route("/{id}", post(gate.handler())).layer(layer);

        let running = request(serve(app).await, "/7");
        gate.entered().await;
        stop_majority(&fleet, &redlock).await;
        let lost = running.await.unwrap();

        assert_eq!(lost.status(), StatusCode::INTERNAL_SERVER_ERROR, "{policy:?}");
        assert_eq!(fallback(&lost), None, "{policy:?}");
        assert_eq!(gate.finished(), 0, "{policy:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_handler_gets_the_rejection_of_a_further_lock() {
    for policy in POLICIES {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(&fleet, LONG_TTL);
        all_answer(&redlock).await;
        let gate = Gate::default();
        let inside = gate.clone();
        let handler = async move |scope: LockScope| {
            inside.pass().await;
            scope.lock("another").await.map(drop)
        };
        let layer = RedlockLayer::new(redlock.clone(), key::path()).on_unavailable(policy);
        let app = Router::new().route("/{id}", post(handler)).layer(layer);

        let running = request(serve(app).await, "/7");
        gate.entered().await;
        stop_majority(&fleet, &redlock).await;
        gate.open();
        let rejected = running.await.unwrap();

        assert_eq!(rejected.status(), StatusCode::SERVICE_UNAVAILABLE, "{policy:?}");
        assert_eq!(fallback(&rejected), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn arguments_and_scopes_follow_the_policy_of_their_request() {
    let fleet = Fleet::start(3).await;
    let ours = redlock(&fleet, LONG_TTL);
    let argument = async |account: Locked<Path<AccountId>>, scope: LockScope| {
        assert!(account.lease().is_none() && account.fencing_token().is_none());
        assert!(scope.fallback().is_some());
        assert!(scope.lock("another").await?.is_none(), "the request has no lock on the servers");
        assert!(scope.lock_all(["b", "a"]).await?.is_empty());
        Ok::<_, Rejection>(())
    };
    let explicit = async |scope: LockScope| scope.lock("account:7").await.map(drop);
    let app = |policy| {
        let layer = RedlockLayer::scope_only(ours.clone()).on_unavailable(policy);
        Router::new()
            .route("/argument/{id}", post(argument))
            .route("/explicit", post(explicit))
            .layer(layer)
    };

    stop_majority(&fleet, &ours).await;
    for (policy, header) in POLICIES.into_iter().zip([None, Some("unlocked"), Some("process")]) {
        let mut client = Client::connect(serve(app(policy)).await).await;

        let response = client.send(Request::post("/argument/7"), "").await;
        let expected = match policy {
            OnUnavailable::Refuse => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::OK,
        };
        assert_eq!(response.status(), expected, "{policy:?}");
        assert_eq!(fallback(&response), header, "{policy:?}");

        // The handler asks for the lock itself, so it gets the rejection and decides.
        let response = client.send(Request::post("/explicit"), "").await;
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE, "{policy:?}");
    }
}
