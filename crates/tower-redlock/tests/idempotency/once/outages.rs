//! Calls while the store or the lock servers fail.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_core::config::Safety;
use redlock_core::testing::Cluster;
use redlock_tests::RedisServer;
use tokio::time::{Instant, sleep};
use tower_redlock::once::ErrorKind;
use tower_redlock::records::{Persistence, RecordStore, RedisRecords};

use super::processes::{BOTH_MODES, Servers};
use super::{MINUTE, Provider, SECOND, invoices, kind};
use crate::Store;
use crate::test_store::TestStore;

/// Runs ten calls that take `work` each, and returns how many have a value. They begin a second
/// apart, so that the silence meets each phase of a renewal.
async fn survivors(safety: Safety, work: Duration, silence: Duration) -> usize {
    let servers = Servers::new(safety);
    let invoices = servers.invoices();
    let call = async |key: u32| {
        sleep(key * SECOND).await;
        let call = invoices.run(key, 500, async |_| {
            sleep(work).await;
            Ok(())
        });
        call.await
    };
    let outage = async {
        sleep(10 * SECOND).await;
        servers.silence(silence).await;
    };

    let (results, ()) = tokio::join!(join_all((0..10).map(call)), outage);

    let values = results.iter().flatten().count();
    assert_eq!(servers.store.unfinished(99).await.unwrap().len(), 10 - values);
    values
}

