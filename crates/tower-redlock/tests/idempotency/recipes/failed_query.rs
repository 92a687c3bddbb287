//! The recipe of `docs/once/idempotency-keys.md#allow-a-retry-after-an-early-error`.

use std::cell::Cell;

use axum::body::Body;
use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use axum::{Json, Router, routing::post};
use http::StatusCode;
use redlock_tests::assert_printed;
use tower::ServiceExt;
use tower_redlock::idempotency::PendingRecord;

use crate::{Store, keyed, once};

type Receipt = u64;

thread_local! {
    static FAILING: Cell<&'static str> = const { Cell::new("") };
    static CHARGES: Cell<u32> = const { Cell::new(0) };
}

// The recipe begins.
async fn pay(record: PendingRecord, Path(order): Path<i64>) -> Result<Json<Receipt>, Response> {
    // Nothing is charged yet, so a retry after this error may run the handler again.
    let cents = load_price(order).await.map_err(|error| record.discard(error.into_response()))?;

    // No `discard` from here on: the card may be charged, even if the provider returns an error.
    let receipt = charge(&record.id().reference(), cents).await;
    receipt.map(Json).map_err(IntoResponse::into_response)
}
// The recipe ends.

async fn load_price(_order: i64) -> Result<u64, StatusCode> {
    if FAILING.get() == "query" { Err(StatusCode::INTERNAL_SERVER_ERROR) } else { Ok(500) }
}

async fn charge(_reference: &str, cents: u64) -> Result<Receipt, StatusCode> {
    CHARGES.set(CHARGES.get() + 1);
    if FAILING.get() == "provider" { Err(StatusCode::BAD_GATEWAY) } else { Ok(cents) }
}

/// Returns the statuses of a payment in which `step` fails, and of its retry.
async fn pay_and_retry(step: &'static str) -> [u16; 2] {
    let layer = once(&Store::default()).shared_between_callers();
    let app = Router::new().route("/{order}", post(pay)).route_layer(layer);
    let send = async |failing| {
        FAILING.set(failing);
        let request = keyed("a").uri("/7").body(Body::empty()).unwrap();
        app.clone().oneshot(request).await.unwrap().status().as_u16()
    };
    [send(step).await, send("").await]
}

#[test]
fn the_guide_has_the_failed_query_that_is_tested() {
    let guide = include_str!("../../../../../docs/once/idempotency-keys.md");
    assert_printed(guide, include_str!("failed_query.rs"));
}

#[tokio::test(start_paused = true)]
async fn the_retry_after_a_failed_query_is_charged() {
    assert_eq!(pay_and_retry("query").await, [500, 200]);
    assert_eq!(CHARGES.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_retry_after_an_error_of_the_provider_is_not_charged_again() {
    assert_eq!(pay_and_retry("provider").await, [502, 409]);
    assert_eq!(CHARGES.get(), 1);
}
