//! The stored end of a run, with outages, skewed clocks, and a store that drops it.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, SystemTime};

use http::StatusCode;
use redlock_core::Redlock;
use redlock_core::config::Safety;
use redlock_tests::{Log, own_process};
use tokio::time::{Instant, sleep};
use tower_redlock::IdempotencyLayer;
use tower_redlock::idempotency::{EventId, HEADER};
use tower_redlock::layer::RejectionKind;
use tower_redlock::records::{Attempt, Existing, MemoryRecords, RecordStore};

use super::store_view::StoreView;
use super::{
    BOTH_MODES, DELAY, Fault, MINUTE, Shop, asked_wait, delayed, fail, minutes_left, poll, redlock,
    retry,
};
use crate::Store;
use crate::interruptions::is_outcome_unknown;
use crate::test_store::TestStore;

const DAY: Duration = Duration::from_hours(24);

#[tokio::test(start_paused = true)]
async fn only_the_first_retry_writes_to_the_store() {
    let store = Arc::new(TestStore::default());
    let app = Shop::new().app(delayed(&Redlock::in_memory(), Arc::clone(&store)));
    fail(&app, Fault::Error(502)).await;
    store.tokens.lock().clear();

    for left in [70, 60, 50] {
        assert_eq!(minutes_left(&app).await, left);
        sleep(10 * MINUTE).await;
    }

    assert_eq!(store.tokens.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_delay_begins_only_when_the_store_has_kept_its_time() {
    for safety in BOTH_MODES {
        let shop = Shop::new();
        let store = Arc::new(TestStore::default());
        let app = shop.app(delayed(&redlock(safety), Arc::clone(&store)));
        fail(&app, Fault::Error(502)).await;

        store.begin_hangs.store(true, SeqCst);
        for _ in 0..2 {
            assert_eq!(retry(&app).await.status(), StatusCode::SERVICE_UNAVAILABLE, "{safety:?}");
            sleep(DELAY + MINUTE).await;
        }
        store.begin_hangs.store(false, SeqCst);

        assert_eq!(minutes_left(&app).await, 70, "{safety:?}");
        assert_eq!(poll(&[&app]).await, StatusCode::CREATED);
        assert_eq!(shop.charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_write_of_the_time_is_repeated_by_the_layer_or_by_the_next_retry() {
    for safety in BOTH_MODES {
        let store = Arc::new(TestStore::default());
        let app = Shop::new().app(delayed(&redlock(safety), Arc::clone(&store)));
        fail(&app, Fault::Error(502)).await;

        *store.begin_refusal.lock() = Some("the database is failing over".into());
        if safety == Safety::Plain {
            assert_eq!(retry(&app).await.status(), StatusCode::SERVICE_UNAVAILABLE);
        }
        assert_eq!(minutes_left(&app).await, 70);
        sleep(30 * MINUTE).await;

        assert_eq!(minutes_left(&app).await, 40, "{safety:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn plain_locks_do_not_promise_a_rerun_of_a_request_that_began_with_a_fencing_token() {
    own_process!();
    let log = Log::listen(tracing::Level::WARN);
    let shop = Shop::new();
    let records = MemoryRecords::new();
    let [guarded, plain] =
        BOTH_MODES.map(|safety| shop.app(delayed(&redlock(safety), records.clone())));
    fail(&guarded, Fault::Error(502)).await;

    assert!(is_outcome_unknown(retry(&plain).await).await);

    assert_eq!(log.lines("`Safety::Guarded`").len(), 1, "{}", log.text());
    assert_eq!(poll(&[&plain, &guarded]).await, StatusCode::CREATED);
    assert_eq!(shop.charges(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_webhook_with_a_delay_is_not_told_to_wait_for_the_marker_in_a_stand_in() {
    let shop = Shop::new();
    let records = MemoryRecords::new();
    let layer = IdempotencyLayer::new(redlock(Safety::Plain), records.clone());
    let app = shop.app(layer.webhooks(EventId::header(HEADER)).rerun_after(DELAY).wait(MINUTE));
    fail(&app, Fault::Error(502)).await;
    let (id, attempt) = records.unfinished(1).await.unwrap().remove(0);
    let stand_in = Attempt::new(attempt.fingerprint, 253_402_300_799, attempt.expires_at);
    records.begin(&id, stand_in, Existing::Replace, None).await.unwrap();

    let response = retry(&app).await;

    assert_eq!(response.extensions().get(), Some(&RejectionKind::OutcomeUnknown));
    assert_eq!(records.unfinished(1).await.unwrap(), [(id, stand_in)]);
    assert_eq!(shop.runs(), [false]);
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_to_the_write_of_the_time_does_not_remove_the_record() {
    for safety in BOTH_MODES {
        let shop = Shop::new();
        let store = Arc::new(TestStore::default());
        let app = shop.app(delayed(&redlock(safety), Arc::clone(&store)));
        fail(&app, Fault::Error(502)).await;

        store.begin_fails.store(true, SeqCst);
        assert_eq!(retry(&app).await.status(), StatusCode::SERVICE_UNAVAILABLE);
        store.begin_fails.store(false, SeqCst);
        sleep(DELAY + MINUTE).await;

        assert_eq!(retry(&app).await.status(), StatusCode::CREATED, "{safety:?}");
        assert_eq!(shop.runs(), [false, true]);
        assert_eq!(store.aborts.load(SeqCst), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_drops_run_info_gets_a_warning_and_never_an_early_rerun() {
    own_process!();
    let log = Log::listen(tracing::Level::WARN);
    let warnings = || log.lines("the store drops `Attempt::run_info`").len();
    let redlock = Redlock::in_memory();
    let keeping = Shop::new().app(delayed(&redlock, MemoryRecords::new()));
    fail(&keeping, Fault::Error(502)).await;
    poll(&[&keeping]).await;
    assert_eq!(warnings(), 0);

    let shop = Shop::new();
    let store = Store::default();
    let dropping = shop.app(delayed(&redlock, StoreView::without_run_info(&store)));
    fail(&dropping, Fault::Error(502)).await;
    for _ in 0..3 {
        assert_eq!(minutes_left(&dropping).await, 70);
        sleep(DELAY + MINUTE).await;
    }
    assert!(warnings() > 0, "{}", log.text());

    let upgraded = shop.app(delayed(&redlock, store));
    assert_eq!(poll(&[&upgraded]).await, StatusCode::CREATED);
    assert_eq!(shop.charges(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_record_that_would_expire_during_the_delay_is_kept_for_30_days_after_it() {
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap();
    for (delay, expires_in) in [(DELAY, 30 * MINUTE), (40 * DAY, 30 * DAY)] {
        let records = MemoryRecords::new();
        let layer = delayed(&redlock(Safety::Plain), records.clone()).rerun_after(delay);
        let app = Shop::new().app(layer);
        fail(&app, Fault::Error(502)).await;
        let (id, mut attempt) = records.unfinished(1).await.unwrap().remove(0);
        attempt.expires_at = (now() + expires_in).as_secs();
        records.begin(&id, attempt, Existing::Replace, None).await.unwrap();
        let due_at = now() + delay;

        asked_wait(&retry(&app).await);

        let (_, attempt) = records.unfinished(1).await.unwrap().remove(0);
        assert!(attempt.expires_at >= (due_at + 30 * DAY).as_secs(), "{delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_retry_does_not_shorten_the_life_of_a_record() {
    let records = MemoryRecords::new();
    let layer = delayed(&Redlock::in_memory(), records.clone()).keep_for(Duration::MAX);
    let app = Shop::new().app(layer);
    fail(&app, Fault::Error(502)).await;

    asked_wait(&retry(&app).await);

    let (_, attempt) = records.unfinished(1).await.unwrap().remove(0);
    assert_eq!(attempt.expires_at, u64::MAX);
}

/// Sends the first run, the first retry and the later retries to three instances, whose clocks are
/// ahead by these minutes. Returns the number of charges, and the time until the rerun.
async fn pay_with_clocks(minutes_ahead: [i64; 3], delay: Duration) -> (usize, Duration) {
    let shop = Shop::new();
    let redlock = Redlock::in_memory();
    let store = Store::default();
    let [first, second, third] = minutes_ahead.map(|minutes| {
        shop.app(delayed(&redlock, StoreView::ahead(&store, minutes)).rerun_after(delay))
    });
    let began = Instant::now();
    fail(&first, Fault::Error(502)).await;
    retry(&second).await;
    poll(&[&third]).await;
    (shop.charges(), began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn a_skew_of_the_clocks_changes_the_delay_by_at_most_that_skew() {
    let cases = [
        ([0, 0, 8], 62),
        ([0, 8, 0], 78),
        ([8, 0, 0], 78),
        ([0, 8, 8], 70),
        // The end of a run is never before its start, even by a clock that is a day behind.
        ([0, -1440, 0], 70),
        ([-1440, 0, 0], 70),
    ];
    for (minutes_ahead, minutes) in cases {
        let (charges, waited) = pay_with_clocks(minutes_ahead, DELAY).await;

        assert_eq!(charges, 1, "{minutes_ahead:?}");
        let expected = minutes * MINUTE..(minutes + 2) * MINUTE;
        assert!(expected.contains(&waited), "{minutes_ahead:?}: {waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_skew_that_the_delay_does_not_cover_charges_twice() {
    let (charges, _) = pay_with_clocks([0, 0, 15], DELAY).await;

    assert_eq!(charges, 2);
}

#[tokio::test(start_paused = true)]
async fn a_delay_of_zero_does_not_wait_for_a_clock_that_was_ahead() {
    let (_, waited) = pay_with_clocks([60, 0, 0], Duration::ZERO).await;

    assert!(waited < MINUTE, "{waited:?}");
}
