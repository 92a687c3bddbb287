//! The end of a lock when its request is cancelled, panics, streams its response or loses the lock.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::post;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use redlock_core::testing::Cluster;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, eventually};
use tokio::sync::mpsc;
use tower::{Layer, Service, ServiceExt};
use tower_http::catch_panic::CatchPanicLayer;
use tower_redlock::layer::{Disconnect, Hold, Lost, RejectionKind};
use tower_redlock::{LockScope, RedlockLayer};

use crate::is_held;
use crate::support::{Gate, problem, send};

fn locking(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), |_: &http::request::Parts| "k")
}

/// Deletes the key, as an operator or a server that lost its data would.
async fn steal(redlock: &Redlock, lease: &redlock_core::Lease) {
    redlock.unlock(lease.key(), lease.token()).await.unwrap();
}

fn with_short_ttl() -> Redlock {
    Redlock::new(Config::memory().ttl(Duration::from_millis(300)).build().unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_loses_its_lock_is_dropped_with_a_500() {
    let redlock = with_short_ttl();
    let gate = Gate::default();
    let layer = locking(&redlock).renew(false);
    let app = Router::new().route("/", post(gate.handler())).layer(layer);

    let response = send(app, Request::post("/")).await;
    assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(problem(response).await["type"], "https://docs.rs/tower-redlock/#lock-lost");

    gate.dropped().await;
    assert_eq!(gate.finished(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_handler_is_dropped_if_it_loses_a_lock_of_its_scope() {
    let redlock = with_short_ttl();
    let thief = redlock.clone();
    let gate = Gate::default();
    let inside = gate.clone();
    let handler = move |scope: axum::Extension<LockScope>| async move {
        let lease = scope.lock("other").await.unwrap().unwrap();
        steal(&thief, &lease).await;
        inside.pass().await;
    };
    let layer = RedlockLayer::scope_only(redlock);
    let app = Router::new().route("/", post(handler)).layer(layer);

    let response = send(app, Request::post("/")).await;

    assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    gate.dropped().await;
}

#[tokio::test(start_paused = true)]
async fn a_handler_keeps_running_without_its_lock_with_lost_continue() {
    let redlock = with_short_ttl();
    let handler = |scope: axum::Extension<LockScope>| async move {
        let lease = scope.lock("k").await.unwrap().unwrap();
        lease.lost().await.to_string()
    };
    let layer = locking(&redlock).renew(false).on_lost(Lost::Continue);
    let app = Router::new().route("/", post(handler)).layer(layer);

    let response = send(app, Request::post("/")).await;

    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(crate::support::text(response).await, "its validity ran out");
}

#[tokio::test(start_paused = true)]
async fn a_scope_does_not_share_a_lost_lease() {
    let redlock = Redlock::in_memory();
    let thief = redlock.clone();
    let handler = move |scope: LockScope| async move {
        let lease = scope.leases().pop().unwrap();
        steal(&thief, &lease).await;
        lease.lost().await;
        format!("{:?}", scope.lock("k").await.unwrap_err().kind())
    };
    let layer = locking(&redlock).on_lost(Lost::Continue);
    let app = Router::new().route("/", post(handler)).layer(layer);

    assert_eq!(crate::support::text(send(app, Request::post("/")).await).await, "Lost");
}

#[tokio::test(start_paused = true)]
async fn a_response_waits_until_the_servers_have_released_its_locks() {
    let cluster = Cluster::new(3);
    let redlock = cluster.redlock();
    let handler = |scope: LockScope| async move {
        scope.lock("other").await.unwrap();
    };
    let app = Router::new().route("/", post(handler)).layer(locking(&redlock));
    cluster.servers().for_each(|server| server.delay(Duration::from_millis(10)));
    assert_eq!(send(app, Request::post("/")).await.status(), StatusCode::OK);
    assert_eq!(locked_on(&cluster), [0; 3]);

    let unready = locking(&redlock).layer(NeverReady).oneshot(Request::new(Body::empty()));
    assert_eq!(unready.await.unwrap_err(), "never ready");
    assert_eq!(locked_on(&cluster), [0; 3], "even if the handler is not called");
}

fn locked_on(cluster: &Cluster) -> [usize; 3] {
    [0, 1, 2].map(|server| cluster.server(server).holders().len())
}

#[derive(Clone)]
struct NeverReady;

impl Service<Request<Body>> for NeverReady {
    type Response = http::Response<Body>;
    type Error = &'static str;
    type Future = std::future::Pending<Result<Self::Response, &'static str>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), &'static str>> {
        Poll::Ready(Err("never ready"))
    }

    fn call(&mut self, _: Request<Body>) -> Self::Future {
        unreachable!("it is never ready")
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_renewed_beyond_its_ttl_until_max_hold() {
    let redlock = with_short_ttl();
    let gate = Gate::default();
    let layer = locking(&redlock).max_hold(Duration::from_millis(1_500)).unwrap();
    let app = Router::new().route("/", post(gate.handler())).layer(layer);

    let start = tokio::time::Instant::now();
    let response = send(app, Request::post("/")).await;

    assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert!(start.elapsed() >= Duration::from_millis(1_500), "{:?}", start.elapsed());
    assert!(problem(response).await["detail"].as_str().unwrap().contains("max_hold"));
}

#[tokio::test]
async fn with_cancel_a_disconnect_drops_the_handler_and_releases_the_lock() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let layer = locking(&redlock).on_disconnect(Disconnect::Cancel);
    let app = Router::new().route("/", post(gate.handler())).layer(layer);

    let request = tokio::spawn(send(app, Request::post("/")));
    gate.entered().await;
    request.abort();
    gate.dropped().await;

    eventually(HANG, "the lock is free", async || !is_held(&redlock, "k").await).await;
}

/// Returns a handler that locks another key and sends its scope to the test.
fn handler_with_shared_scope(
    gate: &Gate,
) -> (axum::routing::MethodRouter, mpsc::Receiver<LockScope>) {
    let (scopes, kept) = mpsc::channel(1);
    let gate = gate.clone();
    let handler = move |scope: LockScope| {
        let gate = gate.clone();
        let scopes = scopes.clone();
        async move {
            scope.lock("other").await.unwrap();
            scopes.send(scope).await.unwrap();
            gate.pass().await;
        }
    };
    (post(handler), kept)
}

#[tokio::test]
async fn a_scope_that_outlives_a_cancelled_request_holds_and_acquires_no_lock() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let (handler, mut kept) = handler_with_shared_scope(&gate);
    let layer = locking(&redlock).on_disconnect(Disconnect::Cancel);
    let app = Router::new().route("/", handler).layer(layer);

    let request = tokio::spawn(send(app, Request::post("/")));
    let scope = kept.recv().await.unwrap();
    gate.entered().await;
    assert!(!scope.leases().is_empty());
    assert!(is_held(&redlock, "other").await);

    request.abort();
    gate.dropped().await;
    for key in ["k", "other"] {
        eventually(HANG, "the lock is free", async || !is_held(&redlock, key).await).await;
    }

    assert!(scope.leases().is_empty());
    for key in ["k", "third"] {
        assert_eq!(scope.lock(key).await.unwrap_err().kind(), RejectionKind::Lost, "{key}");
        assert!(!is_held(&redlock, key).await);
    }
}

#[tokio::test]
async fn a_lock_that_is_acquired_after_the_request_was_cancelled_is_released() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let (handler, mut kept) = handler_with_shared_scope(&gate);
    let layer =
        RedlockLayer::scope_only(redlock.clone()).wait(HANG).on_disconnect(Disconnect::Cancel);
    let app = Router::new().route("/", handler).layer(layer);

    let request = tokio::spawn(send(app, Request::post("/")));
    let scope = kept.recv().await.unwrap();
    let held = redlock.lock("z").await.unwrap();
    let late = tokio::spawn(async move { scope.lock("z").await });
    tokio::task::yield_now().await;
    request.abort();
    gate.dropped().await;
    held.release().await;
    let rejection = late.await.unwrap().unwrap_err();
    assert_eq!(rejection.kind(), RejectionKind::Lost);

    for key in ["z", "other"] {
        eventually(HANG, "the lock is free", async || !is_held(&redlock, key).await).await;
    }
}

#[tokio::test]
async fn a_detached_handler_finishes_under_its_lock_after_a_disconnect() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let layer = locking(&redlock).on_disconnect(Disconnect::Detach);
    let detached = layer.detached();
    let app = Router::new().route("/", post(gate.handler())).layer(layer);
    let request = tokio::spawn(send(app.clone(), Request::post("/")));
    gate.entered().await;
    request.abort();
    assert!(request.await.unwrap_err().is_cancelled());
    assert_eq!(detached.len(), 1);
    assert_eq!(send(app.clone(), Request::post("/")).await.status(), StatusCode::LOCKED);

    gate.open();
    tokio::time::timeout(HANG, detached.finished()).await.expect("the handler ends");
    assert_eq!(gate.finished(), 1);
    assert!(detached.is_empty());
    assert!(!is_held(&redlock, "k").await, "the lock is released before the task ends");
    assert_eq!(send(app, Request::post("/")).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn closing_the_lock_service_drops_detached_handlers() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let layer = locking(&redlock).on_disconnect(Disconnect::Detach);
    let detached = layer.detached();
    let app = Router::new().route("/", post(gate.handler())).layer(layer);

    let request = tokio::spawn(send(app, Request::post("/")));
    gate.entered().await;
    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);

    gate.dropped().await;
    tokio::time::timeout(HANG, detached.finished()).await.expect("the handler ends");
    assert_eq!(request.await.unwrap().status(), StatusCode::INTERNAL_SERVER_ERROR);
}

#[tokio::test]
async fn a_panicking_handler_releases_the_lock() {
    let redlock = Redlock::in_memory();
    async fn panics() {
        panic!("this panic is part of the test");
    }
    for policy in [Disconnect::Cancel, Disconnect::Detach] {
        let inside =
            LayerOrder::LockInside.app(post(panics), locking(&redlock).on_disconnect(policy));
        let outside =
            LayerOrder::LockOutside.app(post(panics), locking(&redlock).on_disconnect(policy));
        for app in [inside, outside] {
            let response = send(app, Request::post("/")).await;
            assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
            eventually(HANG, "the lock is free", async || !is_held(&redlock, "k").await).await;
        }
    }
}

/// The order of the lock layer and `CatchPanicLayer`.
enum LayerOrder {
    LockInside,
    LockOutside,
}

impl LayerOrder {
    fn app(&self, route: axum::routing::MethodRouter, lock: RedlockLayer) -> Router {
        let app = Router::new().route("/", route);
        match self {
            Self::LockInside => app.layer(lock).layer(CatchPanicLayer::new()),
            Self::LockOutside => app.layer(CatchPanicLayer::new()).layer(lock),
        }
    }
}

/// Returns an application whose response streams the data of the returned channel.
fn streaming(hold: Hold, redlock: &Redlock) -> (Router, mpsc::Sender<Bytes>) {
    let (sender, receiver) = mpsc::channel(1);
    let receiver = std::sync::Mutex::new(Some(receiver));
    let receiver = std::sync::Arc::new(receiver);
    let handler = move || {
        let receiver: mpsc::Receiver<Bytes> = receiver.lock().unwrap().take().unwrap();
        let chunks = futures_util::stream::unfold(receiver, |mut receiver| async {
            let chunk = receiver.recv().await?;
            Some((Ok::<_, Infallible>(chunk), receiver))
        });
        async { Body::from_stream(chunks) }
    };
    let app = Router::new().route("/", post(handler)).layer(locking(redlock).hold(hold));
    (app, sender)
}

#[tokio::test]
async fn with_hold_body_the_lock_is_held_until_the_body_ends() {
    let redlock = Redlock::in_memory();
    let (app, sender) = streaming(Hold::Body, &redlock);

    let response = send(app, Request::post("/")).await;
    assert!(is_held(&redlock, "k").await);

    let mut body = response.into_body();
    sender.send(Bytes::from_static(b"chunk")).await.unwrap();
    assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "chunk");
    assert!(is_held(&redlock, "k").await);

    drop(sender);
    assert!(body.frame().await.is_none());
    eventually(HANG, "the lock is free", async || !is_held(&redlock, "k").await).await;
    drop(body);
}

#[tokio::test]
async fn with_hold_body_dropping_the_body_releases_the_lock() {
    let redlock = Redlock::in_memory();
    let (app, _sender) = streaming(Hold::Body, &redlock);
    let response = send(app, Request::post("/")).await;
    assert!(is_held(&redlock, "k").await);
    drop(response);
    eventually(HANG, "the lock is free", async || !is_held(&redlock, "k").await).await;
}

#[tokio::test]
async fn a_scope_that_outlives_a_dropped_body_holds_no_lock() {
    let redlock = Redlock::in_memory();
    let (scopes, mut kept) = mpsc::channel(1);
    let handler = move |scope: LockScope| {
        scopes.try_send(scope).unwrap();
        async { Body::from_stream(futures_util::stream::pending::<Result<Bytes, Infallible>>()) }
    };
    let layer = locking(&redlock).hold(Hold::Body);
    let app = Router::new().route("/", post(handler)).layer(layer);

    let response = send(app, Request::post("/")).await;
    let scope: LockScope = kept.recv().await.unwrap();
    assert!(!scope.leases().is_empty());

    drop(response);
    assert!(scope.leases().is_empty());
    eventually(HANG, "the lock is free", async || !is_held(&redlock, "k").await).await;
}

#[tokio::test]
async fn a_body_that_loses_its_lock_ends_with_an_error() {
    let redlock = Redlock::in_memory();
    let (app, _sender) = streaming(Hold::Body, &redlock);

    let response = send(app, Request::post("/")).await;
    redlock.shutdown(Duration::ZERO).await;
    let body = tokio::time::timeout(HANG, response.into_body().collect()).await;
    let error = body.expect("the body ends").unwrap_err();

    assert!(error.to_string().contains("lock"), "{error}");
}

#[tokio::test]
async fn by_default_the_lock_is_released_before_the_body_is_sent() {
    let redlock = Redlock::in_memory();
    let (app, _sender) = streaming(Hold::Response, &redlock);
    let _response = send(app, Request::post("/")).await;
    assert!(!is_held(&redlock, "k").await);

    let whole =
        Router::new().route("/", post(|| async {})).layer(locking(&redlock).hold(Hold::Body));
    let _response = send(whole, Request::post("/")).await;
    eventually(HANG, "the lock of an empty body is released", async || {
        !is_held(&redlock, "k").await
    })
    .await;
}
