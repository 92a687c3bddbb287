//! Locked arguments of axum handlers, from the path, the headers and the body.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequestParts, Path};
use axum::routing::{post, put};
use axum::{Json, Router};
use http::request::Parts;
use http::{Method, Request, StatusCode};
use redlock_core::{Key, Redlock};
use redlock_tests::{HANG, eventually};
use serde::Deserialize;
use tokio::sync::mpsc;
use tower::ServiceExt;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, key};

use crate::is_held;
use crate::support::{Gate, problem, send, text};

#[derive(Deserialize)]
struct Order {
    account: String,
}

impl LockResource for Order {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.account))
    }

    fn ttl(&self) -> Option<Duration> {
        Some(Duration::from_secs(7))
    }
}

#[derive(Deserialize)]
struct AccountId(String);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

/// An argument whose lock key is the value of a request header.
struct Named<const HEADER: char>(String);

impl<S: Sync, const HEADER: char> FromRequestParts<S> for Named<HEADER> {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        let value = parts.headers.get(HEADER.to_string()).ok_or(StatusCode::BAD_REQUEST)?;
        Ok(Self(value.to_str().unwrap().into()))
    }
}

impl<const HEADER: char> LockResource for Named<HEADER> {
    fn lock_key(&self) -> Key {
        Key::hashed(&self.0)
    }
}

fn json(body: Body) -> Request<Body> {
    Request::post("/").header("content-type", "application/json").body(body).unwrap()
}

/// A body that comes in the pieces that the test sends.
fn slow_body() -> (mpsc::Sender<Bytes>, Body) {
    let (sender, receiver) = mpsc::channel(1);
    let pieces = futures_util::stream::unfold(receiver, |mut receiver| async {
        let piece: Bytes = receiver.recv().await?;
        Some((Ok::<_, std::convert::Infallible>(piece), receiver))
    });
    (sender, Body::from_stream(pieces))
}

#[tokio::test]
async fn a_key_from_the_body_is_locked_when_the_body_was_read_and_not_before() {
    let redlock = Redlock::in_memory();
    let inspected = redlock.clone();
    let handler = move |order: Locked<Json<Order>>| async move {
        assert!(
            order.lease().unwrap().remaining() < Duration::from_secs(8),
            "the lock has the TTL of the resource"
        );
        is_held(&inspected, &format!("account:{}", order.account)).await.to_string()
    };
    let app =
        Router::new().route("/", post(handler)).layer(RedlockLayer::scope_only(redlock.clone()));

    // A second request is handled while the body of the first one has not ended.
    let (upload, body) = slow_body();
    let slow = tokio::spawn(app.clone().oneshot(json(body)));
    upload.send(Bytes::from_static(b"{\"account\":")).await.unwrap();
    upload.send(Bytes::from_static(b"\"7\"}")).await.unwrap();
    let quick = app.clone().oneshot(json(Body::from("{\"account\":\"7\"}"))).await.unwrap();
    assert_eq!(quick.status(), StatusCode::OK);
    assert_eq!(text(quick).await, "true");

    drop(upload);
    assert_eq!(text(slow.await.unwrap().unwrap()).await, "true");
    assert!(!is_held(&redlock, "account:7").await, "the lock is released before the response");
}

#[tokio::test]
async fn a_locked_json_body_is_423_if_contended_and_400_if_malformed() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("account:7").await.unwrap();
    let app = Router::new().route("/", post(|_: Locked<Json<Order>>| async {}));
    let locking = app.clone().layer(RedlockLayer::scope_only(redlock));
    let send = async |app: &Router, body: &'static str| {
        app.clone().oneshot(json(Body::from(body))).await.unwrap()
    };

    assert_eq!(send(&locking, "{\"account\":\"7\"}").await.status(), StatusCode::LOCKED);
    assert_eq!(send(&locking, "{\"account\":\"8\"}").await.status(), StatusCode::OK);
    assert_eq!(send(&locking, "{\"account\"").await.status(), StatusCode::BAD_REQUEST);

    let missing = send(&app, "{\"account\":\"8\"}").await;
    assert_eq!(missing.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert!(problem(missing).await["detail"].to_string().contains("RedlockLayer"));
}

#[tokio::test]
async fn an_aborted_upload_leaves_no_lock() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let inside = gate.clone();
    let handler = move |_: Locked<Json<Order>>| async move { inside.pass().await };
    let app =
        Router::new().route("/", post(handler)).layer(RedlockLayer::scope_only(redlock.clone()));

    let (upload, body) = slow_body();
    let request = tokio::spawn(app.oneshot(json(body)));
    upload.send(Bytes::from_static(b"{\"account\":\"7\"}")).await.unwrap();
    request.abort();
    eventually(HANG, "the request is dropped", async || upload.is_closed()).await;

    assert!(!is_held(&redlock, "account:7").await);
    assert_eq!(gate.finished(), 0);
}

