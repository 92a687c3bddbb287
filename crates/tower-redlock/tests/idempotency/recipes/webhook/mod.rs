//! The recipe of `docs/once/webhooks.md`.

#[cfg(all(feature = "postgres", feature = "serve"))]
mod credits;

use std::cell::{Cell, RefCell};
use std::io;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, Router, extract::Request, routing::post};
use futures_util::{future::join_all, stream};
use http::request::Builder;
use http::{HeaderMap, StatusCode, Uri};
use redlock_core::{Key, LockError, Redlock};
use redlock_tests::{Fleet, HANG, Log, assert_printed, eventually, own_process};
use serde_json::json;
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::{EventId, IdempotencyLayer, PendingRecord};
use tower_redlock::layer::OnUnavailable;
use tower_redlock::records::{MemoryRecords, RecordStore};
use tower_redlock::{LockResource, Locked};

use super::{MINUTE, faulty, status_of};
use crate::support::redlock_on;
use crate::{Work, is_replayed, send};

/// The guide's layers around the handler of these tests, which needs no database.
fn stripe(redlock: Redlock, records: impl RecordStore) -> Result<Router, LockError> {
    // The recipe begins.
    let once = IdempotencyLayer::new(redlock, records)
        .webhooks(EventId::field("id"))
        .wait(Duration::from_secs(15)) // events of one object take turns
        .finish_within(Duration::from_secs(60))?; // cancel a handler that hangs
    let app = Router::new().route("/stripe", post(handle)).route_layer(once);
    // The recipe ends.
    Ok(app.route_layer(from_fn(check_signature)))
}

// The recipe begins.
#[derive(serde::Deserialize)]
struct Event {
    id: String,
    #[serde(default)]
    data: serde_json::Value,
    #[serde(default)]
    related_object: serde_json::Value,
}

impl LockResource for Event {
    /// Names the object that the event is about. An event whose object has no id locks only itself.
    fn lock_key(&self) -> Key {
        let related = self.related_object["id"].as_str(); // in Stripe's thin events
        let object = self.data["object"]["id"].as_str().or(related).unwrap_or(&self.id);
        Key::hashed(format!("stripe:{object}"))
    }
}

