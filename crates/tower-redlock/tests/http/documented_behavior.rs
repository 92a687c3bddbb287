//! The documented behavior of the layer and of locked arguments, seen by an HTTP client.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::response::IntoResponse;
use axum::routing::{any, get, post};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, StatusCode};
use redlock_core::{Config, ErrorKind, Key, Redlock};
use redlock_tests::HANG;
use serde::Deserialize;
use tower_redlock::idempotency::{self, IdempotencyLayer, MemoryRecords};
use tower_redlock::{
    FenceLayer, KeyRejection, LockResource, LockScope, Locked, LockedRejection, MemoryFences,
    RedlockLayer, Rejection, RejectionKind, key,
};

use crate::support::{Gate, problem, send};

#[derive(Deserialize)]
struct AccountId(String);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }

    fn ttl(&self) -> Option<Duration> {
        Some(Duration::from_secs(7))
    }
}

fn keyed(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), key::header(idempotency::HEADER))
}

fn with_key(uri: &str, key: &str) -> http::request::Builder {
    Request::post(uri).header("idempotency-key", key)
}

async fn is_held(redlock: &Redlock, key: &str) -> bool {
    redlock.inspect(key).await.unwrap().held
}

#[tokio::test]
async fn a_request_with_the_key_of_a_running_request_is_423() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let app = Router::new().route("/", post(gate.handler())).layer(keyed(&redlock));

    let first = tokio::spawn(send(app.clone(), with_key("/", "k")));
    gate.entered().await;
    let refused = send(app.clone(), with_key("/", "k")).await;
    assert_eq!(refused.status(), StatusCode::LOCKED);
    assert_eq!(refused.headers()["retry-after"], "1");
    let body = problem(refused).await;
    assert_eq!(body["type"], "https://docs.rs/tower-redlock/#locked");
    assert_eq!(body["retry_after_ms"], 1_000);
    assert!((1_000..=10_000).contains(&body["lease_remaining_ms"].as_u64().unwrap()), "{body}");

    gate.open();
    assert_eq!(first.await.unwrap().status(), StatusCode::OK);
    assert!(
        !is_held(&redlock, "header:idempotency-key:k").await,
        "the lock is released before the response"
    );
    assert_eq!(send(app, with_key("/", "k")).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn requests_with_different_keys_run_concurrently() {
    let gate = Gate::default();
    let config = Config::memory().build().unwrap();
    let layer = RedlockLayer::new(config, key::header(idempotency::HEADER));
    let app = Router::new().route("/", post(gate.handler())).layer(layer);

    let requests = ["a", "b", "c"].map(|key| tokio::spawn(send(app.clone(), with_key("/", key))));
    for _ in &requests {
        gate.entered().await;
    }
    gate.open();

    for request in requests {
        assert_eq!(request.await.unwrap().status(), StatusCode::OK);
    }
}

#[tokio::test]
async fn a_request_with_a_wait_runs_after_the_lock_is_released() {
    let gate = Gate::default();
    let layer = keyed(&Redlock::in_memory()).wait(Duration::from_secs(30));
    let app = Router::new().route("/", post(gate.handler())).layer(layer);

    let first = tokio::spawn(send(app.clone(), with_key("/", "k")));
    gate.entered().await;
    let second = tokio::spawn(send(app, with_key("/", "k")));
    gate.open();

    assert_eq!(first.await.unwrap().status(), StatusCode::OK);
    assert_eq!(second.await.unwrap().status(), StatusCode::OK);
}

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
async fn excluded_methods_and_requests_without_a_key_lock_nothing() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("header:idempotency-key:k").await.unwrap();
    let app = Router::new().route("/", any(|| async {}));
    let posts = app.clone().layer(keyed(&redlock).methods([Method::POST, Method::PUT]));
    assert_eq!(send(posts.clone(), Request::get("/")).await.status(), StatusCode::OK);
    assert_eq!(send(posts, with_key("/", "k")).await.status(), StatusCode::LOCKED);

    let never = app.layer(RedlockLayer::new(redlock, |_: &Parts| None::<String>));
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
    let layer = IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new());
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
async fn a_request_to_a_closed_lock_service_is_503() {
    let redlock = Redlock::in_memory();
    redlock.close(Duration::ZERO).await;
    let app = Router::new().route("/", post(|| async {})).layer(keyed(&redlock));

    let refused = send(app, with_key("/", "k")).await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(refused.headers()["retry-after"], "1");

    let body = problem(refused).await;
    assert_eq!(body["type"], "https://docs.rs/tower-redlock/#closing");
    assert!(!body["detail"].to_string().contains("reached"), "{body}");
}

