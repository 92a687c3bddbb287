//! Names that a key function locks by their hash, and a handler as a plain string.

use axum::Router;
use axum::routing::post;
use http::{Request, StatusCode, request::Parts};
use redlock_core::{Key, Redlock};
use tower_redlock::{LockScope, RedlockLayer, Rejection, key};

use crate::support::{Gate, send, text};

/// One name for each reason to hash it.
fn names() -> [String; 5] {
    let digest = String::from_utf8(Key::hashed("an image").as_bytes().to_vec()).unwrap();
    ["room:Zürich".into(), "room:Blue Room".into(), "a\tb".into(), "x".repeat(129), digest]
}

fn app_of(layer: RedlockLayer, keys: Vec<Key>) -> Router {
    let handler = async move |scope: LockScope| {
        let leases = scope.lock_all(&keys).await?;
        let are_plain = leases.iter().map(|lease| lease.key()).eq(&keys);
        Ok::<_, Rejection>(are_plain.to_string())
    };
    Router::new().route("/", post(handler)).layer(layer)
}

fn plain(name: impl AsRef<[u8]>) -> Key {
    Key::new(name).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_plain_string_of_a_handler_excludes_a_key_function_with_the_same_name() {
    for name in names() {
        for tenant in [None, Some("acme")] {
            let redlock = Redlock::in_memory();
            let gate = Gate::default();
            let key = name.clone();
            let keyed = RedlockLayer::new(redlock.clone(), move |_: &Parts| key.clone());
            let keyed = keyed.tenant(move |_: &Parts| tenant);
            let by_layer = Router::new().route("/", post(gate.handler())).layer(keyed);
            let unkeyed = RedlockLayer::scope_only(redlock).tenant(move |_: &Parts| tenant);
            let by_handler = app_of(unkeyed, vec![plain(&name)]);

            let holder = tokio::spawn(send(by_layer, Request::post("/")));
            gate.entered().await;
            let refused = send(by_handler.clone(), Request::post("/")).await;
            gate.open();
            holder.await.unwrap();
            let granted = send(by_handler, Request::post("/")).await;

            assert_eq!(refused.status(), StatusCode::LOCKED, "{name} {tenant:?}");
            assert_eq!(granted.status(), StatusCode::OK, "{name} {tenant:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_plain_string_of_a_handler_excludes_a_job_that_does_not_hash_it() {
    for name in names() {
        let redlock = Redlock::in_memory();
        let app = app_of(RedlockLayer::scope_only(redlock.clone()), vec![plain(&name)]);
        let _job = redlock.lock(plain(&name)).await.unwrap();

        assert_eq!(send(app, Request::post("/")).await.status(), StatusCode::LOCKED, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_name_has_the_lease_of_its_plain_key_and_counts_once_for_the_limit() {
    let keys: Vec<Key> = names().iter().map(plain).chain([plain("room:Atrium")]).collect();
    let limited = |max| RedlockLayer::scope_only(Redlock::in_memory()).max_keys(max);

    let fits = send(app_of(limited(keys.len()), keys.clone()), Request::post("/")).await;
    let exceeds = send(app_of(limited(keys.len() - 1), keys), Request::post("/")).await;

    assert_eq!(text(fits).await, "true");
    assert_eq!(exceeds.status(), StatusCode::BAD_REQUEST);
}

#[tokio::test(start_paused = true)]
async fn a_hashed_key_of_a_handler_locks_nothing_else() {
    let redlock = Redlock::in_memory();
    let hashed = Key::hashed("Bearer secret");
    let app = app_of(RedlockLayer::scope_only(redlock.clone()), vec![hashed.clone()]);
    let _name = redlock.lock(plain("Bearer secret")).await.unwrap();
    let _hash_of_hash = redlock.lock(Key::hashed(hashed.as_bytes())).await.unwrap();

    assert_eq!(send(app, Request::post("/")).await.status(), StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn a_handler_may_lock_the_name_that_its_layer_has_locked() {
    let layer = RedlockLayer::new(Redlock::in_memory(), |_: &Parts| "room:Zürich");
    let app = app_of(layer, vec![plain("room:Zürich")]);

    assert_eq!(text(send(app, Request::post("/")).await).await, "true");
}

#[tokio::test(start_paused = true)]
async fn a_string_of_a_job_excludes_a_key_function_with_the_same_name() {
    for name in names() {
        let redlock = Redlock::in_memory();
        let key = name.clone();
        let layer = RedlockLayer::new(redlock.clone(), move |_: &Parts| key.clone());
        let app = Router::new().route("/", post(async || ())).layer(layer);
        let _job = redlock.lock(&name).await.unwrap();

        assert_eq!(send(app, Request::post("/")).await.status(), StatusCode::LOCKED, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_of_a_tenant_excludes_only_the_requests_of_that_tenant() {
    for name in names() {
        let redlock = Redlock::in_memory();
        let key = key::of_tenant(&Key::hashed("acme"), &name.as_str().try_into().unwrap());
        let _job = redlock.lock(key).await.unwrap();

        for (tenant, status) in [("acme", StatusCode::LOCKED), ("other", StatusCode::OK)] {
            let key = name.clone();
            let layer = RedlockLayer::new(redlock.clone(), move |_: &Parts| key.clone());
            let app = Router::new().route("/", post(async || ()));
            let app = app.layer(layer.tenant(move |_: &Parts| tenant));

            assert_eq!(send(app, Request::post("/")).await.status(), status, "{name}");
        }
    }
}
