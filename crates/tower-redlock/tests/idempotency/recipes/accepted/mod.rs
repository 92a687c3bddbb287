//! The recipe of "Answering slow payments with 202 Accepted" in the API docs of `Recovery`.

use std::time::Duration;

use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use http::header::LOCATION;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use redlock_tests::assert_printed;
use serde_json::json;
use tower_redlock::idempotency::{EventId, IdempotencyLayer, PendingRecord};
use tower_redlock::records::RecordStore;

use super::shop::{
    Booking, CHARGES, DECLINED, Decision, FAILING, PAID, PENDING, amounts, books, charges,
    payments, provider, reset,
};
use crate::support::text;
use crate::test_store::Expiring;
use crate::{Store, is_replayed, keyed, send};

#[derive(serde::Deserialize)]
struct Event {
    reference: String,
    decision: Option<Decision>,
}

include!("handler.rs");

// The recipe begins.
/// The provider's webhook. After an error, the provider delivers the event again.
async fn charge_changed(Json(event): Json<Event>) -> Result<(), StatusCode> {
    book(&event.reference, event.decision).await
}
// The recipe ends.

// The recipe begins.
/// GET /payments/{reference}. Allow it only for the user who owns the payment.
async fn status(Path(reference): Path<String>) -> Result<String, StatusCode> {
    let state = payments::state(&reference).await.map_err(database_failed)?;
    state.ok_or(StatusCode::NOT_FOUND)
}
// The recipe ends.

#[test]
fn the_api_docs_have_the_202_that_is_tested() {
    let docs = include_str!("../../../../src/idempotency/recovery.rs");
    assert_printed(docs, include_str!("handler.rs"));
    assert_printed(docs, include_str!("mod.rs"));
}

fn app<T: RecordStore + Clone>(store: &T) -> Router {
    reset();
    let once = IdempotencyLayer::new(Redlock::in_memory(), store.clone());
    let payment = once.clone().shared_between_callers().rerun_after(Duration::ZERO);
    Router::new()
        .route("/", post(pay).layer(payment.keep_for(Duration::MAX)))
        .route("/payments/{reference}", get(status))
        .route("/events", post(charge_changed).layer(once.webhooks(EventId::field("id"))))
}

/// Accepts a payment, and returns the service after the payment's record has expired or was lost.
async fn app_without_the_record_of(cents: &'static str, is_lost: bool) -> Router {
    let store = Store::default();
    let first = if is_lost { app(&Store::default()) } else { app(&Expiring(store.clone())) };
    let later = app(&store);
    assert_eq!(send(&first, keyed("a"), cents).await.status(), 202);
    later
}

async fn deliver(app: &Router, id: &str, decision: Option<&str>) -> StatusCode {
    let reference = CHARGES.with_borrow(|charges| charges[0].0.clone());
    let event = json!({ "id": id, "reference": reference, "decision": decision });
    let request = Request::post("/events").header("content-type", "application/json");
    send(app, request, event.to_string()).await.status()
}

