//! The steps of `docs/integrate/replacing-idempotency-keys.md`, for a service whose own
//! middleware keeps its keys in Redis.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, post};
use axum::{Extension, Router};
use bb8_redis::redis::AsyncCommands;
use bb8_redis::redis::aio::MultiplexedConnection;
use http::header::LOCATION;
use http::{HeaderMap, StatusCode, request::Parts};
use redlock_core::{Config, Redlock};
use redlock_tests::{LONG_TTL, RedisServer, assert_printed};
use tokio::runtime::Runtime;
use tokio::task::spawn_blocking;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{Persistence, RedisRecords};
use tower_redlock::{RedlockLayer, key};

use crate::support::{Gate, text};
use crate::{is_replayed, keyed, send};

const MESSAGE: &str = "hello";
/// The response to the first message that is created.
const CREATED: &str = "message 1";

#[derive(Clone)]
struct Caller(String);

fn only_successes(redlock: &Redlock, records: RedisRecords) -> IdempotencyLayer {
    // The recipe begins.
    let once = IdempotencyLayer::new(redlock.clone(), records)
        .caller(key::extension(|caller: &Caller| caller.0.clone()))
        // A redirect can follow work too.
        .record_if(|response| response.status.as_u16() < 400)
        .safe_to_repeat(); // never on a route that charges
    // The recipe ends.
    once
}

/// The state of the service's own middleware.
#[derive(Clone)]
struct OwnKeys {
    redis: MultiplexedConnection,
    stores: fn(StatusCode) -> bool,
}

/// Claims the key, and stores the status and the body of the response.
async fn own_keys(State(mut own): State<OwnKeys>, request: Request, next: Next) -> Response {
    let key = request.headers()["idempotency-key"].to_str().unwrap().to_owned();
    let stored: Option<String> = own.redis.get(&key).await.unwrap();
    if let Some(stored) = stored {
        let (status, body) = stored.split_once(' ').unwrap();
        return (status.parse::<StatusCode>().unwrap(), body.to_owned()).into_response();
    }
    let claim = format!("claim:{key}");
    let is_claimed: bool = own.redis.set_nx(&claim, 1).await.unwrap();
    if !is_claimed {
        return StatusCode::CONFLICT.into_response();
    }

    let (parts, body) = next.run(request).await.into_parts();
    let body = text(Response::new(body)).await;
    if (own.stores)(parts.status) {
        let stored = format!("{} {body}", parts.status.as_u16());
        let () = own.redis.set(&key, stored).await.unwrap();
    }
    let () = own.redis.del(&claim).await.unwrap();
    Response::from_parts(parts, body.into())
}

#[derive(Clone, Default)]
struct Messages {
    count: Arc<AtomicUsize>,
    /// Each request waits here, between its work and its response.
    gate: Gate,
}

/// Creates a message. The request header `then` selects another end than a 201.
async fn create(State(messages): State<Messages>, headers: HeaderMap, body: String) -> Response {
    let then = headers.get("then").map(|then| then.to_str().unwrap());
    if body.is_empty() {
        return StatusCode::UNPROCESSABLE_ENTITY.into_response();
    }
    if then == Some("fail before the work") {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    }

    let number = messages.count.fetch_add(1, Ordering::SeqCst) + 1;
    messages.gate.pass().await;
    match then {
        Some("fail after the work") => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        Some("redirect") => Redirect::to(&format!("/messages/{number}")).into_response(),
        _ => (StatusCode::CREATED, format!("message {number}")).into_response(),
    }
}

#[derive(Clone, Copy, Debug)]
enum Version {
    /// Only the own middleware.
    Old,
    /// The own middleware inside of the layer.
    Switching,
    /// Only the layer.
    New,
}

const VERSIONS: [Version; 3] = [Version::Old, Version::Switching, Version::New];

/// The versions of a first attempt and of its retry that can meet in the two deployments.
const NEIGHBOURS: [(Version, Version); 7] = [
    (Version::Old, Version::Old),
    (Version::Old, Version::Switching),
    (Version::Switching, Version::Old),
    (Version::Switching, Version::Switching),
    (Version::Switching, Version::New),
    (Version::New, Version::Switching),
    (Version::New, Version::New),
];

/// What all versions of the service share.
struct Service {
    server: RedisServer,
    redlock: Redlock,
    own: OwnKeys,
    messages: Messages,
}

