//! Which requests get the status of `IdempotencyLayer::in_progress`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use http::request::Builder;
use http::{HeaderName, StatusCode, header};
use redlock_core::{Key, Redlock};
use tower_redlock::idempotency::{EventId, IdempotencyLayer};
use tower_redlock::{LockResource, LockScope, Locked, Rejection};

use crate::support::{problem, text};
use crate::{Store, Work, is_replayed, keyed, once, send, upgraded};

#[derive(serde::Deserialize)]
struct Account(String);

impl LockResource for Account {
    fn lock_key(&self) -> Key {
        Key::hashed(&self.0)
    }
}

async fn argument(_: Locked<Path<Account>>) -> StatusCode {
    StatusCode::CREATED
}

async fn own_error(scope: LockScope) -> Result<StatusCode, StatusCode> {
    scope.lock("account").await.map_err(|rejection| rejection.status())?;
    Ok(StatusCode::CREATED)
}

fn event_id() -> EventId {
    EventId::header(HeaderName::from_static("idempotency-key"))
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_own_lock_is_refused_gets_an_error_and_can_be_retried() {
    let redlock = Redlock::in_memory();
    let once = || IdempotencyLayer::new(redlock.clone(), Store::default()).shared_between_callers();

    for (layer, refused) in [
        (once().in_progress(StatusCode::ACCEPTED), 423),
        (once().in_progress(StatusCode::SEE_OTHER), 423),
        (once().in_progress(StatusCode::ACCEPTED).on_rejection(Rejection::status), 423),
        (once().webhooks(event_id()).in_progress(StatusCode::OK), 503),
        (once().in_progress(StatusCode::BAD_REQUEST), 400),
        (once().webhooks(event_id()).in_progress(StatusCode::CONFLICT), 409),
    ] {
        let app = Router::new().route("/", post(own_error)).route("/{id}", post(argument));
        let app = app.layer(layer);

        for path in ["/account", "/"] {
            let held = redlock.lock("account").await.unwrap();
            let first = send(&app, keyed("k").uri(path), "").await;
            held.release().await;
            let retry = send(&app, keyed("k").uri(path), "").await;

            assert_eq!(first.status(), refused, "{path}");
            assert_eq!(retry.status(), 201, "{path}");
        }
    }
}

/// Returns the status of a request that arrives while one with the key `k` and the body `5` runs.
async fn status_beside_the_first(
    layer: IdempotencyLayer,
    request: Builder,
    body: &'static str,
) -> StatusCode {
    let work = Work::default();
    let app = work.app(layer.in_progress(StatusCode::ACCEPTED));
    let second = async {
        work.gate.entered().await;
        let response = send(&app, request, body).await;
        work.gate.open();
        response
    };

    let (first, second) = tokio::join!(send(&app, keyed("k"), "5"), second);

    assert_eq!(first.status(), 201);
    second.status()
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_gets_a_status_below_400() {
    for (layer, body) in [
        (once(&Store::default()), "5"),
        (once(&Store::default()).safe_to_repeat(), "5"),
        (once(&Store::default()).on_rejection(Rejection::status), "5"),
        (once(&Store::default()).webhooks(event_id()), "another counter"),
        (upgraded(&Store::default()), "5"),
        (upgraded(&Store::default()).safe_to_repeat(), "5"),
    ] {
        assert_eq!(status_beside_the_first(layer, keyed("k"), body).await, 202);
    }
}

#[tokio::test(start_paused = true)]
async fn other_content_under_the_same_key_is_no_duplicate() {
    let layer = once(&Store::default());

    assert_eq!(status_beside_the_first(layer, keyed("k"), "700").await, 423);
}

#[tokio::test]
async fn a_duplicate_of_a_running_request_is_423_or_409_or_waits_for_its_response() {
    let work = Work::default();
    let store = Store::default();
    let redlock = Redlock::in_memory();
    let layer =
        || IdempotencyLayer::new(redlock.clone(), Arc::clone(&store)).shared_between_callers();
    let app = work.app(layer());
    let first = tokio::spawn(async move { send(&app, keyed("k"), "").await });
    work.gate.entered().await;
    let locked = send(&work.app(layer()), keyed("k"), "").await;
    assert_eq!(locked.status(), StatusCode::LOCKED);
    assert!(locked.headers().contains_key(header::RETRY_AFTER));
    assert_eq!(problem(locked).await["status"], 423);

    let conflict = send(&work.app(layer().in_progress(StatusCode::CONFLICT)), keyed("k"), "").await;
    assert_eq!(conflict.status(), StatusCode::CONFLICT);
    assert!(conflict.headers().contains_key(header::RETRY_AFTER));
    assert_eq!(problem(conflict).await["status"], 409);

    let waits = layer().lock(|lock| Ok(lock.wait(Duration::from_secs(60)))).unwrap();
    let app = work.app(waits);
    let waiting = tokio::spawn(async move { send(&app, keyed("k"), "").await });
    tokio::task::yield_now().await;
    work.gate.open();
    assert_eq!(text(first.await.unwrap()).await, "1");
    let waited = waiting.await.unwrap();
    assert!(is_replayed(&waited));
    assert_eq!(text(waited).await, "1");
    assert_eq!(work.times(), 1);
}
