//! `IdempotencyLayer::wait`.

use std::time::Duration;

use axum::{Router, routing::post};
use redlock_core::{Redlock, testing::Cluster};
use tokio::time::{Instant, sleep, timeout};
use tower_redlock::LockScope;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;

use crate::{Store, Work, is_replayed, keyed, once, send};

const WAIT: Duration = Duration::from_secs(10);

/// The client's timeout, after which it sends its retry.
const PATIENCE: Duration = Duration::from_secs(4);

/// Sends a payment that takes this long, gives up on it, and returns the status of the retry.
async fn retry_after_a_timeout(layer: IdempotencyLayer, payment: Duration) -> u16 {
    let work = Work::default();
    let app = work.app(layer);
    let client = async {
        timeout(PATIENCE, send(&app, keyed("k"), "")).await.unwrap_err();
        send(&app, keyed("k"), "").await
    };
    let provider = async {
        sleep(payment).await;
        work.gate.open();
    };

    let (retry, ()) = tokio::join!(client, provider);

    assert_eq!(is_replayed(&retry), retry.status() == 201);
    assert!(work.times() <= 1);
    retry.status().as_u16()
}

#[tokio::test(start_paused = true)]
async fn a_retry_gets_the_response_of_a_payment_that_ends_within_the_wait() {
    for (seconds, status) in [(5, 201), (10, 201), (15, 423)] {
        let layer = once(&Store::default()).wait(WAIT);

        let retry = retry_after_a_timeout(layer, Duration::from_secs(seconds)).await;

        assert_eq!(retry, status, "a payment of {seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_wait_by_default() {
    let layer = once(&Store::default());

    assert_eq!(retry_after_a_timeout(layer, Duration::from_secs(5)).await, 423);
}

#[tokio::test(start_paused = true)]
async fn other_settings_of_the_lock_keep_the_wait() {
    let layer = once(&Store::default()).wait(WAIT);
    let layer = layer.lock(|lock| lock.finish_within(Duration::from_secs(60))).unwrap();

    assert_eq!(retry_after_a_timeout(layer, Duration::from_secs(5)).await, 201);
}

#[tokio::test(start_paused = true)]
async fn the_wait_delays_the_503_of_an_outage() {
    let cluster = Cluster::new(1);
    let layer = IdempotencyLayer::new(cluster.redlock(), MemoryRecords::new())
        .shared_between_callers()
        .wait(WAIT);
    let app = Work::ungated().app(layer);
    cluster.server(0).pause();
    let start = Instant::now();

    let response = send(&app, keyed("k"), "").await;

    assert_eq!(response.status(), 503);
    assert!(start.elapsed() > WAIT - Duration::from_secs(1), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_locks_of_the_handler_have_the_wait_too() {
    let redlock = Redlock::in_memory();
    let layer = IdempotencyLayer::new(redlock.clone(), MemoryRecords::new())
        .shared_between_callers()
        .wait(WAIT);
    let handler = async |scope: LockScope| scope.lock("account:7").await.map(drop);
    let app = Router::new().route("/", post(handler)).layer(layer);
    let held = redlock.lock("account:7").await.unwrap();
    let release = async {
        sleep(PATIENCE).await;
        held.release().await;
    };

    let (response, ()) = tokio::join!(send(&app, keyed("k"), ""), release);

    assert_eq!(response.status(), 200);
}
