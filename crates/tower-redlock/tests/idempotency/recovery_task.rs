//! `Recovery::run`, and the responses of axum with which a task completes a request.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::response::IntoResponse;
use axum::routing::post;
use axum::{Json, Router};
use http::StatusCode;
use parking_lot::Mutex;
use tokio::time::sleep;
use tower_redlock::idempotency::{
    Attempt, Existing, IdempotencyLayer, PendingRecord, RecordId, RecordStore,
};

use crate::support::text;
use crate::{Store, keyed, once, send};

const MINUTE: Duration = Duration::from_secs(60);

async fn interrupted(layer: &IdempotencyLayer<Store>, keys: &[&str]) -> Router {
    let lost = async |record: PendingRecord| {
        record.leave_unfinished(StatusCode::GATEWAY_TIMEOUT.into_response())
    };
    let app = Router::new().route("/", post(lost).layer(layer.clone()));
    for key in keys {
        assert_eq!(send(&app, keyed(key), "").await.status(), 504);
    }
    layer.detached().finished().await;
    app
}

#[tokio::test(start_paused = true)]
async fn a_call_that_fails_or_hangs_stops_no_other_recovery_and_is_repeated() {
    let layer = once(&Store::default());
    let app = interrupted(&layer, &["a", "b", "c"]).await;
    let calls = Arc::new(Mutex::new(0));
    let counter = Arc::clone(&calls);
    let _task = tokio::spawn(layer.recovery().run(Duration::ZERO, move |recovery, id| {
        *counter.lock() += 1;
        let call = *counter.lock();
        async move {
            let request = recovery.lock(&id).await?.unwrap();
            match call {
                1 => Err("the provider is down")?,
                2 => pending().await,
                _ => request.complete_with((StatusCode::CREATED, Json(7)).into_response()).await?,
            };
            Ok(())
        }
    }));
    for (after, left, called) in [(MINUTE * 3 / 2, 2, 3), (MINUTE, 0, 5)] {
        sleep(after).await;
        assert_eq!(
            (layer.recovery().unfinished(9).await.unwrap().len(), *calls.lock()),
            (left, called)
        );
    }
    let retry = send(&app, keyed("a"), "").await;
    assert!(retry.status() == 201 && retry.headers()["content-type"] == "application/json");
    assert_eq!(text(retry).await, "7");
}

#[tokio::test(start_paused = true)]
async fn a_recent_request_is_left_to_a_later_pass() {
    let layer = once(&Store::default());
    let _app = interrupted(&layer, &["a"]).await;
    let task = layer.recovery().run(15 * MINUTE, |_, id| async move { panic!("{id} is recent") });
    assert!(tokio::time::timeout(3 * MINUTE, task).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_request_that_has_begun_again_since_the_list_is_not_locked() {
    let store = Store::default();
    let layer = once(&store);
    let _app = interrupted(&layer, &["a"]).await;
    let (id, recent) = store.unfinished(1).await.unwrap()[0];
    let other: RecordId = "ab".repeat(32).parse().unwrap();
    let old = Attempt::new(recent.fingerprint, 1, recent.expires_at);
    store.begin(&other, old, Existing::Keep, None).await.unwrap();
    let (locked, mut were_locked) = tokio::sync::mpsc::channel(1);
    let _task = tokio::spawn(layer.recovery().run(15 * MINUTE, move |recovery, listed| {
        let locked = locked.clone();
        async move {
            let (old, recent) = (recovery.lock(&listed).await?, recovery.lock(&id).await?);
            Ok(locked.send((old.is_some(), recent.is_some())).await?)
        }
    }));
    assert_eq!(were_locked.recv().await, Some((true, false)));
}

#[tokio::test]
async fn a_response_that_is_too_large_leaves_the_request_unfinished() {
    let layer = once(&Store::default()).max_response_body(4);
    let (app, recovery) = (interrupted(&layer, &["a"]).await, layer.recovery());
    let (id, _) = recovery.unfinished(1).await.unwrap()[0];
    let request = recovery.lock(&id).await.unwrap().unwrap();
    let error = request.complete_with("too large").await.unwrap_err().to_string();
    assert!(error.contains("max_response_body"), "{error}");
    assert_eq!(send(&app, keyed("a"), "").await.status(), 409);
}