#[test]
fn a_layer_is_not_built_with_a_ttl_or_max_hold_that_the_configuration_does_not_allow() {
    let config = Config::memory().max_ttl(Duration::from_secs(10)).build().unwrap();
    let redlock = Redlock::new(config);
    for ttl in [Duration::ZERO, Duration::from_secs(11), Duration::MAX] {
        let error = keyed(&redlock).ttl(ttl).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("ttl = "), "{error}");
    }
    assert!(keyed(&redlock).ttl(Duration::from_secs(10)).is_ok());

    let error = keyed(&redlock).max_hold(Duration::ZERO).unwrap_err();
    assert!(error.to_string().contains("max_hold"), "{error}");
    let once = IdempotencyLayer::new(redlock, MemoryRecords::new());
    assert!(once.lock(|lock| lock.ttl(Duration::MAX)).is_err());
}

#[tokio::test]
async fn a_locked_argument_with_an_invalid_ttl_is_500() {
    #[derive(Deserialize)]
    struct Invalid;
    impl LockResource for Invalid {
        fn lock_key(&self) -> Key {
            Key::hashed("k")
        }

        fn ttl(&self) -> Option<Duration> {
            Some(Duration::ZERO)
        }
    }

    let handler = post(|_: Locked<Path<Invalid>>| async {});
    let layer = RedlockLayer::scope_only(Redlock::in_memory());

    let response = send(Router::new().route("/", handler).layer(layer), Request::post("/")).await;

    assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(
        problem(response).await["type"],
        "https://docs.rs/tower-redlock/#lock-misconfigured"
    );
}

#[tokio::test]
async fn on_rejection_answers_for_the_layer_and_for_extractors() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("header:idempotency-key:k").await.unwrap();
    let _account = redlock.lock("account:7").await.unwrap();
    let layer = keyed(&redlock).methods([Method::POST]).on_rejection(|rejection| {
        let status = match rejection.kind() {
            RejectionKind::Locked => StatusCode::CONFLICT,
            _ => rejection.status(),
        };
        (status, "busy")
    });
    let app = Router::new().route("/{id}", any(|_: Locked<Path<AccountId>>| async {})).layer(layer);

    assert_eq!(send(app.clone(), with_key("/7", "k")).await.status(), StatusCode::CONFLICT);
    assert_eq!(send(app, Request::get("/7")).await.status(), StatusCode::CONFLICT);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_locked_argument_does_not_release_its_lock() {
    let redlock = Redlock::in_memory();
    let inspected = redlock.clone();
    let kept = Arc::new(std::sync::Mutex::new(None));
    let keep = Arc::clone(&kept);
    let handler = move |account: Locked<Path<AccountId>>, scope: LockScope| async move {
        assert_eq!(account.0.0, "7");
        assert!(
            account.lease().unwrap().remaining() > Duration::from_secs(5),
            "the lock has the TTL of the resource"
        );
        keep.lock().unwrap().replace((account.clone_lease(), scope));
        drop(account);
        is_held(&inspected, "account:7").await.to_string()
    };
    let app = Router::new()
        .route("/accounts/{id}", post(handler))
        .layer(RedlockLayer::scope_only(redlock.clone()));

    for _ in 0..2 {
        let response = send(app.clone(), Request::post("/accounts/7")).await;
        assert_eq!(crate::support::text(response).await, "true");
        assert!(!is_held(&redlock, "account:7").await);
    }

    let (lease, scope) = kept.lock().unwrap().take().unwrap();
    assert!(lease.remaining().is_zero());

    let late = scope.lock("account:7").await.unwrap_err();
    assert_eq!(late.kind(), RejectionKind::Lost, "the request has ended");
    assert!(!is_held(&redlock, "account:7").await);
}

