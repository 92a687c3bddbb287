//! An error that quotes a request adds no line and no escape sequence to the log.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::routing::post;
use axum::{BoxError, Router};
use futures_util::stream;
use http::request::Parts;
use redlock_core::{Key, Redlock};
use redlock_tests::{Log, own_process};
use tokio::time::timeout;
use tower_redlock::idempotency::{EventId, HEADER, IdempotencyLayer};
use tracing::Level;

use crate::callers::default_callers::interrupt;
use crate::support::{FORGED, assert_escaped};
use crate::test_store::TestStore;
use crate::{Store, Work, keyed, once, send};

fn broken_body() -> Body {
    Body::from_stream(stream::iter([Ok("1"), Err(io::Error::other(FORGED))]))
}

#[tokio::test]
async fn the_error_of_a_request_body_is_escaped() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let app = Work::ungated().app(once(&Store::default()));

    send(&app, keyed("k"), broken_body()).await;

    assert_escaped(&log, "BadBody");
}

#[tokio::test]
async fn the_error_of_a_response_body_is_escaped() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let app = Router::new().route("/", post(async || broken_body())).layer(once(&Store::default()));

    send(&app, keyed("k"), "").await;

    assert_escaped(&log, "the body of this response is not stored");
}

#[tokio::test]
async fn the_reason_for_a_refused_webhook_is_escaped() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let layer = once(&Store::default()).webhooks(EventId::header(HEADER));
    let app = Work::ungated().app(layer.caller(|_: &Parts| Err::<Key, _>(FORGED)));

    send(&app, keyed("k"), "").await;

    assert_escaped(&log, "the delivery of a webhook is refused");
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_store_is_escaped() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let store = TestStore { save_refusal: Some(FORGED), ..TestStore::default() };
    let layer = IdempotencyLayer::new(Redlock::in_memory(), store).shared_between_callers();
    let app = Work::ungated().app(layer.clone());

    send(&app, keyed("k"), "").await;
    layer.detached().finished().await;

    assert_escaped(&log, "the write is repeated");
    assert_escaped(&log, "the request may count as interrupted");
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_recovery_is_escaped() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let layer = once(&Store::default());
    interrupt(&Work::ungated().app(layer.clone()), keyed("k")).await;

    let recovery =
        layer.recovery().run(Duration::ZERO, |_, _| async { Err(BoxError::from(FORGED)) });
    timeout(Duration::from_secs(90), recovery).await.unwrap_err();

    assert_escaped(&log, "the recovery of interrupted requests has failed");
}
