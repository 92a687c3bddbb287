//! A retry that arrives between an abort and its `fail`. The handler answers with a 202, so no
//! later retry or recovery would correct the payment.

use std::time::{Duration, Instant};

use axum::response::{IntoResponse, Response};
use axum::{Router, routing::post};
use http::{StatusCode, header::LOCATION};
use tokio::time::sleep;
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::records::RecordStore;

use super::{MINUTE, Shop, abort_by_hand};
use crate::recipes::shop::{
    Booking, DELAY, Decision, FAILING, PAID, PENDING, amounts, books, charges, payments, provider,
};
use crate::{keyed, send};

include!("../accepted/handler.rs");

// The task holds the lock during its search, which ends after 10 seconds. Its `fail` changes the
// payment after 20 seconds.
const SLOW_CALL: Duration = Duration::from_secs(10);
const DURING_THE_SEARCH: Duration = Duration::from_secs(5);
const DURING_FAIL: Duration = Duration::from_secs(15);
const AFTER_FAIL: Duration = Duration::from_secs(25);

/// Returns a shop with an old request that was interrupted before its charge.
async fn interrupted_shop() -> Shop {
    let shop = Shop::new();
    assert_eq!(shop.pay(PENDING, "call").await, 502);
    shop.two_hours_later().await;
    FAILING.take();
    DELAY.set(SLOW_CALL);
    shop
}

async fn retry_after(pause: Duration, shop: &Shop, cents: &'static str) -> StatusCode {
    let app = Router::new().route("/", post(pay)).layer(shop.once.clone().wait(MINUTE));
    sleep(pause).await;
    send(&app, keyed("order-1"), cents).await.status()
}

#[tokio::test(start_paused = true)]
async fn the_task_leaves_the_pending_charge_of_a_retry_open() {
    let mut states = Vec::new();
    for pause in [DURING_THE_SEARCH, DURING_FAIL, AFTER_FAIL] {
        let shop = interrupted_shop().await;

        let (_, status) = tokio::join!(shop.recover(""), retry_after(pause, &shop, PENDING));

        assert_eq!(status, 202);
        assert_eq!(charges(), 1);
        states.extend(books());
    }
    assert_eq!(states, [Booking::Open; 3]);
}

#[tokio::test(start_paused = true)]
async fn the_task_leaves_a_payment_open_if_its_retry_is_interrupted_and_repeated() {
    for failing in ["open", "call", "answer"] {
        let shop = interrupted_shop().await;
        let retries = async {
            sleep(DURING_FAIL).await;
            assert!(shop.pay(PENDING, failing).await.is_server_error());
            FAILING.take();
            retry_after(Duration::ZERO, &shop, PENDING).await
        };

        let (_, status) = tokio::join!(shop.recover(""), retries);

        assert_eq!(status, 202);
        assert_eq!(charges(), 1);
        assert_eq!(books(), [Booking::Open], "{failing}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_abort_outside_of_the_task_leaves_the_pending_charge_of_a_retry_open() {
    let shop = interrupted_shop().await;
    let (id, _) = shop.store.unfinished(1).await.unwrap()[0];

    let abort = abort_by_hand(&shop, id, Instant::now());
    let (aborted, status) = tokio::join!(abort, retry_after(SLOW_CALL / 2, &shop, PENDING));

    aborted.unwrap();
    assert_eq!(status, 202);
    assert_eq!(books(), [Booking::Open]);
}

#[tokio::test(start_paused = true)]
async fn a_payment_whose_retry_is_interrupted_before_its_charge_fails_in_a_later_pass() {
    let shop = interrupted_shop().await;

    let (_, status) = tokio::join!(shop.recover("call"), retry_after(DURING_FAIL, &shop, PENDING));
    assert_eq!(status, 502);
    assert_eq!(books(), [Booking::Open]);

    shop.two_hours_later().await;
    assert_eq!(shop.recover("").await, 0);
    assert_eq!(books(), [Booking::Failed]);
}

/// The refused request leaves no record, so no later pass would come back to the payment.
#[tokio::test(start_paused = true)]
async fn a_request_that_is_refused_for_its_amount_does_not_keep_the_payment_open() {
    let shop = interrupted_shop().await;

    let (_, status) = tokio::join!(shop.recover(""), retry_after(DURING_FAIL, &shop, PAID));
    assert_eq!(status, 422);
    assert_eq!(books(), [Booking::Failed]);

    assert_eq!(retry_after(Duration::ZERO, &shop, PAID).await, 202);
    assert_eq!(amounts(), [500]);
}
