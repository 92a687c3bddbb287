//! The recipe of the guide to webhooks.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::middleware::{Next, from_fn};
use axum::{Router, extract::Request, response::Response, routing::post};
use futures_util::stream;
use http::request::Builder;
use http::{HeaderMap, StatusCode};
use redlock_core::{LockError, Redlock};
use redlock_tests::assert_printed;
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::{EventId, IdempotencyLayer, MemoryRecords, RecordStore};

use super::{MINUTE, faulty, status_of};
use crate::{is_replayed, send};

// The recipe begins.
fn stripe(redlock: Redlock, records: impl RecordStore) -> Result<Router, LockError> {
    let once = IdempotencyLayer::new(redlock, records)
        .webhooks(EventId::field("id"))
        .lock(|lock| lock.finish_within(Duration::from_secs(60)))?; // stop a handler that hangs
    let app = Router::new().route("/stripe", post(handle)).route_layer(once);
    Ok(app.route_layer(from_fn(check_signature))) // the last layer runs first
}

async fn check_signature(request: Request, next: Next) -> Result<Response, StatusCode> {
    let (parts, body) = request.into_parts();
    let body = match timeout(Duration::from_secs(30), to_bytes(body, 2 * 1024 * 1024)).await {
        Ok(body) => body.map_err(|_| StatusCode::PAYLOAD_TOO_LARGE)?,
        Err(_) => return Err(StatusCode::SERVICE_UNAVAILABLE), // so that the sender tries again
    };
    if !is_signed(&parts.headers, &body) {
        return Err(StatusCode::UNAUTHORIZED);
    }
    Ok(next.run(Request::from_parts(parts, Body::from(body))).await)
}
// The recipe ends.

const EVENT: &str = r#"{"id": "evt_1"}"#;

thread_local! {
    static RUNS: Cell<usize> = const { Cell::new(0) };
}

/// The signature of this sender is a copy of the body.
fn is_signed(headers: &HeaderMap, body: &[u8]) -> bool {
    headers.get("signature").is_some_and(|signature| signature.as_bytes() == body)
}

async fn handle(headers: HeaderMap, event: String) -> StatusCode {
    assert_eq!(event, EVENT);
    RUNS.set(RUNS.get() + 1);
    faulty(headers).await
}

fn app() -> Router {
    RUNS.set(0);
    stripe(Redlock::in_memory(), MemoryRecords::new()).unwrap()
}

fn signed() -> Builder {
    Request::post("/stripe").header("signature", EVENT)
}

#[test]
fn the_guide_has_the_webhook_that_is_tested() {
    assert_printed(include_str!("../../../src/guide/webhooks.md"), include_str!("webhook.rs"));
}

#[tokio::test(start_paused = true)]
async fn an_event_is_handled_again_after_an_error_a_panic_or_a_hang_but_not_after_a_slow_success() {
    for (fault, runs) in [("slow", 1), ("error", 2), ("panic", 2), ("hang", 2)] {
        let app = app();
        let first = timeout(MINUTE / 6, status_of(&app, signed().header("fault", fault), EVENT));
        assert_ne!(first.await, Ok(Some(200)), "{fault}");
        for _redelivery in 0..2 {
            sleep(2 * MINUTE).await;
            assert_eq!(
                (status_of(&app, signed(), EVENT).await, RUNS.get()),
                (Some(200), runs),
                "{fault}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_unsigned_request_neither_runs_the_handler_nor_gets_a_replay() {
    let app = app();
    for runs in [0, 1] {
        for (request, body) in
            [(Request::post("/stripe"), EVENT), (signed(), r#"{"id": "evt_1", "a": 1}"#)]
        {
            let response = send(&app, request, body).await;
            assert_eq!(
                (response.status().as_u16(), is_replayed(&response), RUNS.get()),
                (401, false, runs)
            );
        }
        let response = send(&app, signed(), EVENT).await;
        assert_eq!((response.status().as_u16(), is_replayed(&response)), (200, runs == 1));
    }
}

#[tokio::test(start_paused = true)]
async fn the_check_of_the_signature_limits_the_time_and_the_size_of_a_body() {
    let stalled = Body::from_stream(stream::pending::<io::Result<Vec<u8>>>());
    assert_eq!(status_of(&app(), signed(), stalled).await, Some(503));
    assert_eq!(status_of(&app(), signed(), vec![0; (2 << 20) + 1]).await, Some(413));
}
