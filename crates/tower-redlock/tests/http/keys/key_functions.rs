//! The keys that key functions make of headers and paths, and requests that have none.

use axum::Router;
use axum::extract::Path;
use axum::routing::{any, get, post};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, StatusCode};
use redlock_core::{Key, Redlock};
use tower_redlock::key::KeyRejection;
use tower_redlock::{Locked, RedlockLayer, key};

use crate::support::{Gate, problem, send};
use crate::{AccountId, keyed, with_key};

#[tokio::test]
async fn a_request_without_a_usable_key_gets_the_status_of_the_key_function() {
    let redlock = Redlock::in_memory();
    let app = Router::new().route("/", any(|| async {})).layer(keyed(&redlock));
    let refused = send(app, Request::post("/")).await;
    assert_eq!(refused.status(), StatusCode::BAD_REQUEST);
    let body = problem(refused).await;
    assert_eq!(body["detail"], "the header `idempotency-key` is missing");
    assert!(body.get("retry_after_ms").is_none());

    let sign_in =
        |_: &Parts| Err::<String, _>(KeyRejection::new(StatusCode::UNAUTHORIZED, "sign in"));
    let layer = RedlockLayer::new(redlock, sign_in);
    let app = Router::new().route("/", any(|| async {})).layer(layer);
    assert_eq!(send(app, Request::post("/")).await.status(), StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn an_optional_key_is_locked_unchanged_if_the_request_has_it() {
    let redlock = Redlock::in_memory();
    let room = |parts: &Parts| {
        let name = parts.headers.get("x-room")?.to_str().ok()?;
        Some(if name == "?" { Err(StatusCode::NOT_FOUND) } else { Ok(format!("room:{name}")) })
    };
    let layer = RedlockLayer::new(redlock.clone(), key::optional(room));
    let app = Router::new().route("/", post(async || ())).layer(layer);
    let _plain = redlock.lock("room:Atrium").await.unwrap();
    let _hashed = redlock.lock(Key::hashed("room:Blue Room")).await.unwrap();

    for (name, status) in [("Atrium", 423), ("Blue Room", 423), ("Attic", 200), ("?", 404)] {
        let response = send(app.clone(), Request::post("/").header("x-room", name)).await;
        assert_eq!(response.status(), status, "{name}");
    }
    assert_eq!(send(app, Request::post("/")).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn a_header_value_cannot_lock_a_resource_of_a_handler() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let app = Router::new()
        .route("/payments", post(gate.handler()).layer(keyed(&redlock)))
        .route("/accounts/{id}", post(|_: Locked<Path<AccountId>>| async {}))
        .layer(RedlockLayer::scope_only(redlock));

    let hostile = tokio::spawn(send(app.clone(), with_key("/payments", "account:7")));
    gate.entered().await;
    assert_eq!(send(app, Request::post("/accounts/7")).await.status(), StatusCode::OK);

    gate.open();
    assert_eq!(hostile.await.unwrap().status(), StatusCode::OK);
}

#[tokio::test]
async fn a_nested_router_locks_the_whole_path() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("path:/eu/orders").await.unwrap();
    let orders = Router::new()
        .route("/orders", get(|| async {}))
        .layer(RedlockLayer::new(redlock, key::path()));
    let app = Router::new().nest("/eu", orders.clone()).nest("/us", orders);
    assert_eq!(send(app.clone(), Request::get("/eu/orders")).await.status(), StatusCode::LOCKED);
    assert_eq!(send(app, Request::get("/us/orders")).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn a_header_in_latin_1_and_in_utf_8_is_one_lock() {
    let order = HeaderName::from_static("x-order");
    let redlock = Redlock::in_memory();
    let layer = RedlockLayer::new(redlock.clone(), key::header(order.clone()));
    let app = Router::new().route("/", any(|| async {})).layer(layer);
    let send_in = |bytes: &[u8]| {
        let value = HeaderValue::from_bytes(bytes).unwrap();
        send(app.clone(), Request::post("/").header(&order, value))
    };
    let latin_1 = &b"gr\xfcn"[..];
    let utf_8 = "grün".as_bytes();
    let key = |value: &[u8]| Key::hashed([b"header:x-order:", value].concat());

    let held = redlock.lock(key(utf_8)).await.unwrap();
    assert_eq!(send_in(latin_1).await.status(), StatusCode::LOCKED);
    assert_eq!(send_in(utf_8).await.status(), StatusCode::LOCKED);

    held.release().await;
    // A job may lock the bytes as they were sent.
    let held = redlock.lock(key(latin_1)).await.unwrap();
    assert_eq!(send_in(latin_1).await.status(), StatusCode::LOCKED);

    held.release().await;
    assert_eq!(send_in(latin_1).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn a_key_function_may_know_only_one_spelling_of_a_header() {
    let redlock = Redlock::in_memory();
    for known in ["bearer ", "Bearer "] {
        let layer = RedlockLayer::new(redlock.clone(), move |parts: &Parts| {
            let credentials = parts.headers["authorization"].to_str().unwrap();
            credentials.strip_prefix(known).map(str::to_owned).ok_or(StatusCode::UNAUTHORIZED)
        });
        let app = Router::new().route("/", any(|| async {})).layer(layer);
        let request = |value: &str| Request::post("/").header("authorization", value);

        assert_eq!(send(app.clone(), request("bearer t")).await.status(), StatusCode::OK);

        let held = redlock.lock("t").await.unwrap();
        assert_eq!(send(app.clone(), request("bearer t")).await.status(), StatusCode::LOCKED);

        held.release().await;
        let refused = send(app, request("Basic t")).await;
        assert_eq!(refused.status(), StatusCode::UNAUTHORIZED);
    }
}