impl Service {
    async fn start() -> Self {
        let service = Self::gated().await;
        service.messages.gate.open();
        service
    }

    /// Starts a service whose requests wait at the gate.
    async fn gated() -> Self {
        let server = RedisServer::start().await;
        let redis = server.connection().await;
        let own = OwnKeys { redis, stores: |status| status.is_success() };
        Self { server, redlock: new_locks(), own, messages: Messages::default() }
    }

    async fn once(&self) -> IdempotencyLayer {
        let records =
            RedisRecords::connect(&self.server.url(), Persistence::NotRequired).await.unwrap();
        only_successes(&self.redlock, records)
    }

    async fn instance(&self, version: Version) -> Router {
        let own = from_fn_with_state(self.own.clone(), own_keys);
        let route = match version {
            Version::Old => post(create).route_layer(own),
            Version::Switching => post(create).route_layer(own).route_layer(self.once().await),
            Version::New => post(create).route_layer(self.once().await),
        };
        self.router(route)
    }

    fn router(&self, route: MethodRouter<Messages>) -> Router {
        let signed_in = Extension(Caller("alice".into()));
        Router::new().route("/", route).layer(signed_in).with_state(self.messages.clone())
    }

    /// Ends an instance between the work and the response of a request, and lets its locks expire.
    async fn crash(&mut self, version: Version) {
        let app = self.instance(version).await;
        let process = Runtime::new().unwrap();
        process.spawn(async move { post_message(&app).await });
        self.messages.gate.entered().await;
        spawn_blocking(move || drop(process)).await.unwrap();

        self.redlock = new_locks();
        self.server.run(&["DEL", "claim:a"]).await;
        self.messages.gate.open();
    }

    fn created(&self) -> usize {
        self.messages.count.load(Ordering::SeqCst)
    }
}

fn new_locks() -> Redlock {
    Redlock::new(Config::memory().max_ttl(LONG_TTL).ttl(LONG_TTL).build().unwrap())
}

async fn post_message(app: &Router) -> Response {
    send(app, keyed("a"), MESSAGE).await
}

async fn post_message_and(app: &Router, then: &str) -> Response {
    send(app, keyed("a").header("then", then), MESSAGE).await
}

#[test]
fn the_guide_has_the_layer_that_is_tested() {
    let guide = include_str!("../../../../../docs/integrate/replacing-idempotency-keys.md");
    assert_printed(guide, include_str!("own_middleware.rs"));
}

#[tokio::test]
async fn a_success_is_replayed_by_the_same_and_each_neighbouring_version() {
    for case @ (first, second) in NEIGHBOURS {
        let service = Service::start().await;
        post_message(&service.instance(first).await).await;

        let retry = post_message(&service.instance(second).await).await;

        assert_eq!(retry.status(), 201, "{case:?}");
        assert_eq!(text(retry).await, CREATED, "{case:?}");
        assert_eq!(service.created(), 1, "{case:?}");
    }
}

#[tokio::test]
async fn the_retry_after_a_500_runs_again_in_each_version() {
    for (then, created) in [("fail before the work", 1), ("fail after the work", 2)] {
        for case @ (first, second) in NEIGHBOURS {
            let service = Service::start().await;

            let failed = post_message_and(&service.instance(first).await, then).await;
            let retry = post_message(&service.instance(second).await).await;

            assert_eq!(failed.status(), 500, "{then}: {case:?}");
            assert_eq!(retry.status(), 201, "{then}: {case:?}");
            assert_eq!(service.created(), created, "{then}: {case:?}");
        }
    }
}

#[tokio::test]
async fn a_corrected_request_may_reuse_its_key_in_each_version() {
    for case @ (first, second) in NEIGHBOURS {
        let service = Service::start().await;

        let invalid = send(&service.instance(first).await, keyed("a"), "").await;
        let corrected = post_message(&service.instance(second).await).await;

        assert_eq!(invalid.status(), 422, "{case:?}");
        assert_eq!(corrected.status(), 201, "{case:?}");
        assert_eq!(service.created(), 1, "{case:?}");
    }
}