#[tokio::test(start_paused = true)]
async fn a_short_silence_of_the_lock_server_interrupts_no_call() {
    for safety in BOTH_MODES {
        for silence in [12 * SECOND, 18 * SECOND] {
            assert_eq!(survivors(safety, MINUTE, silence).await, 10, "{safety:?} {silence:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_silence_of_the_lock_server_cancels_only_work_that_outlasts_its_lock() {
    assert_eq!(survivors(Safety::Guarded, 29 * SECOND, MINUTE).await, 10);
    assert_eq!(survivors(Safety::Guarded, 45 * SECOND, MINUTE).await, 0);
}

#[tokio::test(start_paused = true)]
async fn the_lock_of_a_call_lasts_for_max_ttl_up_to_a_minute_and_at_least_for_ttl() {
    for (ttl, max_ttl, expected) in [(10, 30, 30), (2, 2, 2), (10, 600, 60), (120, 600, 120)] {
        let cluster = Cluster::new(1);
        let redlock = cluster.redlock_with(|it| it.ttl(ttl * SECOND).max_ttl(max_ttl * SECOND));
        let invoices = invoices(&redlock.unwrap(), &Store::default());

        let remaining = invoices.run(1, (), async |cx| Ok(cx.lease().remaining())).await.unwrap();

        let expected = expected * SECOND;
        assert!((expected * 9 / 10..=expected).contains(&remaining), "{remaining:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_value_of_a_worker_that_was_cut_off_is_stored_although_a_duplicate_waits() {
    for cut_off in [15 * SECOND, 45 * SECOND] {
        let servers = Servers::new(Safety::Guarded);
        let records = Arc::unwrap_or_clone(Arc::clone(&servers.store));
        let connection = Arc::new(TestStore { records, ..TestStore::default() });
        let worker = invoices(&servers.redlock(), &connection);
        let elsewhere = servers.invoices().rerun_after(15 * MINUTE);
        let provider = Provider::default();
        let outage = async {
            provider.gate.entered().await;
            connection.save_fails.store(true, Ordering::SeqCst);
            provider.gate.open();
            // The duplicate reaches the server before the worker does.
            let reconnect = async {
                servers.silence(cut_off).await;
                sleep(5 * SECOND).await;
                connection.save_fails.store(false, Ordering::SeqCst);
            };
            drop(tokio::join!(biased; reconnect, elsewhere.run(1, 500, |_| provider.charge())));
        };

        let call = worker.run(1, 500, |_| provider.charge_slowly());
        let (value, ()) = tokio::join!(call, Box::pin(outage));
        sleep(MINUTE).await;

        assert_eq!(value.unwrap(), 1);
        assert_eq!(elsewhere.run(1, 500, |_| provider.charge()).await.unwrap(), 1, "{cut_off:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_value_is_returned_after_five_seconds_and_saved_when_the_store_is_back() {
    for safety in [Safety::Guarded, Safety::Plain] {
        let redlock = Cluster::new(1).redlock_with(|config| config.safety(safety)).unwrap();
        let store = Arc::new(TestStore::default());
        let invoices = invoices(&redlock, &store).rerun_after(Duration::ZERO);
        let provider = Provider::default();
        store.save_fails.store(true, Ordering::SeqCst);
        let began = Instant::now();

        let first = invoices.run(1, (), |_| provider.charge()).await;
        let waited = began.elapsed();
        let repair = async {
            sleep(60 * SECOND).await;
            store.save_fails.store(false, Ordering::SeqCst);
        };
        let (duplicate, ()) = tokio::join!(invoices.run(1, (), |_| provider.charge()), repair);

        assert_eq!(waited.as_secs(), 5);
        assert_eq!([first.unwrap(), duplicate.unwrap()], [1, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_value_that_is_never_saved_leaves_the_outcome_unknown() {
    let store = Arc::new(TestStore::default());
    let invoices = invoices(&Redlock::in_memory(), &store);
    let provider = Provider::default();
    store.save_fails.store(true, Ordering::SeqCst);

    invoices.run(1, (), |_| provider.charge()).await.unwrap();

    assert_eq!(kind(invoices.run(1, (), |_| provider.charge()).await), ErrorKind::OutcomeUnknown);
    assert_eq!(provider.charges(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_fails_before_the_work_leaves_the_key_free() {
    let store = Arc::new(TestStore::default());
    let invoices = invoices(&Redlock::in_memory(), &store);
    let provider = Provider::default();

    for (key, failure) in (1..).zip([&store.find_fails, &store.begin_fails, &store.begin_is_silent])
    {
        failure.store(true, Ordering::SeqCst);
        let refused = invoices.run(key, (), |_| provider.charge()).await.unwrap_err();
        failure.store(false, Ordering::SeqCst);
        let retry = invoices.run(key, (), |_| provider.charge()).await;

        assert_eq!(refused.kind(), ErrorKind::Unavailable);
        assert!(refused.retry_after().is_some());
        assert_eq!(retry.unwrap(), key);
    }
}

#[tokio::test(start_paused = true)]
async fn without_lock_servers_new_calls_fail_after_their_wait_and_replays_succeed() {
    let cluster = Cluster::new(1);
    let invoices = invoices(&cluster.redlock(), &Store::default()).wait(3 * SECOND);
    let provider = Provider::default();
    invoices.run(1, (), |_| provider.charge()).await.unwrap();
    cluster.server(0).pause();
    let began = Instant::now();

    let new = invoices.run(2, (), |_| provider.charge()).await;
    let replay = invoices.run(1, (), |_| provider.charge()).await;

    assert_eq!(kind(new), ErrorKind::Unavailable);
    assert!((3..6).contains(&began.elapsed().as_secs()));
    assert_eq!(replay.unwrap(), 1);
}

#[tokio::test]
async fn a_full_redis_refuses_new_calls_and_saves_the_value_of_a_running_one() {
    let server = RedisServer::start().await;
    let records = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap();
    let invoices = invoices(&Redlock::in_memory(), &Arc::new(records));
    let provider = Provider::default();

    let running = invoices.run(1, (), async |_| {
        server.run(&["CONFIG", "SET", "maxmemory", "1"]).await;
        provider.charge().await
    });
    running.await.unwrap();
    let new = invoices.run(2, (), |_| provider.charge()).await.unwrap_err();
    let replay = invoices.run(1, (), |_| provider.charge()).await;

    assert_eq!(new.kind(), ErrorKind::Unavailable);
    assert!(new.source().unwrap().to_string().contains("Redis is full"), "{new:?}");
    assert_eq!(replay.unwrap(), 1);
}
