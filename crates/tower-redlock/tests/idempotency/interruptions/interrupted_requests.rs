//! Requests whose outcome is unknown, and their recovery.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use axum::response::IntoResponse;
use axum::routing::any;
use http::request::Parts;
use http::{Request, StatusCode};
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, eventually};
use tower_redlock::RedlockLayer;
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer, PendingRecord};
use tower_redlock::records::WriteResult;

use super::interruptible;
use crate::policy::{Policy, WithPolicy};
use crate::support::{Gate, problem, text};
use crate::test_store::TestStore;
use crate::{Store, Work, is_replayed, keyed, once, send};

#[tokio::test]
async fn the_recovery_does_not_lock_a_request_that_is_being_handled() {
    let work = Work::default();
    let layer = once(&Store::default());
    let app = work.app(layer.clone());
    let recovery = layer.recovery();
    let running = app.clone();

    let first = tokio::spawn(async move { send(&running, keyed("k"), "").await });
    work.gate.entered().await;
    let unfinished = recovery.unfinished(10).await.unwrap();
    assert_eq!(unfinished.len(), 1);
    assert!(recovery.lock(&unfinished[0].0).await.unwrap().is_none());

    work.gate.open();
    assert_eq!(text(first.await.unwrap()).await, "1");
    assert!(recovery.lock(&unfinished[0].0).await.unwrap().is_none(), "it has finished");
    assert!(is_replayed(&send(&app, keyed("k"), "").await));
}

/// Otherwise the recovery would lock a different key from the request, and both would charge.
#[tokio::test]
async fn a_tenant_of_an_outer_layer_does_not_change_the_key_of_the_recovery() {
    let work = Work::default();
    let layer = once(&Store::default());
    let tenants = RedlockLayer::scope_only(Redlock::in_memory()).tenant(|_: &Parts| "acme");
    let app = work.app(layer.clone()).layer(tenants);
    let recovery = layer.recovery();

    let running = tokio::spawn(async move { send(&app, keyed("k"), "").await });
    work.gate.entered().await;
    let unfinished = recovery.unfinished(10).await.unwrap();
    assert!(recovery.lock(&unfinished[0].0).await.unwrap().is_none());

    work.gate.open();
    assert_eq!(text(running.await.unwrap()).await, "1");
}

#[tokio::test(start_paused = true)]
async fn duplicates_of_a_request_that_is_being_recovered_are_423() {
    let work = Work::ungated();
    let store = Arc::new(TestStore::default());
    let layer =
        IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store)).shared_between_callers();
    let app = work.app(layer.clone());
    let recovery = layer.recovery();
    store.save_fails.store(true, Ordering::SeqCst);
    send(&app, keyed("k"), "").await;
    layer.detached().finished().await;
    store.save_fails.store(false, Ordering::SeqCst);

    let (id, attempt) = recovery.unfinished(1).await.unwrap()[0];
    let locked = recovery.lock(&id).await.unwrap().unwrap();
    assert_eq!(locked.record().id(), id);
    let since = locked.record().unfinished_since().unwrap();
    assert_eq!(since.duration_since(std::time::UNIX_EPOCH).unwrap().as_secs(), attempt.started_at);
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::LOCKED);
    assert_eq!(locked.abort().await.unwrap(), WriteResult::Stored);
    assert_eq!(text(send(&app, keyed("k"), "").await).await, "2");
}

#[tokio::test]
async fn a_paused_handler_does_not_replace_the_response_of_the_recovery() {
    let work = Work::default();
    let store = Store::default();
    let app = work.app(once(&store));
    let paused = app.clone();
    let first = tokio::spawn(async move { send(&paused, keyed("k"), "").await });
    work.gate.entered().await;
    // This layer has other locks, as if the lock of the paused process had expired.
    let recovery = once(&store).recovery();

    let (id, _) = recovery.unfinished(1).await.unwrap()[0];
    let attempt = recovery.lock(&id).await.unwrap().unwrap();
    assert_eq!(
        attempt.complete(http::Response::new("recovered")).await.unwrap(),
        WriteResult::Stored
    );

    work.gate.open();
    for response in [first.await.unwrap(), send(&app, keyed("k"), "").await] {
        assert_eq!(text(response).await, "recovered");
    }
}

