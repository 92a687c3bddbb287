//! Tenants, whose requests lock different keys for the same resource.

use axum::Router;
use axum::extract::Path;
use axum::routing::{any, post};
use http::request::Parts;
use http::{Method, Request, StatusCode};
use redlock_core::{Key, Redlock};
use serde::Deserialize;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::key::KeyRejection;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection, key};

use crate::support::{Client, send, serve};

#[derive(Deserialize)]
struct AccountId(String);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

/// Returns the tenant in a header. A real service takes it from its authentication.
fn tenant(parts: &Parts) -> Result<Option<String>, KeyRejection> {
    match parts.headers.get("x-tenant").map(|tenant| tenant.to_str().unwrap()) {
        None => Err((StatusCode::UNAUTHORIZED, "sign in first").into()),
        Some("operator") => Ok(None),
        Some(tenant) => Ok(Some(tenant.to_owned())),
    }
}

async fn in_scope(scope: LockScope) -> Result<(), Rejection> {
    scope.lock("account:7").await?;
    Ok(())
}

/// An application with one route for each way to lock account 7.
fn accounts(redlock: &Redlock) -> Router {
    let layer = RedlockLayer::new(redlock.clone(), |_: &Parts| "account:7").tenant(tenant);
    let once = IdempotencyLayer::new(redlock.clone(), MemoryRecords::new())
        .shared_between_callers()
        .optional();
    let locked = || any(async |_: Locked<Path<AccountId>>| ());
    Router::new()
        .route("/argument/{id}", locked())
        .route("/inner-layer/{id}", locked().layer(RedlockLayer::scope_only(redlock.clone())))
        .route("/once/{id}", locked().layer(once))
        .route("/scope", post(in_scope))
        .route("/unlocked", any(async || ()))
        .layer(RedlockLayer::scope_only(redlock.clone()).tenant(tenant))
        .route("/layer", any(async || ()).layer(layer))
}

const PATHS: [&str; 5] = ["/argument/7", "/inner-layer/7", "/once/7", "/scope", "/layer"];

#[tokio::test]
async fn the_tenant_is_a_part_of_every_key_that_a_request_locks() {
    let redlock = Redlock::in_memory();
    let mut client = Client::connect(serve(accounts(&redlock)).await).await;
    let mut send = async |path: &str, tenant: &str| {
        // Only requests with a key are handled by the idempotency layer.
        let request = Request::post(path).header("x-tenant", tenant);
        client.send(request.header("idempotency-key", fastrand::u64(..)), "").await.status()
    };

    for (held, tenant) in [("tenant:4:acme:account:7", "acme"), ("account:7", "operator")] {
        let guard = redlock.lock(held).await.unwrap();
        for path in PATHS {
            assert_eq!(send(path, tenant).await, StatusCode::LOCKED, "{path}: {held}");
            assert_eq!(send(path, "globex").await, StatusCode::OK, "{path}: {held}");
        }
        guard.release().await;
    }

    let job = key::of_tenant(&Key::hashed("acme"), &AccountId("7".into()).lock_key());
    assert_eq!(job.as_bytes(), b"tenant:4:acme:account:7");
}

#[tokio::test]
async fn a_request_without_a_tenant_is_rejected_only_if_it_locks_something() {
    let mut client = Client::connect(serve(accounts(&Redlock::in_memory())).await).await;

    for path in PATHS {
        let response = client.send(Request::post(path), "").await;
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED, "{path}");
        let body: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
        assert_eq!(body["detail"], "sign in first");
    }

    assert_eq!(client.send(Request::get("/unlocked"), "").await.status(), StatusCode::OK);

    let preflight = Request::builder().method(Method::OPTIONS).uri("/layer");
    assert_eq!(client.send(preflight, "").await.status(), StatusCode::OK);
}

/// Instances of version 0.2.0 lock this key as well.
#[tokio::test]
async fn the_tenant_is_that_of_the_headers_as_they_were_sent() {
    let redlock = Redlock::in_memory();
    let layer = RedlockLayer::new(redlock.clone(), |_: &Parts| "invoices")
        .tenant(|parts: &Parts| Key::hashed(parts.headers["authorization"].as_bytes()));
    let app = Router::new().route("/", any(async || ())).layer(layer);
    let invoices = key::of_tenant(&Key::hashed("bearer t"), &Key::hashed("invoices"));

    let _held = redlock.lock(invoices).await.unwrap();
    let request = Request::post("/").header("authorization", "bearer t");

    assert_eq!(send(app, request).await.status(), StatusCode::LOCKED);
}
