//! Fencing tokens over HTTP, from the service that holds the lock to the service that it calls.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Path;
use axum::response::IntoResponse;
use axum::routing::{any, post};
use axum::{Extension, Router};
use http::{HeaderMap, Method, Request, StatusCode};
use redlock_core::config::Safety;
use redlock_core::{Config, FencingToken, Key, Redlock};
use tower_redlock::fencing::{FenceLayer, FenceStore, MemoryFences};
use tower_redlock::layer::RejectionKind;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection, fencing, key};

use crate::support::{problem, send, text};

/// An application that responds with the checked token of the request.
fn store() -> Router {
    let echo = |Extension(token): Extension<FencingToken>| async move { token.to_string() };
    Router::new().route("/{account}", any(echo))
}

fn fenced() -> Router {
    store().layer(FenceLayer::new(MemoryFences::new(), key::path()))
}

fn write(path: &str, token: impl std::fmt::Display) -> http::request::Builder {
    Request::post(path).header(fencing::HEADER, format!("{token}"))
}

/// Returns the tokens of two successive locks.
async fn two_locks() -> [FencingToken; 2] {
    let redlock = Redlock::in_memory();
    let mut tokens = [FencingToken::new(0); 2];
    for token in &mut tokens {
        let guard = redlock.lock("account:7").await.unwrap();
        *token = guard.fencing_token().unwrap();
        guard.release().await;
    }
    tokens
}

#[tokio::test(start_paused = true)]
async fn a_store_that_does_not_answer_is_503() {
    struct Hung;

    impl FenceStore for Hung {
        async fn observe(
            &self,
            _: &Key,
            _: FencingToken,
        ) -> Result<bool, Box<dyn Error + Send + Sync>> {
            std::future::pending().await
        }
    }

    let app = store().layer(FenceLayer::new(Hung, key::path()));
    let refused = send(app, write("/7", 1)).await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(refused.headers().contains_key("retry-after"));
}