#[tokio::test(start_paused = true)]
async fn the_response_of_the_recovery_is_stored_for_as_long_as_the_interrupted_request_was() {
    let store = Arc::new(TestStore::default());
    store.save_fails.store(true, Ordering::SeqCst);
    let layer =
        IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store)).shared_between_callers();
    let app = Work::ungated().app(layer.clone());
    let recovery = layer.recovery();

    send(&app, keyed("k"), "").await;
    layer.detached().finished().await;
    store.save_fails.store(false, Ordering::SeqCst);
    let (id, _) = recovery.unfinished(1).await.unwrap()[0];
    let attempt = recovery.lock(&id).await.unwrap().unwrap();

    assert_eq!(
        attempt.complete(http::Response::new("recovered")).await.unwrap(),
        WriteResult::Stored
    );

    let retry = send(&app, keyed("k"), "").await;
    let left: u64 = retry.headers()[EXPIRES_IN].to_str().unwrap().parse().unwrap();
    assert!(left > 29 * 24 * 60 * 60, "{left}");
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_request_is_stored_for_at_least_30_days() {
    let day = Duration::from_hours(24);
    for (keep_for, days) in [(Duration::from_secs(1), 30), (day, 30), (60 * day, 60)] {
        let store = TestStore { save_fails: true.into(), ..TestStore::default() };
        let layer = IdempotencyLayer::new(Redlock::in_memory(), store)
            .shared_between_callers()
            .keep_for(keep_for);
        send(&Work::ungated().app(layer.clone()), keyed("k"), "").await;
        let (_, attempt) = layer.recovery().unfinished(1).await.unwrap()[0];
        let stored_for = attempt.expires_at - attempt.started_at;
        assert_eq!(stored_for / day.as_secs(), days, "{keep_for:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_with_a_fencing_token_is_not_recovered_with_plain_locks() {
    let store = Arc::new(TestStore { save_fails: true.into(), ..TestStore::default() });
    let layer = |safety| {
        let config = Config::memory().safety(safety).build().unwrap();
        IdempotencyLayer::new(config, Arc::clone(&store)).shared_between_callers()
    };

    send(&Work::ungated().app(layer(Safety::Guarded)), keyed("k"), "").await;
    let plain = layer(Safety::Plain).recovery();
    let (id, _) = plain.unfinished(1).await.unwrap()[0];
    let error = plain.lock(&id).await.unwrap_err().to_string();

    assert!(error.contains("`Safety::Guarded`"), "{error}");
    assert!(layer(Safety::Guarded).recovery().lock(&id).await.unwrap().is_some());
}

#[tokio::test]
async fn a_request_whose_lock_has_passed_to_another_one_is_503_and_not_handled() {
    let work = Work::ungated();
    let store = TestStore { begin_is_superseded: true.into(), ..TestStore::default() };
    let app = work.app(IdempotencyLayer::new(Redlock::in_memory(), store).shared_between_callers());

    let lost = send(&app, keyed("k"), "").await;

    assert_eq!(lost.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(problem(lost).await["type"], "https://docs.rs/tower-redlock/#lock-lost");
    assert_eq!(work.times(), 0);
}

#[tokio::test]
async fn a_handler_that_takes_a_pending_record_is_500_without_one() {
    let needed = |_: PendingRecord| async {};
    let optional = |record: Option<PendingRecord>| async move { record.is_some().to_string() };
    let routes = || Router::new().route("/needed", any(needed)).route("/optional", any(optional));

    let with_layer = routes().layer(once(&Store::default()).optional());
    for app in [routes(), with_layer.clone()] {
        assert_eq!(send(&app, Request::post("/needed"), "").await.status(), 500);
        assert_eq!(text(send(&app, Request::post("/optional"), "").await).await, "false");
    }

    let keyed = |path| Request::post(path).header("idempotency-key", "k");
    assert_eq!(send(&with_layer, keyed("/needed"), "").await.status(), 200);
    assert_eq!(text(send(&with_layer, keyed("/optional"), "").await).await, "true");
}

#[tokio::test]
async fn without_fencing_tokens_the_retry_of_a_request_that_had_one_is_refused() {
    let store = Store::default();
    let layer = |safety| {
        let redlock = Redlock::new(Config::memory().safety(safety).build().unwrap());
        IdempotencyLayer::new(redlock, Arc::clone(&store))
            .shared_between_callers()
            .rerun_after(Duration::ZERO)
    };
    let unfinished =
        any(async |record: PendingRecord| record.leave_unfinished(StatusCode::OK.into_response()));
    let guarded = Router::new().route("/", unfinished).layer(layer(Safety::Guarded));

    assert_eq!(send(&guarded, keyed("k"), "").await.status(), StatusCode::OK);

    let plain = Work::ungated().app(layer(Safety::Plain));
    assert_eq!(send(&plain, keyed("k"), "").await.status(), StatusCode::CONFLICT);
}

/// Sends a request and disconnects while its handler waits at the gate.
async fn interrupt(work: &Work, app: &Router) {
    let gone = app.clone();
    let request = tokio::spawn(async move { send(&gone, keyed("k"), "").await });
    work.gate.entered().await;
    request.abort();
    work.gate.dropped().await;
}

#[tokio::test]
async fn a_retry_of_an_interrupted_request_is_409_unless_it_may_be_handled() {
    for (policy, status, times) in [
        (Policy::Refuse, 409, 0),
        (Policy::Refuse, 409, 0),
        (Policy::RerunAtOnce, 201, 1),
        (Policy::SafeToRepeat, 201, 1),
    ] {
        for safety in [Safety::Guarded, Safety::Plain] {
            let redlock = Redlock::new(Config::memory().safety(safety).build().unwrap());
            let layer = IdempotencyLayer::new(redlock, Store::default())
                .shared_between_callers()
                .with_policy(policy);
            let work = Work::default();
            let app = work.app(interruptible(layer));

            interrupt(&work, &app).await;
            work.gate.open();
            for _ in 0..2 {
                let retry = send(&app, keyed("k"), "").await;
                assert_eq!(retry.status().as_u16(), status, "{policy:?}, {safety:?}");
            }
            let other = send(&app, keyed("k"), "another payload").await;

            assert_eq!(other.status(), StatusCode::UNPROCESSABLE_ENTITY);
            assert_eq!(work.times(), times, "{policy:?}, {safety:?}");
        }
    }
}

#[tokio::test]
async fn an_interrupted_attempt_stays_recorded_after_retries_without_any_work() {
    let gate = Gate::default();
    let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let inside = gate.clone();
    let see = Arc::clone(&seen);
    let handler = move |record: PendingRecord| async move {
        see.lock().push(record.unfinished_since());
        if record.unfinished_since().is_none() {
            inside.pass().await;
        }
        record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response())
    };
    let layer = interruptible(once(&Store::default())).rerun_after(Duration::ZERO);
    let app = Router::new().route("/", any(handler)).layer(layer);
    let work = Work { gate, ..Work::default() };

    interrupt(&work, &app).await;
    for _ in 0..2 {
        let retry = send(&app, keyed("k"), "").await;
        assert_eq!(retry.status(), StatusCode::SERVICE_UNAVAILABLE);
    }
    let seen = seen.lock().clone();

    assert_eq!(seen.len(), 3);
    assert_eq!(seen[0], None);
    assert!(seen[1].is_some() && seen[1] == seen[2], "{seen:?}");
}

#[tokio::test]
async fn a_recovered_request_gets_its_response_or_is_handled_again() {
    let work = Work::default();
    let layer = interruptible(once(&Store::default()));
    let app = work.app(layer.clone());
    let recovery = layer.recovery();

    for is_done in [false, true] {
        interrupt(&work, &app).await;
        let unfinished = recovery.unfinished(10).await.unwrap();
        let [(id, _)] = unfinished[..] else { panic!("{unfinished:?}") };
        let attempt = eventually(HANG, "the lock is released", async || {
            recovery.lock(&id.to_string().parse().unwrap()).await.unwrap()
        })
        .await;
        let written = if is_done {
            attempt.complete(http::Response::new("recovered")).await
        } else {
            attempt.abort().await
        };

        assert_eq!(written.unwrap(), WriteResult::Stored);
        assert!(recovery.unfinished(10).await.unwrap().is_empty());
        assert!(recovery.lock(&id).await.unwrap().is_none(), "nothing is left to recover");
    }

    let retry = send(&app, keyed("k"), "").await;
    assert!(is_replayed(&retry));
    assert_eq!(text(retry).await, "recovered");
    assert_eq!(work.times(), 0);
}

#[tokio::test]
async fn a_retry_of_a_request_that_its_handler_left_unfinished_is_409_or_a_rerun() {
    for (policy, first, retry) in
        [(Policy::Refuse, "new", "409"), (Policy::RerunAtOnce, "new", "repeated")]
    {
        let handler = async |record: PendingRecord| {
            let earlier = record.unfinished_since();
            let attempt = if earlier.is_some() { "repeated" } else { "new" };
            record.leave_unfinished((StatusCode::GATEWAY_TIMEOUT, attempt).into_response())
        };
        let layer = once(&Store::default()).with_policy(policy);
        let recovery = layer.recovery();
        let app = Router::new().route("/", any(handler)).layer(layer);

        for expected in [first, retry, retry] {
            let answer = text(send(&app, keyed("k"), "").await).await;
            assert!(answer.contains(expected), "{policy:?}: {answer}");
            assert_eq!(recovery.unfinished(9).await.unwrap().len(), 1);
        }
    }
}
