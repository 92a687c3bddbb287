//! Calls while the store or the lock servers fail.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redlock_core::Redlock;
use redlock_core::config::Safety;
use redlock_core::testing::Cluster;
use redlock_tests::RedisServer;
use tokio::time::{Instant, sleep};
use tower_redlock::once::ErrorKind;
use tower_redlock::records::{Persistence, RedisRecords};

use super::{Provider, SECOND, invoices, kind};
use crate::Store;
use crate::test_store::TestStore;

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