#[tokio::test]
async fn a_request_with_the_token_of_an_earlier_lock_is_412() {
    let [earlier, later] = two_locks().await;
    let app = fenced();
    for token in [earlier, earlier, later, later] {
        let response = send(app.clone(), write("/7", token)).await;
        assert_eq!(text(response).await, token.to_string(), "a lock may write twice");
    }
    let refused = send(app.clone(), write("/7", earlier)).await;
    assert_eq!(refused.status(), StatusCode::PRECONDITION_FAILED);
    let body = problem(refused).await;
    assert_eq!(body["type"], "https://docs.rs/tower-redlock/#stale-token");
    assert!(!body.to_string().contains(&later.to_string()), "{body}");

    let elsewhere = send(app, write("/8", earlier)).await;
    assert_eq!(elsewhere.status(), StatusCode::OK, "tokens of different keys are independent");
    let unfenced = Router::new().route("/7", post(|| async {}));
    assert_eq!(send(unfenced, write("/7", earlier)).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn a_missing_token_is_428_and_an_invalid_token_is_400() {
    let app = fenced();
    let missing = send(app.clone(), Request::post("/7")).await;
    assert_eq!(missing.status(), StatusCode::PRECONDITION_REQUIRED);
    assert_eq!(problem(missing).await["type"], "https://docs.rs/tower-redlock/#bad-fencing-token");

    for token in ["", "-1", "x", "9007199254740992", "7; q=1"] {
        let unreadable = send(app.clone(), write("/7", token)).await;
        assert_eq!(unreadable.status(), StatusCode::BAD_REQUEST, "{token}");
        assert!(problem(unreadable).await["detail"].as_str().unwrap().contains("2^53"));
    }

    assert_eq!(send(app.clone(), write("/7", 1).header("fencing-token", 2)).await.status(), 400);
    assert_eq!(
        send(app, write("/7", 0)).await.status(),
        StatusCode::OK,
        "a rejected token is not stored"
    );
}

#[tokio::test]
async fn excluded_methods_and_requests_without_a_resource_need_no_token() {
    let app = Router::new().route("/", any(|| async {}));
    let writes = FenceLayer::new(MemoryFences::new(), key::path()).methods([Method::PUT]);
    let writes = app.clone().layer(writes);
    assert_eq!(send(writes.clone(), Request::get("/")).await.status(), StatusCode::OK);
    assert_eq!(send(writes, Request::put("/")).await.status(), StatusCode::PRECONDITION_REQUIRED);

    let nothing = |_: &http::request::Parts| None::<Key>;
    let app = app.layer(FenceLayer::new(MemoryFences::new(), nothing));
    assert_eq!(send(app.clone(), write("/", 9)).await.status(), StatusCode::OK);
    assert_eq!(send(app, write("/", 1)).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn routes_with_a_shared_store_reject_stale_tokens_of_each_other() {
    let fences = Arc::new(MemoryFences::new());
    let layer = |fences: &Arc<MemoryFences>| FenceLayer::new(Arc::clone(fences), key::path());
    let one = store().layer(layer(&fences));
    let two = store().layer(layer(&fences));
    assert_eq!(send(one, write("/7", 5)).await.status(), StatusCode::OK);
    assert_eq!(send(two, write("/7", 4)).await.status(), StatusCode::PRECONDITION_FAILED);
}

#[tokio::test]
async fn a_request_is_503_if_the_token_store_fails() {
    struct Broken;
    impl FenceStore for Broken {
        async fn observe(
            &self,
            _: &Key,
            _: FencingToken,
        ) -> Result<bool, Box<dyn Error + Send + Sync>> {
            Err("the disk of db-7 is full".into())
        }
    }

    let app = store().layer(FenceLayer::new(Broken, key::path()));

    let refused = send(app, write("/7", 1)).await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(refused.headers()["retry-after"], "1");

    let body = problem(refused).await;
    assert_eq!(body["type"], "https://docs.rs/tower-redlock/#fences-unavailable");
    assert!(!body.to_string().contains("db-7"), "{body}");

    let layer = FenceLayer::new(Broken, key::path()).on_rejection(|rejection| {
        let why = rejection.source().unwrap().to_string();
        assert!(rejection.lock_error().is_none(), "{why}");
        assert!(why.contains("db-7"), "{why}");
        (StatusCode::IM_A_TEAPOT, "later")
    });
    let refused = send(store().layer(layer), write("/7", 1)).await;
    assert_eq!(refused.status(), StatusCode::IM_A_TEAPOT);
}

#[tokio::test]
async fn a_handler_can_check_the_token_itself() {
    let fences = Arc::new(MemoryFences::new());
    let handler = move |Path(account): Path<String>, headers: HeaderMap| async move {
        let token = fencing::token(&headers)?;
        let account = Key::hashed(account);
        if fences.observe(&account, token).await.unwrap() {
            Ok(())
        } else {
            Err(Rejection::stale_token())
        }
    };
    let app = Router::new().route("/{account}", post(handler));

    assert_eq!(send(app.clone(), write("/7", 5)).await.status(), StatusCode::OK);
    assert_eq!(send(app.clone(), write("/7", 4)).await.status(), StatusCode::PRECONDITION_FAILED);
    assert_eq!(send(app, Request::post("/7")).await.status(), StatusCode::PRECONDITION_REQUIRED);
}

#[derive(serde::Deserialize)]
struct AccountId(String);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

#[tokio::test]
async fn a_handler_passes_the_token_of_its_lock_to_another_service() {
    let bank = fenced();
    let forward = move |token: Option<FencingToken>| {
        let bank = bank.clone();
        async move { send(bank, write("/7", token.unwrap())).await.into_response() }
    };
    let by_argument = forward.clone();
    let by_layer = forward;
    let redlock = Redlock::in_memory();
    let app = Router::new()
        .route(
            "/argument/{id}",
            post(move |account: Locked<Path<AccountId>>| by_argument(account.fencing_token())),
        )
        .route(
            "/layer",
            post(move |scope: LockScope| {
                by_layer(scope.leases().pop().and_then(|lease| lease.fencing_token()))
            }),
        )
        .layer(RedlockLayer::new(
            redlock,
            key::optional(|parts| (parts.uri.path() == "/layer").then_some("account:7")),
        ));
    let mut last = 0_u64;

    for path in ["/argument/7", "/layer", "/argument/7"] {
        let response = send(app.clone(), Request::post(path)).await;
        assert_eq!(response.status(), StatusCode::OK, "{path}");
        let token = text(response).await.parse().unwrap();
        assert!(token > last, "{token} after {last}");
        last = token;
    }
}

#[tokio::test]
async fn a_scope_returns_the_lease_of_its_layer_until_the_request_ends() {
    let kept = Arc::new(std::sync::Mutex::new(None));
    let keep = Arc::clone(&kept);
    let handler = move |scope: LockScope| async move {
        scope.lock("own").await.unwrap();
        let own = scope.leases().pop().map(|lease| format!("{:?}", lease.key()));
        keep.lock().unwrap().replace(scope);
        format!("{own:?}")
    };
    let app = Router::new().route("/", post(handler));
    let redlock = Redlock::in_memory();

    let keyed = app.clone().layer(RedlockLayer::new(redlock.clone(), key::path()));

    assert_eq!(text(send(keyed, Request::post("/")).await).await, r#"Some("Key(\"path:/\")")"#);
    assert!(kept.lock().unwrap().take().unwrap().leases().is_empty(), "the request has ended");

    let unkeyed = app.layer(RedlockLayer::scope_only(redlock));
    assert_eq!(text(send(unkeyed, Request::post("/")).await).await, "None");
}

#[tokio::test]
async fn plain_locks_have_no_fencing_token() {
    let plain = Config::memory().safety(Safety::Plain).ttl(Duration::from_secs(9)).build().unwrap();
    let handler = |account: Locked<Path<AccountId>>| async move {
        account.fencing_token().is_none().to_string()
    };
    let app = Router::new().route("/{id}", post(handler)).layer(RedlockLayer::scope_only(plain));
    assert_eq!(text(send(app, Request::post("/7")).await).await, "true");
}

#[test]
fn debug_output_has_the_methods_of_a_layer_and_the_kind_of_a_rejection() {
    let layer = FenceLayer::new(MemoryFences::new(), key::path()).methods([Method::PUT]);
    assert!(format!("{layer:?}").contains("PUT"));
    let refused = Rejection::stale_token();
    assert_eq!(refused.kind(), RejectionKind::StaleToken);
    assert!(format!("{refused:?}").contains("StaleToken"));
    assert!(refused.retry_after().is_none());
}

#[tokio::test]
async fn a_token_is_compared_for_each_spelling_of_a_header() {
    let order = http::HeaderName::from_static("x-order");
    let [earlier, later] = two_locks().await;
    let app = store().layer(FenceLayer::new(MemoryFences::new(), key::header(order.clone())));

    for (value, token, status) in [
        (&b"gr\xfcn"[..], later, StatusCode::OK),
        ("grün".as_bytes(), earlier, StatusCode::PRECONDITION_FAILED),
    ] {
        let value = http::HeaderValue::from_bytes(value).unwrap();
        let response = send(app.clone(), write("/7", token).header(&order, value)).await;
        assert_eq!(response.status(), status);
    }
}
