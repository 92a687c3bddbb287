//! A request that arrives at several layers or instances at once is handled once.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use http::StatusCode;
use redlock_core::Config;
use redlock_core::config::Safety;
use redlock_tests::{Fleet, HANG};
use tower_redlock::idempotency::IdempotencyLayer;

use crate::support::{problem, redlock_on, text};
use crate::test_store::TestStore;
use crate::{Store, Work, is_replayed, keyed, send};

#[tokio::test]
async fn one_of_two_requests_that_hold_the_lock_at_once_is_handled() {
    let work = Work::default();
    let store = Arc::new(TestStore::default());
    // Each instance has its own locks, like servers that have forgotten a lock after a failover.
    let instance = || {
        let plain = Config::memory().safety(Safety::Plain).build().unwrap();
        work.app(IdempotencyLayer::new(plain, Arc::clone(&store)).shared_between_callers())
    };
    let first = instance();
    let second = instance();

    let running = tokio::spawn(async move { send(&first, keyed("k"), "").await });
    work.gate.entered().await;
    // The second request has searched the store before the first one began.
    store.finds_nothing.store(true, Ordering::SeqCst);
    let lost = problem(send(&second, keyed("k"), "").await).await;
    assert_eq!(lost["type"], "https://docs.rs/tower-redlock/#lock-lost");

    store.finds_nothing.store(false, Ordering::SeqCst);
    work.gate.open();
    assert_eq!(text(running.await.unwrap()).await, "1");
    assert!(is_replayed(&send(&second, keyed("k"), "").await));
    assert_eq!(work.times(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifty_duplicates_at_two_instances_are_handled_once() {
    let fleet = Fleet::start(3).await;
    let work = Work::ungated();
    let store = Store::default();
    let instance = || {
        work.app(
            IdempotencyLayer::new(redlock_on(&fleet), Arc::clone(&store)).shared_between_callers(),
        )
    };
    let instances = [instance(), instance()];

    for round in 1..=20 {
        let key = round.to_string();
        let answers =
            join_all((0..50).map(|number| send(&instances[number % 2], keyed(&key), ""))).await;
        for answer in answers {
            let is_expected = [StatusCode::CREATED, StatusCode::LOCKED].contains(&answer.status());
            assert!(is_expected, "{}", answer.status());
        }
        assert_eq!(work.times(), round);
    }

    fleet.eventually_empty(HANG).await;
}
