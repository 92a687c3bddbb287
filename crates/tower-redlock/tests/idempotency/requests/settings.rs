//! Settings that would drop or defeat another one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use http::request::Parts;
use http::{HeaderName, Method, Request, StatusCode};
use redlock_core::Redlock;
use tower_redlock::idempotency::{EXPIRES_IN, EventId, HEADER, IdempotencyLayer};
use tower_redlock::{LockScope, RedlockLayer};

use crate::{Store, Work, is_replayed, keyed, once, send};

type Setting = fn(IdempotencyLayer) -> IdempotencyLayer;

const DAY: Duration = Duration::from_hours(24);

const REPLACED_BY_WEBHOOKS: [(&str, Setting); 12] = [
    ("keep_for", |layer| layer.keep_for(Duration::MAX)),
    ("keep_for", |layer| layer.keep_for(DAY)),
    ("rerun_after", |layer| layer.rerun_after(Duration::MAX)),
    ("rerun_after", |layer| layer.rerun_after(DAY)),
    ("safe_to_repeat", |layer| layer.safe_to_repeat()),
    ("record_if", |layer| layer.record_if(|_| true)),
    ("fingerprint", |layer| layer.fingerprint(|_, body| body.to_vec())),
    ("fingerprint_headers", |layer| layer.fingerprint_headers([HEADER])),
    ("key_header", |layer| layer.key_header(HEADER)),
    ("key_field", |layer| layer.key_field("/data/id")),
    ("key_from", |layer| layer.key_from("the query", |parts, _| parts.uri.query().map(Into::into))),
    ("in_progress", |layer| layer.in_progress(StatusCode::CONFLICT)),
];

fn panic_of(build: impl FnOnce() -> IdempotencyLayer) -> Option<String> {
    let panic = catch_unwind(AssertUnwindSafe(build)).err()?;
    Some(*panic.downcast().unwrap())
}

#[test]
fn webhooks_panics_with_the_name_of_a_setting_that_it_would_replace() {
    for (name, setting) in REPLACED_BY_WEBHOOKS {
        let layer = setting(once(&Store::default())).optional();

        let message = panic_of(|| layer.webhooks(EventId::field("id"))).expect(name);

        assert!(message.contains(&format!("`{name}`")), "{message}");
    }
}

#[test]
fn each_setting_may_follow_webhooks() {
    for (name, setting) in REPLACED_BY_WEBHOOKS {
        let layer = once(&Store::default()).webhooks(EventId::field("id"));

        assert_eq!(panic_of(|| setting(layer)), None, "{name}");
    }
}

#[tokio::test]
async fn webhooks_accepts_earlier_settings_that_stay_as_they_are() {
    let layer = once(&Store::default())
        .service("shop")
        .methods([Method::POST])
        .wait(DAY)
        .max_request_body(10)
        .keep_for(30 * DAY)
        .rerun_after(Duration::ZERO)
        .in_progress(StatusCode::SERVICE_UNAVAILABLE)
        .key_field("/id");
    let app = Work::ungated().app(layer.webhooks(EventId::field("id")));

    send(&app, Request::post("/"), r#"{"id":1}"#).await;

    assert!(is_replayed(&send(&app, Request::post("/"), r#"{"id":1}"#).await));
    assert_eq!(send(&app, Request::post("/"), r#"{"id":1000}"#).await.status(), 413);
}

#[test]
fn keep_for_panics_below_a_second() {
    for keep_for in [Duration::ZERO, Duration::from_millis(999)] {
        let message = panic_of(|| once(&Store::default()).keep_for(keep_for)).unwrap();

        assert!(message.contains(&format!("`keep_for` is {keep_for:?}")), "{message}");
        assert!(message.contains("`Duration::MAX`"), "{message}");
    }
}

#[tokio::test]
async fn keep_for_accepts_a_second_and_forever() {
    for keep_for in [Duration::from_secs(1), Duration::MAX] {
        let app = Work::ungated().app(once(&Store::default()).keep_for(keep_for));

        assert!(send(&app, keyed("k"), "").await.headers().contains_key(EXPIRES_IN));
    }
}

#[tokio::test]
async fn unrecorded_headers_adds_to_the_default_and_to_earlier_calls() {
    let secrets = ["set-cookie", "x-csrf-token", "x-upload-token", "x-download-token"];
    let handler = async move || (secrets.map(|name| (name, "secret")), [("location", "/7")]);
    let layer = once(&Store::default())
        .unrecorded_headers([HeaderName::from_static("x-upload-token")])
        .unrecorded_headers([HeaderName::from_static("x-download-token")])
        .unrecorded_headers([]);
    let app = Router::new().route("/", post(handler)).layer(layer);

    let first = send(&app, keyed("k"), "").await;
    let retry = send(&app, keyed("k"), "").await;

    assert!(is_replayed(&retry));
    assert_eq!(retry.headers()["location"], "/7");
    for name in secrets {
        assert!(first.headers().contains_key(name), "{name}");
        assert!(!retry.headers().contains_key(name), "{name}");
    }
}

#[test]
#[should_panic = "set it on a `RedlockLayer::scope_only` inside of this layer"]
fn a_tenant_on_the_lock_of_the_layer_is_refused() {
    let _layer = once(&Store::default()).lock(|lock| Ok(lock.tenant(|_: &Parts| "acme")));
}

#[tokio::test]
async fn a_tenant_on_a_lock_layer_applies_to_requests_with_and_without_a_key() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("tenant:4:acme:account").await.unwrap();
    let tenant = RedlockLayer::scope_only(redlock.clone()).tenant(|_: &Parts| "acme");
    let once = IdempotencyLayer::new(redlock, Store::default()).shared_between_callers();
    let once = once.optional().lock(|lock| lock.ttl(Duration::from_secs(10))).unwrap();
    let handler = async |scope: LockScope| scope.lock("account").await.map(drop);
    let routes = Router::new().route("/", post(handler));
    let inside = routes.clone().layer(tenant.clone()).layer(once.clone());
    let outside = routes.layer(once).layer(tenant);

    for (app, key) in [(inside, "a"), (outside, "b")] {
        assert_eq!(send(&app, keyed(key), "").await.status(), 423);
        assert_eq!(send(&app, Request::post("/"), "").await.status(), 423);
    }
}