#[tokio::test(start_paused = true)]
async fn a_202_is_replayed_after_the_decision_and_its_address_has_the_outcome() {
    for decision in ["Paid", "Declined"] {
        let store = Store::default();
        let app = app(&store);

        for (failing, status) in [("open", 503), ("answer", 502), ("search", 502), ("", 202)] {
            FAILING.set(failing);
            assert_eq!(send(&app, keyed("a"), PENDING).await.status(), status);
        }
        assert_eq!(books(), vec![Booking::Open]);
        assert_eq!(store.unfinished(9).await.unwrap(), []);

        for (failing, status) in [("book", 503), ("", 200)] {
            FAILING.set(failing);
            assert_eq!(deliver(&app, "decided", Some(decision)).await, status);
        }
        assert_eq!(deliver(&app, "an older event", None).await, 200);

        let retry = send(&app, keyed("a"), PENDING).await;
        assert!(is_replayed(&retry));
        assert_eq!(retry.status(), 202);
        let state = send(&app, Request::get(retry.headers()[LOCATION].as_bytes()), "").await;
        assert_eq!(text(state).await, format!("Decided({decision})"));
        assert_eq!(charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_arrives_before_the_202_is_booked() {
    for cents in [PAID, PENDING] {
        let app = app(&Store::default());
        if cents == PENDING {
            FAILING.set("answer");
            assert_eq!(send(&app, keyed("a"), cents).await.status(), 502);
            assert_eq!(deliver(&app, "decided", Some("Paid")).await, 200);
        }
        assert_eq!(send(&app, keyed("a"), cents).await.status(), 202);
        assert_eq!(books(), vec![Booking::Decided(Decision::Paid)]);
        assert_eq!(charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_reopen_a_decline_that_the_webhook_has_booked() {
    // The search lags: it shows the charge as pending, or not at all.
    for is_found in [true, false] {
        let app = app(&Store::default());

        FAILING.set("answer");
        assert_eq!(send(&app, keyed("a"), PENDING).await.status(), 502);
        assert_eq!(deliver(&app, "decided", Some("Declined")).await, 200);

        CHARGES.with_borrow_mut(|charges| charges.retain(|_| is_found));
        FAILING.take();
        assert_eq!(send(&app, keyed("a"), PENDING).await.status(), 202);
        assert_eq!(books(), [Booking::Decided(Decision::Declined)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_request_reopens_the_payment_of_an_aborted_one_with_its_own_amount() {
    assert_eq!(send(&app(&Store::default()), keyed("a"), PENDING).await.status(), 202);
    let reference = &CHARGES.take()[0].0;
    for is_declined in [true, false] {
        // An abort leaves a payment without a record.
        let app = app(&Store::default());

        payments::open(reference, 90_000).await.unwrap();
        if is_declined {
            payments::book(reference, &Decision::Declined).await.unwrap();
        } else {
            payments::fail(reference, 1).await.unwrap();
            // This leaves it to the retry to reopen the payment.
            FAILING.set("open");
            assert_eq!(send(&app, keyed("a"), PENDING).await.status(), 503);
        }
        FAILING.take();

        assert_eq!(send(&app, keyed("a"), PENDING).await.status(), 202);
        assert_eq!(books(), [Booking::Open]);
        assert_eq!(payments::cents(reference).await.unwrap(), PENDING.parse().ok());
    }
}

#[tokio::test(start_paused = true)]
async fn another_amount_is_neither_charged_nor_booked_after_the_record_has_expired_or_was_lost() {
    for is_lost in [false, true] {
        for (cents, other) in [(PENDING, "90000"), (PENDING, "0"), (PAID, "90000"), (PAID, "499")] {
            let app = app_without_the_record_of(cents, is_lost).await;

            let refused = send(&app, keyed("a"), other).await;
            let again = send(&app, keyed("a"), other).await;
            assert_eq!(deliver(&app, "decided", Some("Paid")).await, 200);

            assert_eq!(books(), [Booking::Decided(Decision::Paid)]);
            assert_eq!(amounts(), [cents.parse::<u64>().unwrap()]);
            assert_eq!(charges(), 1);
            assert_eq!([refused.status(), again.status()], [422, 422]);
            assert!(!is_replayed(&again));
            assert_eq!(text(refused).await, "this key has another amount\n");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_an_interrupted_request_with_another_amount_is_refused_before_the_search() {
    for is_lost in [false, true] {
        let app = app_without_the_record_of(PENDING, is_lost).await;
        FAILING.set("open");
        assert_eq!(send(&app, keyed("a"), "90000").await.status(), 503);

        FAILING.set("search");
        let retry = send(&app, keyed("a"), "90000").await;

        assert_eq!(amounts(), [700]);
        assert_eq!(retry.status(), 422);
        assert_eq!(charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_pays_another_amount_after_a_decline_is_booked_with_its_own_amount() {
    let app = app_without_the_record_of(DECLINED, true).await;
    FAILING.set("open");
    assert_eq!(send(&app, keyed("a"), PAID).await.status(), 503);

    // The search does not show the decline.
    CHARGES.take();
    FAILING.take();
    assert_eq!(send(&app, keyed("a"), PAID).await.status(), 202);

    assert_eq!(books(), [Booking::Decided(Decision::Paid)]);
    assert_eq!(amounts(), [500]);
}
