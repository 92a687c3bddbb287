//! Requests that lose their lock or their client, time out, or panic.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use axum::routing::any;
use http::StatusCode;
use redlock_core::Redlock;
use redlock_tests::HANG;
use tower_http::catch_panic::CatchPanicLayer;
use tower_http::timeout::TimeoutLayer;
use tower_redlock::LockScope;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::layer::Disconnect;

use super::{interruptible, is_outcome_unknown};
use crate::policy::{Policy, WithPolicy};
use crate::support::{Gate, problem, text};
use crate::test_store::TestStore;
use crate::{Store, Work, is_replayed, keyed, once, send};

/// As one whose lock is lost in that moment.
#[tokio::test]
async fn a_request_that_ends_before_it_has_the_answer_is_not_interrupted() {
    let work = Work::ungated();
    let gate = Gate::default();
    let store = TestStore { begin_gate: Some(gate.clone()), ..TestStore::default() };
    let layer = IdempotencyLayer::new(Redlock::in_memory(), store).shared_between_callers();
    let layer = layer.lock(|lock| Ok(lock.on_disconnect(Disconnect::Cancel))).unwrap();
    let app = work.app(layer.clone());

    tokio::select! {
        _ = send(&app, keyed("k"), "") => panic!("a response before the attempt was stored"),
        () = gate.entered() => {}
    }
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);
    gate.open();
    layer.detached().finished().await;

    assert_eq!(layer.recovery().unfinished(9).await.unwrap().len(), 0);
    assert_eq!(work.times(), 0);
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::CREATED);
}

#[tokio::test(start_paused = true)]
async fn a_write_for_which_its_request_still_waits_has_no_task() {
    let attempts = Gate::default();
    let responses = Gate::default();
    let store = TestStore {
        begin_gate: Some(attempts.clone()),
        save_gate: Some(responses.clone()),
        ..TestStore::default()
    };
    let layer = IdempotencyLayer::new(Redlock::in_memory(), store).shared_between_callers();
    let layer = interruptible(layer);
    let app = Work::ungated().app(layer.clone());
    let count_tasks = async {
        for gate in [attempts, responses] {
            gate.entered().await;
            assert_eq!(layer.detached().len(), 0);
            gate.open();
        }
    };

    let (response, ()) = tokio::join!(send(&app, keyed("k"), ""), count_tasks);

    assert_eq!(response.status(), StatusCode::CREATED);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_loses_its_lock_is_500_and_its_outcome_is_unknown() {
    let work = Work::default();
    let redlock = Redlock::in_memory();
    let store = Store::default();
    let thief = redlock.clone();
    let inside = work.clone();
    let handler = move |scope: LockScope| async move {
        let lease = scope.leases().pop().unwrap();
        thief.unlock(lease.key(), lease.token()).await.unwrap();
        inside.gate.pass().await;
        inside.done.fetch_add(1, Ordering::SeqCst);
    };
    let layer = IdempotencyLayer::new(redlock, Arc::clone(&store))
        .shared_between_callers()
        .lock(|lock| lock.ttl(Duration::from_secs(3)))
        .unwrap();
    let app = Router::new().route("/", any(handler)).layer(layer);

    let lost = send(&app, keyed("k"), "").await;
    assert_eq!(lost.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(problem(lost).await["type"], "https://docs.rs/tower-redlock/#lock-lost");

    work.gate.dropped().await;
    assert_eq!(work.times(), 0);
    assert!(is_outcome_unknown(send(&app, keyed("k"), "").await).await);
}

#[tokio::test(start_paused = true)]
async fn a_response_that_is_being_stored_needs_neither_lock_nor_client() {
    for client_disconnects in [false, true] {
        let gate = Gate::default();
        let store = TestStore { save_gate: Some(gate.clone()), ..TestStore::default() };
        let redlock = Redlock::in_memory();
        let layer =
            interruptible(IdempotencyLayer::new(redlock.clone(), store).shared_between_callers());
        let app = Work::ungated().app(layer.clone());
        let detached = layer.detached();
        let first = app.clone();

        let request = tokio::spawn(async move { send(&first, keyed("k"), "").await });
        gate.entered().await;
        if client_disconnects {
            request.abort();
            assert!(request.await.unwrap_err().is_cancelled());
        } else {
            redlock.shutdown(Duration::ZERO).await;
            let lost = problem(request.await.unwrap()).await;
            assert_eq!(lost["type"], "https://docs.rs/tower-redlock/#lock-lost");
        }
        gate.open();
        detached.finished().await;
        let retry = send(&app, keyed("k"), "").await;

        assert!(is_replayed(&retry), "{client_disconnects}");
        assert_eq!(text(retry).await, "1");
    }
}

#[tokio::test]
async fn a_client_that_disconnects_gets_the_response_when_it_retries() {
    let work = Work::default();
    let layer = once(&Store::default());
    let detached = layer.detached();
    let app = work.app(layer);
    let gone = app.clone();

    let request = tokio::spawn(async move { send(&gone, keyed("k"), "").await });
    work.gate.entered().await;
    request.abort();
    assert!(request.await.unwrap_err().is_cancelled());
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);

    work.gate.open();
    tokio::time::timeout(HANG, detached.finished()).await.expect("the handler ends");
    let answer = send(&app, keyed("k"), "").await;
    assert!(is_replayed(&answer));
    assert_eq!(text(answer).await, "1");
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn after_a_panic_the_outcome_is_unknown_unless_the_work_may_be_repeated() {
    for (policy, retried, times, unfinished) in
        [(Policy::Refuse, 409, 1, 1), (Policy::SafeToRepeat, 201, 2, 0)]
    {
        let work = Work::ungated();
        // After a panic, the lock is released in the background.
        let layer = once(&Store::default()).lock(|lock| Ok(lock.wait(HANG))).unwrap();
        let layer = layer.with_policy(policy);
        let recovery = layer.recovery();
        let app = work.app(layer).layer(CatchPanicLayer::new());

        let panicked = send(&app, keyed("k").header("answer", "666"), "").await;
        assert_eq!(panicked.status(), StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(recovery.unfinished(9).await.unwrap().len(), unfinished, "{policy:?}");

        let retry = send(&app, keyed("k"), "").await;
        assert_eq!(retry.status(), retried, "{policy:?}");
        assert_eq!(work.times(), times, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_exceeds_a_timeout_above_the_layer_gets_its_response_on_the_retry() {
    let work = Work::default();
    let layer = once(&Store::default());
    let detached = layer.detached();
    let status = StatusCode::GATEWAY_TIMEOUT;
    let timeout = TimeoutLayer::with_status_code(status, Duration::from_secs(1));
    let app = work.app(layer).layer(timeout);

    assert_eq!(send(&app, keyed("k"), "").await.status(), status);

    work.gate.open();
    tokio::time::timeout(HANG, detached.finished()).await.expect("the handler ends");
    let answer = send(&app, keyed("k"), "").await;
    assert!(is_replayed(&answer));
    assert_eq!(text(answer).await, "1");
    assert_eq!(work.times(), 1);
}
