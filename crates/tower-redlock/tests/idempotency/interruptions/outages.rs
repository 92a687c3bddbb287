//! Requests while the store or the lock service fails or hangs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::any;
use http::{Request, StatusCode, header};
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer, PendingRecord};

use super::is_outcome_unknown;
use crate::support::{Gate, problem, text};
use crate::test_store::TestStore;
use crate::{Store, Work, is_replayed, keyed, send};

/// A little more than the time for which a late write keeps its request locked.
const LONGEST_WRITE: Duration = Duration::from_secs(31);

#[tokio::test(start_paused = true)]
async fn a_store_failure_is_503_before_the_handler_and_ignored_after_it() {
    let work = Work::ungated();
    let store = Arc::new(TestStore::default());
    let layer =
        IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store)).shared_between_callers();
    let app = work.app(layer.clone());
    let detached = layer.detached();

    store.find_fails.store(true, Ordering::SeqCst);
    let refused = send(&app, keyed("k"), "").await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(refused.headers().contains_key(header::RETRY_AFTER));

    let problem = problem(refused).await;
    assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#records-unavailable");
    assert!(!problem.to_string().contains("10.0.0.7"));
    assert_eq!(work.times(), 0);

    store.find_fails.store(false, Ordering::SeqCst);
    store.begin_fails.store(true, Ordering::SeqCst);
    let refused = send(&app, keyed("k"), "").await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(work.times(), 0);
    store.begin_fails.store(false, Ordering::SeqCst);

    store.save_fails.store(true, Ordering::SeqCst);
    let unrecorded = send(&app, keyed("k"), "").await;
    assert!(!unrecorded.headers().contains_key(EXPIRES_IN));
    assert_eq!(text(unrecorded).await, "1");
    detached.finished().await;
    store.save_fails.store(false, Ordering::SeqCst);
    assert!(is_outcome_unknown(send(&app, keyed("k"), "").await).await);
    assert_eq!(work.times(), 1);
}

/// As a database does that fails over.
#[tokio::test(start_paused = true)]
async fn the_end_of_a_request_is_stored_although_the_answers_of_the_store_are_lost() {
    let work = Work::ungated();
    let store = Arc::new(TestStore::default());
    let inside = work.clone();
    let handler = move |record: PendingRecord, request: Request<Body>| async move {
        let is_refused = request.headers().contains_key("refused");
        let answer = inside.handle(request).await;
        if is_refused { record.discard(answer) } else { answer }
    };
    let layer =
        IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store)).shared_between_callers();
    let app = Router::new().route("/", any(handler)).layer(layer);

    for (request, number, replayed) in [
        (keyed("k").header("refused", "1"), "1", false),
        (keyed("k"), "2", false),
        (keyed("k"), "2", true),
    ] {
        store.lost_answers.store(3, Ordering::SeqCst);
        let answer = send(&app, request, "").await;
        assert_eq!(is_replayed(&answer), replayed);
        assert_eq!(answer.headers().contains_key(EXPIRES_IN), number == "2");
        assert_eq!(text(answer).await, number);
    }
}

/// The outage may be the reason for the error, after a part of the work.
#[tokio::test(start_paused = true)]
async fn an_error_of_the_handler_during_an_outage_of_the_store_is_not_final() {
    for (status, grpc) in [(500, "0"), (200, "14")] {
        let store = Arc::new(TestStore::default());
        store.save_fails.store(true, Ordering::SeqCst);
        let layer = IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store))
            .shared_between_callers();
        let status = StatusCode::from_u16(status).unwrap();
        let fails = any(async move || (status, [("grpc-status", grpc)]));
        let app = Router::new().route("/", fails).layer(layer.clone());

        assert_eq!(send(&app, keyed("k"), "").await.status(), status);

        store.save_fails.store(false, Ordering::SeqCst);
        layer.detached().finished().await;
        assert_eq!(layer.recovery().unfinished(9).await.unwrap().len(), 1, "{grpc}");
    }
}

/// As a database does whose machine has died.
#[tokio::test(start_paused = true)]
async fn a_store_that_hangs_is_a_503_and_keeps_the_request_locked_for_30_seconds() {
    let work = Work::ungated();
    let store = Arc::new(TestStore::default());
    let app = work.app(
        IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store)).shared_between_callers(),
    );

    store.begin_hangs.store(true, Ordering::SeqCst);
    let refused = send(&app, keyed("k"), "").await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(work.times(), 0);

    store.begin_hangs.store(false, Ordering::SeqCst);
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);

    tokio::time::sleep(LONGEST_WRITE).await;
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::CREATED);
}

/// As a database does whose replica confirms late.
#[tokio::test(start_paused = true)]
async fn a_request_that_was_stored_too_late_does_not_count_as_interrupted() {
    for safety in [Safety::Guarded, Safety::Plain] {
        let work = Work::ungated();
        let gate = Gate::default();
        let begin_gate = Some(gate.clone());
        let abort_delay = Duration::from_secs(20);
        let store = TestStore { begin_gate, abort_delay, ..TestStore::default() };
        let redlock = Redlock::new(Config::memory().safety(safety).build().unwrap());
        let layer = IdempotencyLayer::new(redlock, store).shared_between_callers();
        let app = work.app(layer.clone());
        let recovery = layer.recovery();

        assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::SERVICE_UNAVAILABLE);

        gate.open();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);

        layer.detached().finished().await;
        let unfinished = recovery.unfinished(9).await.unwrap();
        assert_eq!(gate.finished(), 1, "{safety:?}");
        assert_eq!(unfinished.len(), 0, "{safety:?}");
        assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::CREATED);
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_never_answers_does_not_keep_tasks_running() {
    let store = TestStore { save_gate: Some(Gate::default()), ..TestStore::default() };
    let layer = IdempotencyLayer::new(Redlock::in_memory(), store).shared_between_callers();
    let app = Work::ungated().app(layer.clone());
    let detached = layer.detached();

    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::CREATED);
    let finished = tokio::time::timeout(Duration::from_secs(600), detached.finished());
    finished.await.expect("the task ends");
}

#[tokio::test(start_paused = true)]
async fn a_response_is_sent_after_five_seconds_if_the_store_hangs() {
    let gate = Gate::default();
    let store = TestStore { save_gate: Some(gate.clone()), ..TestStore::default() };
    let layer = IdempotencyLayer::new(Redlock::in_memory(), store).shared_between_callers();
    let app = Work::ungated().app(layer.clone());
    let detached = layer.detached();

    let start = tokio::time::Instant::now();
    let first = send(&app, keyed("k"), "").await;
    assert_eq!(start.elapsed().as_secs(), 5);
    assert!(!first.headers().contains_key(EXPIRES_IN));
    assert_eq!(text(first).await, "1");
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);

    tokio::time::sleep(3 * LONGEST_WRITE).await;
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);

    gate.open();
    detached.finished().await;
    assert!(is_replayed(&send(&app, keyed("k"), "").await));
}

#[tokio::test]
async fn without_a_lock_service_new_requests_are_503_and_stored_responses_are_replayed() {
    let work = Work::ungated();
    let redlock = Redlock::in_memory();
    let app =
        work.app(IdempotencyLayer::new(redlock.clone(), Store::default()).shared_between_callers());

    assert_eq!(send(&app, keyed("done"), "").await.status(), StatusCode::CREATED);

    redlock.shutdown(Duration::ZERO).await;
    let refused = send(&app, keyed("new"), "").await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(problem(refused).await["type"], "https://docs.rs/tower-redlock/#closing");
    assert!(is_replayed(&send(&app, keyed("done"), "").await));
    assert_eq!(work.times(), 1);
}
