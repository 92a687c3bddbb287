//! `Recovery::run`, and the responses of axum with which a task completes a request.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use axum::response::IntoResponse;
use axum::routing::post;
use axum::{Json, Router};
use http::StatusCode;
use parking_lot::Mutex;
use redlock_core::Redlock;
use redlock_tests::{Log, own_process};
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::records::{
    Attempt, Existing, Fingerprint, MemoryRecords, RecordId, RecordStore, WriteResult,
};

use crate::callers::default_callers::earlier_with_token;
use crate::policy::{Policy, WithPolicy};
use crate::support::text;
use crate::test_store::TestStore;
use crate::{Store, keyed, once, send};

const MINUTE: Duration = Duration::from_secs(60);

async fn interrupted(layer: &IdempotencyLayer, keys: &[&str]) -> Router {
    let lost = async |record: PendingRecord| {
        record.leave_unfinished(StatusCode::GATEWAY_TIMEOUT.into_response())
    };
    let app = Router::new().route("/", post(lost).layer(layer.clone()));
    for key in keys {
        assert_eq!(send(&app, keyed(key), "").await.status(), 504);
    }
    layer.detached().finished().await;
    app
}

#[tokio::test(start_paused = true)]
async fn a_call_that_fails_or_hangs_stops_no_other_recovery_and_is_repeated() {
    let layer = once(&Store::default());
    let app = interrupted(&layer, &["a", "b", "c"]).await;
    let calls = Arc::new(Mutex::new(0));
    let counter = Arc::clone(&calls);

    let _task = tokio::spawn(layer.recovery().run(Duration::ZERO, move |recovery, id| {
        *counter.lock() += 1;
        let call = *counter.lock();
        async move {
            let request = recovery.lock(&id).await?.unwrap();
            match call {
                1 => Err("the provider is down")?,
                2 => pending().await,
                _ => request.complete_with((StatusCode::CREATED, Json(7)).into_response()).await?,
            };
            Ok(())
        }
    }));

    for (after, left, called) in [(MINUTE * 3 / 2, 2, 3), (MINUTE, 0, 5)] {
        sleep(after).await;
        assert_eq!(layer.recovery().unfinished(9).await.unwrap().len(), left);
        assert_eq!(*calls.lock(), called);
    }

    let retry = send(&app, keyed("a"), "").await;
    assert!(retry.status() == 201 && retry.headers()["content-type"] == "application/json");
    assert_eq!(text(retry).await, "7");
}