#[tokio::test]
async fn the_retry_after_a_crash_repeats_the_work_in_each_version() {
    for case @ (first, second) in NEIGHBOURS {
        let mut service = Service::gated().await;
        service.crash(first).await;

        let retry = post_message(&service.instance(second).await).await;

        assert_eq!(retry.status(), 201, "{case:?}");
        assert_eq!(service.created(), 2, "{case:?}");
    }
}

#[tokio::test]
async fn the_layer_replays_a_redirect_whose_work_the_own_middleware_repeats() {
    for (version, created) in [(Version::Old, 2), (Version::Switching, 1), (Version::New, 1)] {
        let service = Service::start().await;
        let app = service.instance(version).await;
        post_message_and(&app, "redirect").await;

        let retry = post_message_and(&app, "redirect").await;

        assert_eq!(retry.status(), 303, "{version:?}");
        assert_eq!(retry.headers()[LOCATION], format!("/messages/{created}"), "{version:?}");
        assert_eq!(service.created(), created, "{version:?}");
    }
}

#[tokio::test]
async fn the_duplicate_of_a_running_request_that_succeeds_does_no_work() {
    for case @ (first, second) in NEIGHBOURS {
        let service = Service::gated().await;
        let first_app = service.instance(first).await;
        let second_app = service.instance(second).await;
        let duplicate = async {
            service.messages.gate.entered().await;
            let duplicate = post_message(&second_app).await;
            service.messages.gate.open();
            duplicate
        };

        let (running, duplicate) = tokio::join!(post_message(&first_app), duplicate);
        let retry = post_message(&second_app).await;

        let refusal = match case {
            (Version::Old, _) | (_, Version::Old) => StatusCode::CONFLICT,
            _ => StatusCode::LOCKED,
        };
        assert_eq!(running.status(), 201, "{case:?}");
        assert_eq!(duplicate.status(), refusal, "{case:?}");
        assert_eq!(text(retry).await, CREATED, "{case:?}");
        assert_eq!(service.created(), 1, "{case:?}");
    }
}

#[tokio::test]
async fn only_the_layer_compares_the_body_of_a_retry() {
    for (version, status) in VERSIONS.into_iter().zip([201, 422, 422]) {
        let service = Service::start().await;
        let app = service.instance(version).await;
        post_message(&app).await;

        let retry = send(&app, keyed("a"), "hello, with a new timestamp").await;

        assert_eq!(retry.status(), status, "{version:?}");
        assert_eq!(service.created(), 1, "{version:?}");
    }
}

#[tokio::test]
async fn a_handler_that_is_stopped_halfway_is_not_listed_and_runs_again() {
    let service = Service::gated().await;
    let once = service.once().await;
    let limited = once.clone().finish_within(Duration::from_secs(60)).unwrap();
    let app = service.router(post(create).route_layer(limited));
    let exceed_the_limit = async {
        service.messages.gate.entered().await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(61)).await;
        tokio::time::resume();
    };

    let (stopped, ()) = tokio::join!(post_message(&app), exceed_the_limit);
    let unfinished = once.recovery().unfinished(10).await.unwrap();
    service.messages.gate.open();
    // A stopped handler keeps its key for one TTL.
    tokio::time::pause();
    tokio::time::advance(LONG_TTL + Duration::from_secs(1)).await;
    tokio::time::resume();
    let retry = post_message(&app).await;

    assert_eq!(stopped.status(), 500);
    assert!(unfinished.is_empty());
    assert!(!is_replayed(&retry));
    assert_eq!(service.created(), 2);
}

#[tokio::test]
async fn an_own_middleware_that_stores_errors_keeps_a_423_unless_it_is_inside_of_the_lock_layer() {
    for (is_inside, status) in [(true, 201), (false, 423)] {
        let mut service = Service::start().await;
        service.own.stores = |_| true;
        let own = from_fn_with_state(service.own.clone(), own_keys);
        let lock = RedlockLayer::new(service.redlock.clone(), |_: &Parts| "account:7");
        let locked = if is_inside {
            post(create).route_layer(own).route_layer(lock)
        } else {
            post(create).route_layer(lock).route_layer(own)
        };
        let app = service.router(locked.route_layer(service.once().await));

        let rival = service.redlock.lock("account:7").await.unwrap();
        let refused = post_message(&app).await;
        rival.release().await;
        let retry = post_message(&app).await;

        assert_eq!(refused.status(), 423);
        assert_eq!(retry.status(), status, "inside: {is_inside}");
    }
}
