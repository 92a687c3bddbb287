//! What stays in the store if a write fails, is confirmed late, or meets another request's entry.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use crate::policy::Policy::{Refuse, RerunAtOnce, SafeToRepeat};
use axum::Router;
use axum::routing::{any, post};
use futures_util::future::join_all;
use http::{Response, StatusCode};
use redlock_core::config::Safety;
use redlock_core::config::Safety::{Guarded, Plain};
use redlock_core::{Config, Redlock};
use redlock_tests::own_process;
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer};
use tower_redlock::layer::Disconnect;
use tower_redlock::records::RecordStore;

use crate::callers::default_callers::interrupt;
use crate::policy::{Policy, WithPolicy};
use crate::support::{Gate, text};
use crate::test_store::TestStore;
use crate::{Work, is_replayed, keyed, send};

const SECOND: Duration = Duration::from_secs(1);

fn locks(safety: Safety) -> Redlock {
    Redlock::new(Config::memory().safety(safety).build().unwrap())
}

/// Each layer has its own locks, so two of them act like two holders of one lock.
fn layer<T: RecordStore + Clone>(store: &T, safety: Safety, policy: Policy) -> IdempotencyLayer {
    IdempotencyLayer::new(locks(safety), store.clone()).shared_between_callers().with_policy(policy)
}

/// Returns a store whose writes of attempts wait at the gate.
fn slow_store() -> (Arc<TestStore>, Gate) {
    let gate = Gate::default();
    (Arc::new(TestStore { begin_gate: Some(gate.clone()), ..TestStore::default() }), gate)
}

fn silent_store() -> TestStore {
    TestStore { begin_is_silent: true.into(), ..TestStore::default() }
}

async fn attempts(store: &TestStore) -> usize {
    store.unfinished(usize::MAX).await.unwrap().len()
}