#[tokio::test]
async fn locked_arguments_with_the_same_key_share_a_lock() {
    let redlock = Redlock::in_memory();
    let inspected = redlock.clone();
    let handler = move |a: Locked<Named<'a'>>, b: Locked<Named<'b'>>| async move {
        let held = is_held(&inspected, &a.0).await && is_held(&inspected, &b.0).await;
        format!("{held} {}", a.leases()[0].token() == b.leases()[0].token())
    };
    let app =
        Router::new().route("/", post(handler)).layer(RedlockLayer::scope_only(redlock.clone()));
    let of = |a, b| Request::post("/").header("a", a).header("b", b);
    assert_eq!(text(send(app.clone(), of("k1", "k2")).await).await, "true false");
    assert_eq!(text(send(app.clone(), of("k1", "k1")).await).await, "true true");

    // If the second key is held elsewhere, the lock of the first is released.
    let _held = redlock.lock("k2").await.unwrap();
    assert_eq!(send(app, of("k1", "k2")).await.status(), StatusCode::LOCKED);
    assert!(!is_held(&redlock, "k1").await);
}

#[tokio::test]
async fn handlers_that_lock_arguments_in_opposite_orders_do_not_deadlock() {
    let both = |_: Locked<Named<'a'>>, _: Locked<Named<'b'>>| async {
        tokio::task::yield_now().await;
    };
    let layer = RedlockLayer::scope_only(Redlock::in_memory()).wait(Duration::from_secs(600));
    let app = Router::new().route("/", post(both)).layer(layer);

    let requests: Vec<_> = (0..200)
        .map(|turn| {
            let [a, b] = if turn % 2 == 0 { ["k1", "k2"] } else { ["k2", "k1"] };
            let request = Request::post("/").header("a", a).header("b", b);
            tokio::spawn(send(app.clone(), request))
        })
        .collect();

    for (turn, request) in requests.into_iter().enumerate() {
        let answer = tokio::time::timeout(HANG, request).await.expect("no deadlock").unwrap();
        let in_order = turn % 2 == 0;
        let expected: &[StatusCode] =
            if in_order { &[StatusCode::OK] } else { &[StatusCode::OK, StatusCode::LOCKED] };
        assert!(expected.contains(&answer.status()), "{turn}: {}", answer.status());
    }
}

#[tokio::test(start_paused = true)]
async fn each_route_has_its_own_lock_settings() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let layer = |key: &'static str| RedlockLayer::new(redlock.clone(), move |_: &Parts| key);
    let brief = layer("brief").max_hold(Duration::from_secs(2)).unwrap();
    let patient = layer("patient").wait(Duration::from_secs(60)).methods([Method::PUT]);
    let renamed = layer("renamed").on_rejection(|_| (StatusCode::CONFLICT, "taken"));
    let app = Router::new()
        .route("/brief", post(gate.handler()).layer(brief))
        .route("/patient", put(|| async {}).layer(patient))
        .route("/renamed", post(|| async {}).layer(renamed))
        .route(
            "/{id}",
            post(|Path(_): Path<String>| async {})
                .layer(RedlockLayer::new(redlock.clone(), key::path())),
        );

    assert_eq!(
        send(app.clone(), Request::post("/brief")).await.status(),
        StatusCode::INTERNAL_SERVER_ERROR,
        "max_hold has passed"
    );

    let held = redlock.lock("patient").await.unwrap();
    let waiting = tokio::spawn(send(app.clone(), Request::put("/patient")));
    tokio::time::sleep(Duration::from_secs(5)).await;
    held.release().await;
    assert_eq!(waiting.await.unwrap().status(), StatusCode::OK);

    let _held = redlock.lock("renamed").await.unwrap();
    let refused = send(app.clone(), Request::post("/renamed")).await;
    assert_eq!(refused.status(), StatusCode::CONFLICT);
    assert_eq!(text(refused).await, "taken");
    assert_eq!(send(app, Request::post("/7")).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn an_optional_argument_is_locked_if_the_request_has_it() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("account:7").await.unwrap();
    let by_path = async |id: Option<Locked<Path<AccountId>>>| id.is_some().to_string();
    let by_body = async |_: Option<LockScope>, order: Option<Locked<Json<Order>>>| {
        order.is_some().to_string()
    };
    let app = Router::new()
        .route("/", post(by_body))
        .route("/accounts", post(by_path))
        .route("/accounts/{id}", post(by_path))
        .layer(RedlockLayer::scope_only(redlock));
    let send = async |request: Request<Body>| {
        let response = app.clone().oneshot(request).await.unwrap();
        (response.status().as_u16(), text(response).await)
    };
    let post = |path: &str| Request::post(path).body(Body::empty()).unwrap();

    for (request, locks) in [
        (post("/accounts"), "false"),
        (post("/accounts/8"), "true"),
        (post("/"), "false"),
        (json(Body::from("{\"account\":\"8\"}")), "true"),
    ] {
        assert_eq!(send(request).await, (200, locks.into()));
    }
    for locked in [post("/accounts/7"), json(Body::from("{\"account\":\"7\"}"))] {
        assert_eq!(send(locked).await.0, 423);
    }
}

#[tokio::test]
async fn an_optional_scope_is_missing_without_a_layer() {
    let handler = async |scope: Option<LockScope>| scope.is_some().to_string();
    let app = Router::new().route("/", post(handler));
    assert_eq!(text(send(app.clone(), Request::post("/")).await).await, "false");
    let app = app.layer(RedlockLayer::scope_only(Redlock::in_memory()));
    assert_eq!(text(send(app, Request::post("/")).await).await, "true");
}
