//! Which requests need a key, and are locked.

use axum::Router;
use axum::routing::any;
use http::request::Parts;
use http::{Method, Request, StatusCode};
use redlock_core::Redlock;
use tower_redlock::fencing::{FenceLayer, MemoryFences};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{RedlockLayer, key};

use crate::support::{Gate, send};
use crate::{keyed, with_key};

#[tokio::test]
async fn excluded_methods_and_requests_without_a_key_lock_nothing() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("header:idempotency-key:k").await.unwrap();
    let app = Router::new().route("/", any(|| async {}));
    let posts = app.clone().layer(keyed(&redlock).methods([Method::POST, Method::PUT]));
    assert_eq!(send(posts.clone(), Request::get("/")).await.status(), StatusCode::OK);
    assert_eq!(send(posts, with_key("/", "k")).await.status(), StatusCode::LOCKED);

    let never = app.layer(RedlockLayer::new(redlock, key::optional(|_: &Parts| None::<String>)));
    assert_eq!(send(never, with_key("/", "k")).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn a_cors_preflight_needs_no_key_unless_options_is_selected() {
    let redlock = Redlock::in_memory();
    let preflight = || {
        Request::builder()
            .method(Method::OPTIONS)
            .uri("/")
            .header("origin", "https://shop.example")
            .header("access-control-request-method", "POST")
            .header("access-control-request-headers", "idempotency-key")
    };
    let app = Router::new().route("/", any(|| async {}));

    let by_default = app.clone().layer(keyed(&redlock));
    assert_eq!(send(by_default.clone(), preflight()).await.status(), StatusCode::OK);

    for method in [Method::GET, Method::HEAD, Method::POST, Method::DELETE, Method::TRACE] {
        let keyless = Request::builder().method(method.clone()).uri("/");
        let response = send(by_default.clone(), keyless).await;
        assert_eq!(response.status(), StatusCode::BAD_REQUEST, "{method}");
    }

    let named = app.clone().layer(keyed(&redlock).methods([Method::OPTIONS]));
    assert_eq!(send(named, preflight()).await.status(), StatusCode::BAD_REQUEST);

    let fences = FenceLayer::new(MemoryFences::new(), key::path());
    let fenced = app.clone().layer(fences.clone());
    assert_eq!(send(fenced, preflight()).await.status(), StatusCode::OK);
    let named = app.layer(fences.methods([Method::OPTIONS]));
    assert_eq!(send(named, preflight()).await.status(), StatusCode::PRECONDITION_REQUIRED);
}

#[tokio::test]
async fn an_idempotency_layer_locks_every_selected_method() {
    let gate = Gate::default();
    let layer =
        IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new()).shared_between_callers();
    let layer = layer.methods([Method::OPTIONS]);
    let app = Router::new().route("/", any(gate.handler())).layer(layer);
    let request =
        || Request::builder().method(Method::OPTIONS).uri("/").header("idempotency-key", "k");

    let first = tokio::spawn(send(app.clone(), request()));
    gate.entered().await;
    assert_eq!(send(app, request()).await.status(), StatusCode::LOCKED);

    gate.open();
    assert_eq!(first.await.unwrap().status(), StatusCode::OK);
}