#[tokio::test(start_paused = true)]
async fn a_retry_whose_attempt_is_not_confirmed_in_time_keeps_the_trace_of_the_first_charge() {
    for safety in [Guarded, Plain] {
        for (is_late, fails) in [(false, true), (true, false), (true, true)] {
            let (store, gate) = slow_store();
            let work = Work::ungated();
            let redlock = locks(safety);
            let first = IdempotencyLayer::new(redlock.clone(), store.records.clone())
                .shared_between_callers();
            interrupt(&work.app(first), keyed("k")).await;
            sleep(SECOND).await;

            let layer = IdempotencyLayer::new(redlock, Arc::clone(&store)).shared_between_callers();
            let app = work.app(layer.clone().with_policy(RerunAtOnce));
            store.begin_fails.store(fails, SeqCst);
            if !is_late {
                gate.open();
            }
            assert_eq!(send(&app, keyed("k"), "").await.status(), 503);
            gate.open();
            layer.detached().finished().await;
            let case = format!("{safety:?}, late: {is_late}, fails: {fails}");
            assert_eq!(attempts(&store).await, 1, "{case}");
            assert_eq!(work.times(), 1, "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_whose_reply_never_comes_is_removed_before_its_key_is_unlocked() {
    // With `previously_without_caller`, the lookup and the write are separate calls.
    for looks_up_first in [false, true] {
        for patience in [SECOND, 10 * SECOND] {
            let store = Arc::new(silent_store());
            let work = Work::ungated();
            let layer = layer(&store, Guarded, Refuse);
            let layer = if looks_up_first { layer.previously_without_caller() } else { layer };
            let layer = layer.lock(|lock| Ok(lock.on_disconnect(Disconnect::Cancel))).unwrap();
            let app = work.app(layer.clone());

            _ = timeout(patience, send(&app, keyed("k"), "")).await;
            assert_eq!(attempts(&store).await, 1);
            assert_eq!(work.times(), 0);

            store.begin_is_silent.store(false, SeqCst);
            sleep(29 * SECOND).await;
            assert_eq!(attempts(&store).await, 0);

            sleep(2 * SECOND).await;
            assert_eq!(send(&app, keyed("k"), "").await.status(), 201);

            layer.detached().finished().await;
            assert!(is_replayed(&send(&app, keyed("k"), "").await));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_without_a_reply_keeps_the_trace_of_an_earlier_handler() {
    for safety in [Guarded, Plain] {
        for is_unseen in [false, true] {
            let store = Arc::new(silent_store());
            let work = Work::ungated();
            let redlock = locks(safety);
            let first = IdempotencyLayer::new(redlock.clone(), store.records.clone())
                .shared_between_callers();

            interrupt(&work.app(first), keyed("k")).await;
            sleep(SECOND).await;
            store.finds_nothing.store(is_unseen, SeqCst);
            let retry = IdempotencyLayer::new(redlock, Arc::clone(&store)).shared_between_callers();
            let app = work.app(retry.clone().with_policy(RerunAtOnce));
            assert_eq!(send(&app, keyed("k"), "").await.status(), 503);

            retry.detached().finished().await;
            assert_eq!(attempts(&store).await, 1, "{safety:?}, unseen: {is_unseen}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_without_a_reply_keeps_the_trace_of_a_later_handler() {
    for safety in [Guarded, Plain] {
        // The removal arrives after the retry has begun.
        let store = Arc::new(TestStore { abort_delay: 25 * SECOND, ..silent_store() });
        let layer = layer(&store, safety, RerunAtOnce);
        let app = Work::ungated().app(layer.clone());

        assert_eq!(send(&app, keyed("k"), "").await.status(), 503);

        store.begin_is_silent.store(false, SeqCst);
        sleep(31 * SECOND).await;
        interrupt(&app, keyed("k")).await;
        layer.detached().finished().await;
        assert_eq!(attempts(&store).await, 1, "{safety:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_attempt_is_removed_and_only_a_very_late_one_costs_a_second_call() {
    for (seconds, calls) in [(14, 1), (16, 2), (100, 2)] {
        let (store, gate) = slow_store();
        let app = Work::ungated().app(layer(&store, Guarded, Refuse));

        assert_eq!(send(&app, keyed("k"), "").await.status(), 503);

        sleep(seconds * SECOND).await;
        gate.open();
        sleep(SECOND).await;
        assert_eq!(attempts(&store).await, 0, "{seconds} s");
        assert_eq!(store.aborts.load(SeqCst), calls, "{seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn early_removals_are_tried_once_and_do_not_crowd_out_a_response() {
    // The limit on repeated writes is shared by the whole process.
    own_process!();
    let store = Arc::new(TestStore { abort_fails: true.into(), ..silent_store() });
    let app = Work::ungated().app(layer(&store, Guarded, Refuse));

    join_all((0..1000).map(|key| send(&app, keyed(&key.to_string()), ""))).await;
    sleep(20 * SECOND).await;
    store.begin_is_silent.store(false, SeqCst);
    store.save_fails.store(true, SeqCst);
    assert_eq!(send(&app, keyed("k"), "").await.status(), 201);

    store.save_fails.store(false, SeqCst);
    sleep(60 * SECOND).await;
    assert!(is_replayed(&send(&app, keyed("k"), "").await));
    assert_eq!(store.aborts.load(SeqCst), 1000);
}

#[tokio::test(start_paused = true)]
async fn a_late_attempt_does_not_remove_that_of_the_next_holder() {
    for safety in [Guarded, Plain] {
        for (policy, fails) in [(Refuse, false), (Refuse, true), (RerunAtOnce, false)] {
            let (store, gate) = slow_store();
            let redlock = locks(safety);
            let slow =
                IdempotencyLayer::new(redlock.clone(), Arc::clone(&store)).shared_between_callers();
            let app = Work::ungated().app(slow.clone().with_policy(policy));

            assert_eq!(send(&app, keyed("k"), "").await.status(), 503);

            // The write keeps its key locked for only 30 seconds.
            sleep(60 * SECOND).await;
            let next =
                IdempotencyLayer::new(redlock, store.records.clone()).shared_between_callers();
            interrupt(&Work::ungated().app(next), keyed("k")).await;
            store.begin_fails.store(fails, SeqCst);
            gate.open();
            slow.detached().finished().await;
            assert_eq!(attempts(&store).await, 1, "{safety:?}, {policy:?}, fails: {fails}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn without_fencing_tokens_a_late_attempt_stays_if_a_retry_may_replace_it() {
    let gate = Gate::default();
    let begin_gate = Some(gate.clone());
    let abort_delay = 60 * SECOND;
    let store = Arc::new(TestStore { begin_gate, abort_delay, ..TestStore::default() });
    let layer = layer(&store, Plain, RerunAtOnce);
    let app = Work::ungated().app(layer.clone());

    assert_eq!(send(&app, keyed("k"), "").await.status(), 503);

    gate.open();
    sleep(abort_delay - SECOND).await;
    interrupt(&app, keyed("k")).await;
    layer.detached().finished().await;
    assert_eq!(attempts(&store).await, 1);
}

#[tokio::test(start_paused = true)]
async fn without_fencing_tokens_a_removal_is_not_repeated_because_it_could_hit_the_next_attempt() {
    let store = Arc::new(TestStore { lost_answers: usize::MAX.into(), ..TestStore::default() });
    let layer = layer(&store, Plain, Refuse).record_if(|_| false);
    let app = Work::ungated().app(layer.clone());

    assert_eq!(send(&app, keyed("k").header("answer", 429), "").await.status(), 429);
    assert_eq!(attempts(&store).await, 0);

    interrupt(&Work::ungated().app(self::layer(&store, Plain, Refuse)), keyed("k")).await;
    layer.detached().finished().await;
    assert_eq!(attempts(&store).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_save_is_repeated_only_if_it_cannot_end_the_attempt_of_a_retry() {
    for (safety, policy, is_repeated) in [
        (Guarded, Refuse, true),
        (Plain, Refuse, true),
        (Guarded, RerunAtOnce, true),
        (Plain, RerunAtOnce, false),
        (Guarded, SafeToRepeat, false),
    ] {
        let store = Arc::new(TestStore { save_fails: true.into(), ..TestStore::default() });
        let layer = layer(&store, safety, policy);
        let app = Work::ungated().app(layer.clone());

        assert_eq!(send(&app, keyed("k"), "").await.status(), 201);

        store.save_fails.store(false, SeqCst);
        layer.detached().finished().await;
        let retry = send(&app, keyed("k"), "").await;
        assert_eq!(is_replayed(&retry), is_repeated, "{safety:?}, {policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_save_does_not_take_the_response_of_another_holder_for_its_own() {
    let store = Arc::new(TestStore { save_fails: true.into(), ..TestStore::default() });
    let app = Work::ungated().app(layer(&store, Plain, Refuse));

    let recovers = async {
        sleep(SECOND).await;
        let recovery = layer(&store.records, Plain, Refuse).recovery();
        let (id, _) = recovery.unfinished(1).await.unwrap()[0];
        let attempt = recovery.lock(&id).await.unwrap().unwrap();
        attempt.complete(Response::new("recovered")).await.unwrap();
        store.save_fails.store(false, SeqCst);
    };
    let (response, ()) = tokio::join!(send(&app, keyed("k"), ""), recovers);

    assert_eq!(text(response).await, "recovered");
}

#[tokio::test(start_paused = true)]
async fn a_superseded_response_gives_way_only_to_a_success_of_the_same_request() {
    for (body, status, grpc, gives_way) in [
        ("10", StatusCode::OK, "0", true),
        ("99", StatusCode::OK, "0", false),
        ("10", StatusCode::PAYMENT_REQUIRED, "0", false),
        ("10", StatusCode::OK, "14", false),
    ] {
        let store = Arc::new(TestStore::default());
        let work = Work::default();
        let app = work.app(layer(&store, Plain, SafeToRepeat));
        let other = post(async move || (status, [("grpc-status", grpc)], "other"));
        let other = Router::new().route("/", other).layer(layer(&store, Plain, SafeToRepeat));

        let overtakes = async {
            work.gate.entered().await;
            send(&other, keyed("k"), body).await;
            work.gate.open();
        };
        let request = send(&app, keyed("k"), "10");
        let (response, ()) = tokio::join!(request, overtakes);

        let case = format!("{body}, {status}, gRPC {grpc}");
        assert_eq!(response.headers().contains_key(EXPIRES_IN), gives_way, "{case}");
        assert_eq!(text(response).await, if gives_way { "other" } else { "1" }, "{case}");
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test(start_paused = true)]
async fn a_key_does_not_stay_locked_for_the_removal_of_an_attempt_that_the_database_has_refused() {
    use sqlx::{Connection, SqliteConnection};

    for is_late in [false, true] {
        let mut database = SqliteConnection::connect("sqlite::memory:").await.unwrap();
        let refused = sqlx::raw_sql("DELETE FROM missing").execute(&mut database).await;
        let (store, gate) = slow_store();
        *store.begin_refusal.lock() = Some(refused.unwrap_err().into());
        store.abort_fails.store(true, SeqCst);
        let app = Work::ungated().app(layer(&store, Guarded, Refuse));

        if !is_late {
            gate.open();
        }
        assert_eq!(send(&app, keyed("k"), "").await.status(), 503);

        gate.open();
        sleep(SECOND).await;
        assert_eq!(send(&app, keyed("k"), "").await.status(), 201, "late: {is_late}");
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_database_that_refuses_an_attempt_still_returns_the_response_of_a_duplicate() {
    use http::HeaderMap;
    use sqlx::sqlite::SqlitePoolOptions;
    use tower_redlock::records::{Attempt, Begun, Entry, Fingerprint, Record, SqlRecords};

    let pool = SqlitePoolOptions::new().max_connections(1).acquire_timeout(redlock_tests::HANG);
    let pool = pool.connect("sqlite::memory:").await.unwrap();
    let store = SqlRecords::from_pool(pool.clone());
    store.create_table().await.unwrap();
    let [paid, new] = ["a", "b"].map(|digit| digit.repeat(64).parse().unwrap());
    let fingerprint = Fingerprint::from_bytes([0; 32]);
    let record = Record::new(fingerprint, StatusCode::CREATED, HeaderMap::new(), None, u64::MAX);
    store.save(&paid, record, None).await.unwrap();
    sqlx::raw_sql("PRAGMA query_only = ON").execute(&pool).await.unwrap();

    let attempt = Attempt::new(fingerprint, 1, u64::MAX);
    let found = store.find_or_begin(&paid, attempt, None).await;
    assert_matches!(found, Ok(Begun::Found(Entry::Finished(_))));
    store.find_or_begin(&new, attempt, None).await.unwrap_err();
}

/// The second handler finds the work of the first one done, and may refuse it.
#[tokio::test]
async fn a_response_that_is_stored_while_a_retry_is_handled_answers_the_retry() {
    let store = Arc::new(TestStore::default());
    let layer =
        IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store)).shared_between_callers();
    let layer = layer.with_policy(SafeToRepeat);
    let inside = Arc::clone(&store);
    // The transaction of the first request is committed while its retry runs.
    let withdraw = async move || {
        if inside.finds_nothing.swap(false, SeqCst) {
            StatusCode::PAYMENT_REQUIRED
        } else {
            StatusCode::CREATED
        }
    };
    let app = Router::new().route("/", any(withdraw)).layer(layer);

    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::CREATED);

    store.finds_nothing.store(true, SeqCst);
    let retry = send(&app, keyed("k"), "").await;
    assert!(!store.finds_nothing.load(SeqCst), "its handler has run");
    assert_eq!(retry.status(), StatusCode::CREATED);
    assert!(is_replayed(&retry));
}