trait CloneLease {
    fn clone_lease(&self) -> redlock_core::Lease;
}

impl<R: LockResource> CloneLease for Locked<R> {
    fn clone_lease(&self) -> redlock_core::Lease {
        self.lease().unwrap().clone()
    }
}

#[tokio::test]
async fn a_locked_argument_is_423_if_contended_and_400_if_its_path_is_invalid() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("account:7").await.unwrap();
    #[derive(Deserialize)]
    struct Number(#[expect(dead_code)] u32);
    impl LockResource for Number {
        fn lock_key(&self) -> Key {
            Key::hashed("number")
        }
    }

    let app = Router::new()
        .route("/accounts/{id}", post(|_: Locked<Path<AccountId>>| async {}))
        .route("/numbers/{id}", post(|_: Locked<Path<Number>>| async {}))
        .layer(RedlockLayer::scope_only(redlock));

    assert_eq!(send(app.clone(), Request::post("/accounts/7")).await.status(), StatusCode::LOCKED);
    assert_eq!(send(app.clone(), Request::post("/accounts/8")).await.status(), StatusCode::OK);
    assert_eq!(send(app, Request::post("/numbers/x")).await.status(), StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn a_locked_argument_without_a_layer_is_500_and_names_the_layer() {
    for handler in [post(|_: Locked<Path<AccountId>>| async {}), post(|_: LockScope| async {})] {
        let app: Router = Router::new().route("/{id}", handler);
        let response = send(app, Request::post("/7")).await;
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
        let detail = problem(response).await["detail"].to_string();
        assert!(detail.contains("tower_redlock::RedlockLayer"), "{detail}");
    }
}

#[tokio::test]
async fn a_handler_can_handle_the_rejection_of_its_locked_argument() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("account:7").await.unwrap();
    type Outcome =
        Result<Locked<Path<AccountId>>, LockedRejection<axum::extract::rejection::PathRejection>>;

    let handler = |account: Outcome| async {
        match account {
            Err(LockedRejection::Lock(rejection)) => {
                format!("{:?}", rejection.kind()).into_response()
            }
            other => other.map(|_| ()).into_response(),
        }
    };
    let app = Router::new().route("/{id}", post(handler)).layer(RedlockLayer::scope_only(redlock));

    assert_eq!(crate::support::text(send(app, Request::post("/7")).await).await, "Locked");
}

#[tokio::test]
async fn a_request_shares_its_own_locks_and_locks_out_of_order_without_deadlock() {
    let redlock = Redlock::in_memory();
    let layer = RedlockLayer::new(redlock.clone(), |parts: &Parts| {
        parts.uri.path().trim_start_matches('/').to_owned()
    });
    let app = Router::new()
        .route(
            "/own",
            post(|scope: LockScope| async move {
                let (first, again) = tokio::join!(scope.lock("own"), scope.lock("own"));
                let first = first?.unwrap();
                let again = again?.unwrap();
                assert_eq!(first.token(), again.token());
                Ok::<_, Rejection>(())
            }),
        )
        .route("/ab", post(|scope: LockScope| both(scope, ["a", "b"])))
        .route("/ba", post(|scope: LockScope| both(scope, ["b", "a"])))
        .layer(layer.wait(2 * HANG));

    assert_eq!(send(app.clone(), Request::post("/own")).await.status(), StatusCode::OK);

    let requests = ["/ab", "/ba"].map(|path| tokio::spawn(send(app.clone(), Request::post(path))));
    let waiting = async {
        let [ab, ba] = requests;
        [ab.await.unwrap().status(), ba.await.unwrap().status()]
    };
    let [ab, ba] = tokio::time::timeout(HANG, waiting).await.unwrap();
    assert_eq!(ab, StatusCode::OK, "keys in ascending order wait");
    assert!(
        [StatusCode::OK, StatusCode::LOCKED].contains(&ba),
        "keys in descending order do not wait: {ba}"
    );
}

async fn both(scope: LockScope, keys: [&'static str; 2]) -> Result<(), Rejection> {
    scope.lock(keys[0]).await?;
    tokio::task::yield_now().await;
    scope.lock(keys[1]).await?;
    Ok(())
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
    // An instance of version 0.2.0 locks the bytes as they were sent.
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