async fn check_signature(request: Request, next: Next) -> Result<Response, StatusCode> {
    let (parts, body) = request.into_parts();
    let body = match timeout(Duration::from_secs(30), to_bytes(body, 2 * 1024 * 1024)).await {
        Ok(Ok(body)) => body,
        Ok(Err(error)) => {
            tracing::debug!(%error, "the body of a webhook is too large or incomplete");
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        Err(_) => {
            tracing::debug!("the body of a webhook did not arrive in time");
            // So that the sender tries again.
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        }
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
    /// The handler's table, which is meant to have one row for each object.
    static ROWS: RefCell<Vec<serde_json::Value>> = const { RefCell::new(Vec::new()) };
    /// Whether the handler passes the 200 of a skipped delivery through `discard`.
    static DISCARDS: Cell<bool> = const { Cell::new(false) };
}

/// The signature of this sender is a copy of the body.
fn is_signed(headers: &HeaderMap, body: &[u8]) -> bool {
    headers.get("signature").is_some_and(|signature| signature.as_bytes() == body)
}

/// Stripe's second endpoint, for a new API version, has a query.
fn is_skipped(uri: &Uri) -> bool {
    uri.query().is_some()
}

/// Inserts a row for the event's object, unless the table had one before the handler's work.
async fn handle(
    uri: Uri,
    headers: HeaderMap,
    Extension(record): Extension<PendingRecord>,
    event: Locked<Json<Event>>,
) -> Response {
    if is_skipped(&uri) {
        let skipped = StatusCode::OK.into_response();
        return if DISCARDS.get() { record.discard(skipped) } else { skipped };
    }
    RUNS.set(RUNS.get() + 1);
    let object = event.related_object.get("id").unwrap_or_else(|| &event.data["object"]["id"]);
    let has_row = ROWS.with_borrow(|rows| rows.contains(object));
    sleep(Duration::from_millis(20)).await;
    let status = faulty(headers).await;
    if !has_row {
        ROWS.with_borrow_mut(|rows| rows.push(object.clone()));
    }
    status.into_response()
}

fn app() -> Router {
    RUNS.set(0);
    stripe(Redlock::in_memory(), MemoryRecords::new()).unwrap()
}

fn signed() -> Builder {
    signed_for(EVENT)
}

fn signed_for(event: &str) -> Builder {
    let request = Request::post("/stripe").header("signature", event);
    request.header("content-type", "application/json; charset=utf-8")
}

/// Delivers three events with these `data` at once, each to the next of the instances.
async fn deliver_together(
    instances: &[Router],
    data: [serde_json::Value; 3],
    fault: &str,
) -> Vec<Option<u16>> {
    let deliveries = instances.iter().cycle().zip(data).enumerate().map(|(number, (app, data))| {
        let event = json!({ "id": format!("evt_{number}"), "data": data }).to_string();
        status_of(app, signed_for(&event).header("fault", fault), event)
    });
    join_all(deliveries).await
}

#[test]
fn the_guide_has_the_webhook_that_is_tested() {
    assert_printed(include_str!("../../../../../../docs/once/webhooks.md"), include_str!("mod.rs"));
}

#[tokio::test(start_paused = true)]
async fn an_event_is_handled_again_after_an_error_a_panic_or_a_hang_but_not_after_a_slow_success() {
    for (fault, runs) in [("slow", 1), ("error", 2), ("panic", 2), ("hang", 2)] {
        let app = app();
        let first = timeout(MINUTE / 6, status_of(&app, signed().header("fault", fault), EVENT));
        assert_ne!(first.await, Ok(Some(200)), "{fault}");
        for _redelivery in 0..2 {
            sleep(2 * MINUTE).await;
            assert_eq!(status_of(&app, signed(), EVENT).await, Some(200), "{fault}");
            assert_eq!(RUNS.get(), runs, "{fault}");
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
            assert_eq!(response.status(), 401);
            assert!(!is_replayed(&response));
            assert_eq!(RUNS.get(), runs);
        }
        let response = send(&app, signed(), EVENT).await;
        assert_eq!(response.status(), 200);
        assert_eq!(is_replayed(&response), runs == 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_check_of_the_signature_limits_the_time_and_the_size_of_a_body() {
    let stalled = Body::from_stream(stream::pending::<io::Result<Vec<u8>>>());
    assert_eq!(status_of(&app(), signed(), stalled).await, Some(503));
    assert_eq!(status_of(&app(), signed(), vec![0; (2 << 20) + 1]).await, Some(413));
}

#[tokio::test]
async fn three_events_of_one_object_all_succeed_on_three_instances_and_insert_one_row() {
    let fleet = Fleet::start(1).await;
    let instances = [(); 3].map(|()| stripe(redlock_on(&fleet), MemoryRecords::new()).unwrap());
    let data = [(); 3].map(|()| json!({ "object": { "id": "sub_1" } }));
    assert_eq!(deliver_together(&instances, data, "none").await, [Some(200); 3]);
    assert_eq!(ROWS.take(), ["sub_1"]);
}

#[tokio::test(start_paused = true)]
async fn thin_events_take_turns_with_all_events_of_their_object_and_insert_one_row() {
    let app = app();
    let object = json!({ "id": "sub_1" });
    let events = [
        json!({ "id": "evt_1", "related_object": object }),
        json!({ "id": "evt_2", "related_object": object, "data": {} }),
        json!({ "id": "evt_3", "related_object": null, "data": { "object": object } }),
        json!({ "id": "evt_4", "data": { "object": object } }),
    ];

    let bodies = events.map(|event| event.to_string());
    let deliveries = bodies.map(|body| status_of(&app, signed_for(&body), body));

    assert_eq!(join_all(deliveries).await, [Some(200); 4]);
    assert_eq!(ROWS.take(), ["sub_1"]);
}

#[tokio::test(start_paused = true)]
async fn an_event_is_not_handled_while_its_object_is_locked() {
    let redlock = Redlock::in_memory();
    let app = stripe(redlock.clone(), MemoryRecords::new()).unwrap();
    let event = r#"{"id": "evt_1", "data": {"object": {"id": "sub_1"}}}"#;

    let guard = redlock.lock(Key::hashed("stripe:sub_1")).await.unwrap();
    RUNS.set(0);
    assert_eq!(status_of(&app, signed_for(event), event).await, Some(503));
    assert_eq!(RUNS.get(), 0);

    guard.release().await;
    assert_eq!(status_of(&app, signed_for(event), event).await, Some(200));
    assert_eq!(RUNS.get(), 1);
}

/// A slow handler takes longer than the `wait`, so an event that had to wait would get a 503.
#[tokio::test(start_paused = true)]
async fn events_of_different_objects_or_without_an_object_do_not_wait_for_each_other() {
    for data in [
        ["sub_1", "sub_2", "sub_3"].map(|id| json!({ "object": { "id": id } })),
        [(); 3].map(|()| json!({ "object": { "available": [] } })),
        [json!(null), json!({ "object": "text" }), json!([])],
    ] {
        assert_eq!(deliver_together(&[app()], data, "slow").await, [Some(200); 3]);
    }
}

#[tokio::test]
async fn an_event_is_refused_while_redis_is_down_whatever_on_unavailable_says() {
    let fleet = Fleet::start(1).await;
    let once = IdempotencyLayer::new(redlock_on(&fleet), MemoryRecords::new())
        .webhooks(EventId::field("id"))
        .lock(|lock| Ok(lock.on_unavailable(OnUnavailable::RunUnlocked)));
    let work = Work::ungated();
    let app = work.app(once.unwrap());
    let deliver = async || send(&app, Request::post("/"), EVENT).await.status();

    fleet.kill(0);
    assert_eq!(deliver().await, 503);
    assert_eq!(work.times(), 0);

    fleet.restart(0).await;
    eventually(HANG, "a redelivery succeeds", async || deliver().await == 201).await;
    assert_eq!(work.times(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_broken_or_endless_body_without_a_signature_logs_no_warning() {
    own_process!();
    let log = Log::listen(tracing::Level::DEBUG);
    let app = stripe(Redlock::in_memory(), MemoryRecords::new()).unwrap();
    let broken = Body::from_stream(stream::iter([Ok("1"), Err(io::Error::other("cut"))]));
    let endless = Body::from_stream(stream::pending::<io::Result<&str>>());

    for body in [broken, endless] {
        send(&app, http::Request::post("/stripe"), body).await;
    }

    assert_eq!(log.lines("the body of a webhook").len(), 2);
    assert_eq!(log.lines(" WARN ").len(), 0);
}

/// Delivers each of 100 events twice to both endpoints, and returns how often an event was handled.
/// The skipped endpoint is the first for every other event.
async fn handled_of_100_at_two_endpoints(app: &Router) -> usize {
    let mut endpoints = ["/stripe", "/stripe?version=2024-04-10"];
    for number in 0..100 {
        let event = json!({ "id": format!("evt_{number}") }).to_string();
        for _delivery in 0..2 {
            let both =
                endpoints.map(|uri| status_of(app, signed_for(&event).uri(uri), event.clone()));
            assert_eq!(join_all(both).await, [Some(200); 2]);
        }
        endpoints.reverse();
    }
    RUNS.get()
}

/// The guide warns of this.
#[tokio::test(start_paused = true)]
async fn a_handler_that_skips_a_second_endpoint_with_a_plain_200_loses_half_of_the_events() {
    assert_eq!(handled_of_100_at_two_endpoints(&app()).await, 50);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_skips_a_second_endpoint_through_discard_handles_each_event_once() {
    DISCARDS.set(true);

    assert_eq!(handled_of_100_at_two_endpoints(&app()).await, 100);
}

#[tokio::test(start_paused = true)]
async fn each_event_is_handled_once_if_a_second_endpoint_is_skipped_outside_of_the_layer() {
    let skip = async |request: Request, next: Next| {
        if is_skipped(request.uri()) {
            return StatusCode::OK.into_response();
        }
        next.run(request).await
    };
    let app = app().route_layer(from_fn(skip));

    assert_eq!(handled_of_100_at_two_endpoints(&app).await, 100);
}