#[tokio::test(start_paused = true)]
async fn a_recent_request_is_left_to_a_later_pass() {
    let layer = once(&Store::default());
    let _app = interrupted(&layer, &["a"]).await;
    let mut calls = 0;

    let task = layer.recovery().run(15 * MINUTE, |_, _| {
        calls += 1;
        async { Ok(()) }
    });

    assert!(timeout(3 * MINUTE, task).await.is_err());
    assert_eq!(calls, 0);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_has_begun_again_since_the_list_is_not_locked() {
    let store = Store::default();
    let layer = once(&store);
    let _app = interrupted(&layer, &["a"]).await;
    let (id, recent) = store.unfinished(1).await.unwrap()[0];
    let other: RecordId = "ab".repeat(32).parse().unwrap();
    let old = Attempt::new(recent.fingerprint, 1, recent.expires_at);

    store.begin(&other, old, Existing::Keep, None).await.unwrap();
    let (locked, mut were_locked) = tokio::sync::mpsc::channel(1);
    let _task = tokio::spawn(layer.recovery().run(15 * MINUTE, move |recovery, listed| {
        let locked = locked.clone();
        async move {
            let old = recovery.lock(&listed).await?;
            let recent = recovery.lock(&id).await?;
            Ok(locked.send((old.is_some(), recent.is_some())).await?)
        }
    }));

    assert_eq!(were_locked.recv().await, Some((true, false)));
}

#[tokio::test(start_paused = true)]
async fn a_call_that_panics_stops_no_other_recovery_and_is_repeated() {
    let layer = once(&Store::default());
    let _app = interrupted(&layer, &["a", "b", "c"]).await;
    let mut calls = 0;

    let _task = tokio::spawn(layer.recovery().run(Duration::ZERO, move |recovery, id| {
        calls += 1;
        assert_ne!(calls, 1, "this panic is part of the test");
        async move {
            let request = recovery.lock(&id).await?.unwrap();
            assert_ne!(calls, 2, "this panic is part of the test");
            request.complete_with("paid").await.map(drop)
        }
    }));
    for (after, left) in [(MINUTE / 2, 2), (MINUTE, 0)] {
        sleep(after).await;
        assert_eq!(layer.recovery().unfinished(9).await.unwrap().len(), left);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pass_with_failures_logs_one_warning() {
    own_process!();
    let log = Log::listen(tracing::Level::WARN);
    let layer = once(&Store::default());
    let _app = interrupted(&layer, &["a", "b"]).await;
    let task = layer.recovery().run(Duration::ZERO, async |_, _| Err("no provider".into()));

    timeout(MINUTE / 2, task).await.unwrap_err();

    let warnings = log.lines("no provider");
    assert!(warnings.len() == 1 && warnings[0].contains("failures=2"), "{warnings:?}");
}

/// Runs the task on 100 requests for five and a half minutes, and returns the number of failures in
/// each warning. Each call takes `call_time`, and the first `failing` calls then fail.
async fn reported_failures(call_time: Duration, failing: usize) -> Vec<usize> {
    let log = Log::listen(tracing::Level::WARN);
    let store = Store::default();
    for number in 0..100 {
        let id = format!("{number:064x}").parse().unwrap();
        let attempt = Attempt::new(Fingerprint::from_bytes([0; 32]), number, u64::MAX);
        store.begin(&id, attempt, Existing::Keep, None).await.unwrap();
    }
    let mut calls = 0;
    let task = once(&store).recovery().run(Duration::ZERO, |_, _| {
        calls += 1;
        async move {
            sleep(call_time).await;
            if calls <= failing { Err("no provider".into()) } else { Ok(()) }
        }
    });

    timeout(MINUTE * 11 / 2, task).await.unwrap_err();

    let warnings = log.lines("the recovery of interrupted requests has failed");
    let words = warnings.iter().flat_map(|warning| warning.split_whitespace());
    words.filter_map(|word| word.strip_prefix("failures=")?.parse().ok()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_pass_whose_calls_hang_warns_each_minute() {
    own_process!();
    assert_eq!(reported_failures(60 * MINUTE, 0).await, [1; 5]);
}

#[tokio::test(start_paused = true)]
async fn a_long_pass_counts_the_failures_of_a_minute_in_one_warning() {
    own_process!();
    assert_eq!(reported_failures(MINUTE / 12, 100).await, [12; 5]);
}

#[tokio::test(start_paused = true)]
async fn a_long_pass_reports_an_early_failure_once_while_its_other_calls_succeed() {
    own_process!();
    assert_eq!(reported_failures(MINUTE / 12, 1).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_long_pass_reports_its_remaining_failures_at_its_end() {
    own_process!();
    assert_eq!(reported_failures(MINUTE / 30, 100).await, [30, 30, 30, 10]);
}

/// An alias that is aborted would let a retry with a refreshed token charge again.
#[tokio::test(start_paused = true)]
async fn the_recovery_neither_visits_nor_locks_the_alias_of_an_interrupted_request() {
    let store = Store::default();
    let layer = once(&store);
    earlier_with_token(1).interrupt(&store).await;
    let entries = store.unfinished(9).await.unwrap();
    let [(request, _), (alias, _)] = entries[..] else { panic!("{entries:?}") };
    let mut visited = Vec::new();
    let task = layer.recovery().run(Duration::ZERO, |_, id| {
        visited.push(id);
        async { Ok(()) }
    });

    timeout(MINUTE / 2, task).await.unwrap_err();

    assert_eq!(visited, [request]);
    assert!(layer.recovery().lock(&alias).await.unwrap().is_none());
    assert!(layer.recovery().lock(&request).await.unwrap().is_some());
}

const HOUR: u64 = 3_600;
const MONTH: u64 = 30 * 24 * HOUR;

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Runs one pass with a `min_age` of 15 minutes, which aborts each request.
async fn abort_all(layer: &IdempotencyLayer) -> Vec<WriteResult> {
    let results = Mutex::new(Vec::new());
    let task = layer.recovery().run(15 * MINUTE, |recovery, id| {
        let results = &results;
        async move {
            let written = recovery.lock(&id).await?.ok_or("locked")?.abort().await?;
            results.lock().push(written);
            Ok(())
        }
    });
    assert!(timeout(MINUTE / 2, task).await.is_err());
    results.into_inner()
}

#[tokio::test(start_paused = true)]
async fn a_request_is_not_aborted_while_the_call_of_a_retry_may_be_on_its_way() {
    let store = Store::default();
    let layer = once(&store).rerun_after(Duration::ZERO).keep_for(Duration::MAX);
    let app = interrupted(&layer, &["a"]).await;
    let (id, attempt) = store.unfinished(1).await.unwrap()[0];
    let an_hour_later = async || {
        let old = Attempt::new(attempt.fingerprint, now() - HOUR, attempt.expires_at);
        let token = layer.recovery().lock(&id).await.unwrap().unwrap().lease().fencing_token();
        let old = old.with_latest_at(Some(old.started_at));
        store.begin(&id, old, Existing::Replace, token).await.unwrap();
        sleep(MINUTE).await;
    };

    an_hour_later().await;
    assert_eq!(send(&app, keyed("a"), "").await.status(), 504);
    assert_eq!(abort_all(&layer).await, [WriteResult::Superseded]);
    let refusing = layer.clone().rerun_after(Duration::MAX);
    assert_eq!(abort_all(&refusing).await, [WriteResult::Superseded]);
    assert_eq!(store.unfinished(9).await.unwrap().len(), 1);

    an_hour_later().await;
    assert_eq!(abort_all(&layer).await, [WriteResult::Stored]);
    assert!(store.unfinished(9).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_attempt_without_its_time_is_aborted_only_if_it_cannot_be_recent() {
    let id: RecordId = "ab".repeat(32).parse().unwrap();
    let usual = Duration::from_secs(MONTH);
    let ever = Duration::MAX;

    for (policy, keep_for, expires_at, expected) in [
        (Policy::RerunAtOnce, usual, now() - HOUR + MONTH, WriteResult::Stored),
        (Policy::RerunAtOnce, usual, now() - 60 + MONTH, WriteResult::Superseded),
        (Policy::RerunAtOnce, ever, u64::MAX, WriteResult::Superseded),
        (Policy::Refuse, usual, now() - HOUR + MONTH, WriteResult::Stored),
        (Policy::Refuse, ever, u64::MAX, WriteResult::Stored),
        // A layer with other settings has stored these.
        (Policy::Refuse, usual, now() - 60 + MONTH, WriteResult::Superseded),
        (Policy::Refuse, usual, u64::MAX, WriteResult::Superseded),
    ] {
        let store = Store::default();
        let attempt = Attempt::new(Fingerprint::from_bytes([0; 32]), now() - HOUR, expires_at);

        store.begin(&id, attempt, Existing::Keep, None).await.unwrap();
        assert_eq!(
            abort_all(&once(&store).with_policy(policy).keep_for(keep_for)).await,
            [expected],
            "{policy:?}"
        );

        for (_, left) in store.unfinished(1).await.unwrap() {
            let ages_from_now_on = left.latest_at.is_some_and(|time| time <= now());
            assert!(ages_from_now_on, "{left:?}");
            assert!(left.idle_for() < 15 * MINUTE, "{left:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pass_reaches_a_request_behind_any_number_that_nobody_settles() {
    let store = Store::new(MemoryRecords::new().max_records(20_000));
    for number in 0..10_001 {
        let id = format!("{number:064x}").parse().unwrap();
        let attempt = Attempt::new(Fingerprint::from_bytes([0; 32]), number, u64::MAX);
        store.begin(&id, attempt, Existing::Keep, None).await.unwrap();
    }
    let mut calls = 0;

    let task = once(&store).recovery().run(15 * MINUTE, |_, _| {
        calls += 1;
        async { Ok(()) }
    });

    assert!(timeout(MINUTE / 2, task).await.is_err());
    assert_eq!(calls, 10_001);
}

#[tokio::test]
async fn a_response_that_is_too_large_leaves_the_request_unfinished() {
    let layer = once(&Store::default()).max_response_body(4);
    let app = interrupted(&layer, &["a"]).await;
    let recovery = layer.recovery();

    let (id, _) = recovery.unfinished(1).await.unwrap()[0];
    let request = recovery.lock(&id).await.unwrap().unwrap();
    let error = request.complete_with("too large").await.unwrap_err().to_string();

    assert!(error.contains("max_response_body"), "{error}");
    assert_eq!(send(&app, keyed("a"), "").await.status(), 409);
}

#[tokio::test(start_paused = true)]
async fn each_request_that_a_recovery_completes_or_aborts_is_logged_with_its_id() {
    own_process!();
    let log = Log::listen(tracing::Level::INFO);
    let store = Arc::new(TestStore::default());
    let recovery = IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store)).recovery();
    let lock = async |number: usize| {
        let id = format!("{number:064x}").parse().unwrap();
        let attempt = Attempt::new(Fingerprint::from_bytes([0; 32]), 1, u64::MAX);
        store.begin(&id, attempt, Existing::Keep, None).await.unwrap();
        recovery.lock(&id).await.unwrap().unwrap()
    };

    lock(0).await.complete_with(StatusCode::PAYMENT_REQUIRED).await.unwrap();
    lock(1).await.complete_without_body(StatusCode::CREATED).await.unwrap();
    lock(2).await.abort().await.unwrap();
    store.lost_answers.store(2, Ordering::SeqCst);
    lock(3).await.abort().await.unwrap_err();
    lock(4).await.complete_with("paid").await.unwrap_err();

    // These change nothing.
    store.save_is_superseded.store(true, Ordering::SeqCst);
    lock(5).await.complete_with("paid").await.unwrap();
    drop(lock(6).await);

    let expected =
        ["status=402", "has completed", "has aborted", "may have aborted", "may have completed"];
    let lines = log.lines("the recovery");
    assert_eq!(lines.len(), expected.len(), "{lines:?}");
    for (number, (line, expected)) in lines.iter().zip(expected).enumerate() {
        assert!(line.contains(expected) && line.contains(&format!("id={number:064x}")), "{line}");
    }
}
