//! The queue of requests that wait for a key in one process is fair, bounded and cheap.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use parking_lot::Mutex;
use redlock_core::config::ConfigBuilder;
use redlock_core::locks::Released;
use redlock_core::{ErrorKind, Guard, LockError, Redlock};
use redlock_tests::{Fleet, HANG, eventually, frozen, plain_config};
use tokio::time::{Instant, timeout};

type Waiter = Pin<Box<dyn Future<Output = Result<Guard, LockError>> + Send>>;

fn settings(fleet: &Fleet) -> ConfigBuilder {
    plain_config(fleet.urls()).label("queue")
}

fn redlock(fleet: &Fleet) -> Redlock {
    Redlock::new(settings(fleet).build().unwrap())
}

/// A request that is already in the wait queue.
fn waiter(redlock: &Redlock, wait: Duration) -> Waiter {
    let mut waiter = redlock.lock("order").renew(false).wait(wait).into_future();
    assert!(waiter.as_mut().now_or_never().is_none(), "the request does not wait");
    waiter
}

/// Acquires a lock that the slowest server has voted for as well.
async fn lock_everywhere(redlock: &Redlock, fleet: &Fleet) -> Guard {
    let guard = redlock.lock("order").renew(false).await.unwrap();
    eventually(HANG, "every vote", async || fleet.total_keys().await == fleet.len()).await;
    guard
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_acquire_the_lock_in_the_order_of_their_requests() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet);
    let first = redlock.lock("order").await.unwrap();
    let served = Arc::new(Mutex::new(Vec::new()));
    let waiters: Vec<_> = (0..50).map(|number| (number, waiter(&redlock, HANG))).collect();

    // The runtime polls them in another order.
    let tasks = waiters.into_iter().rev().map(|(number, waiter)| {
        let served = Arc::clone(&served);
        tokio::spawn(async move {
            let guard = waiter.await.unwrap();
            served.lock().push(number);
            if number % 2 == 0 {
                assert_eq!(guard.release().await, Released::Released);
            }
        })
    });
    let tasks = join_all(tasks.collect::<Vec<_>>());
    assert_eq!(first.release().await, Released::Released);

    for task in timeout(HANG, tasks).await.expect("all waiters acquire the lock") {
        task.unwrap();
    }
    assert_eq!(*served.lock(), (0..50).collect::<Vec<_>>());
    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn queued_waiters_send_no_failed_attempts() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet);
    let first = lock_everywhere(&redlock, &fleet).await;
    fleet.reset_stats().await;
    let waiters: Vec<_> = (0..200).map(|_| waiter(&redlock, HANG)).collect();
    drop(first);
    let locked =
        join_all(waiters.into_iter().map(async |waiter| drop(waiter.await.unwrap()))).await;
    fleet.eventually_empty(HANG).await;
    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);

    let commands = fleet.commands().await;
    let locks = 3 * locked.len() as u64;
    assert_eq!(commands["set"], locks, "{commands:?}");
    // Each release deletes the key or passes it on.
    let calls = |name: &str| commands.get(name).copied().unwrap_or_default();
    let deleted = calls("del") + calls("delex") + calls("delifeq");
    assert_eq!(deleted + calls("eval"), locks + 3, "{commands:?}");
    assert!(calls("evalsha") <= locks + 3, "{commands:?}");
}

/// The release and the next acquisition are one message, so a hand-off costs one round trip.
#[tokio::test]
async fn a_hand_off_is_one_message_to_each_server() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet);
    let first = lock_everywhere(&redlock, &fleet).await;
    let mut waiters: Vec<_> = (0..100).map(|_| waiter(&redlock, HANG)).collect();
    let mut before = Vec::new();

    for server in &fleet {
        before.push(server.reads_processed().await);
    }
    // While time stands still, the process never yields to others, which would cost a message.
    let guard = frozen(async {
        let mut guard = first;
        for waiter in waiters.drain(..) {
            drop(guard);
            guard = waiter.await.unwrap();
        }
        guard
    })
    .await;

    // The last votes may still be in flight.
    eventually(HANG, "every vote", async || fleet.total_keys().await == 3).await;
    for (server, before) in fleet.iter().zip(before) {
        let reads = server.reads_processed().await - before;
        assert!(reads < 150, "{reads} messages for 100 handovers");
    }
    drop(guard);

    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_cancelled_waiter_is_skipped() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet);

    let first = lock_everywhere(&redlock, &fleet).await;
    let left = waiter(&redlock, HANG);
    let aborted = tokio::spawn(waiter(&redlock, HANG));
    let next = waiter(&redlock, HANG);
    let last = waiter(&redlock, HANG);
    drop(left);
    aborted.abort();
    assert!(aborted.await.unwrap_err().is_cancelled());

    fleet.reset_stats().await;
    first.release().await;
    let guard = timeout(HANG, next).await.expect("the waiter acquires the lock").unwrap();
    drop(last);
    assert_eq!(guard.release().await, Released::Released);
    fleet.eventually_empty(HANG).await;

    let set = fleet.commands().await["set"];
    assert!(set <= 3, "{set} SET commands instead of 3");
    redlock.try_lock("order").await.unwrap().release().await;
}

#[tokio::test]
async fn an_acquisition_cancelled_during_an_attempt_leaves_no_key_and_does_not_block_the_queue() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet);

    redlock.ready().await.unwrap();
    for _ in 0..50 {
        let mut asking = redlock.lock("order").into_future();
        assert!(asking.as_mut().now_or_never().is_none());
        let behind = waiter(&redlock, HANG);
        drop(asking);
        let guard = timeout(HANG, behind).await.expect("the waiter acquires the lock").unwrap();
        assert_eq!(guard.release().await, Released::Released);
    }

    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_full_wait_queue_refuses_requests_with_an_error_that_names_max_waiters() {
    let fleet = Fleet::start(3).await;
    let redlock = Redlock::new(settings(&fleet).max_waiters(2).build().unwrap());
    let first = lock_everywhere(&redlock, &fleet).await;
    let second = waiter(&redlock, HANG);
    let third = waiter(&redlock, HANG);
    fleet.reset_stats().await;

    let error = redlock.lock("order").wait(HANG).await.unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Contended);
    assert_eq!(error.holder(), Some("queue"));
    assert!(
        error.to_string().contains("2 requests are already waiting (`max_waiters`)"),
        "{error}"
    );
    assert_eq!(fleet.commands().await.get("set"), None, "the servers received an attempt");
    let other = redlock.lock("another order").await.unwrap();

    drop(third);
    let fourth = waiter(&redlock, HANG);
    drop((first, other));
    drop(second.await.unwrap());
    drop(fourth.await.unwrap());
    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_task_can_relock_a_key_immediately_after_dropping_the_guard() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet);
    for round in 0..1000 {
        let guard = redlock.try_lock("order").await;
        drop(guard.unwrap_or_else(|error| panic!("round {round}: {error}")));
    }
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_can_relock_their_keys_immediately_with_several_connections() {
    let fleet = Fleet::start(3).await;
    let redlock = Redlock::new(settings(&fleet).pool_size(4).build().unwrap());

    let tasks = (0..8).map(|task| {
        let redlock = redlock.clone();
        tokio::spawn(async move {
            for round in 0..100 {
                let key = format!("order:{task}");
                let guard = redlock.try_lock(&key).await;
                drop(guard.unwrap_or_else(|error| panic!("{key}, round {round}: {error}")));
            }
        })
    });
    for task in join_all(tasks.collect::<Vec<_>>()).await {
        task.unwrap();
    }

    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn wait_limits_the_time_for_a_lock_of_the_same_process() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet);
    let guard = redlock.lock("order").label("holder").await.unwrap();
    let budget = Duration::from_millis(300);
    let began = Instant::now();
    let error = timeout(HANG, waiter(&redlock, budget)).await.expect("an end").unwrap_err();
    assert!(began.elapsed() >= budget);
    assert_eq!(error.kind(), ErrorKind::Contended);
    assert_eq!(error.holder(), Some("holder"));
    assert!(error.retry_after() > Some(HANG), "{error}");

    let at_once = frozen(redlock.try_lock("order")).await.unwrap_err();
    assert_eq!(at_once.kind(), ErrorKind::Contended);
    assert_eq!(at_once.holder(), Some("holder"));
    guard.release().await;
    redlock.try_lock("order").await.unwrap().release().await;
}

#[tokio::test]
async fn wait_limits_the_time_for_a_lock_of_another_process() {
    let fleet = Fleet::start(3).await;
    let here = redlock(&fleet);
    let there = redlock(&fleet);
    let guard = there.lock("order").label("there").await.unwrap();
    eventually(HANG, "every vote", async || fleet.total_keys().await == 3).await;
    let budget = Duration::from_millis(300);

    let began = Instant::now();
    let asks = here.lock("order").wait(budget);
    let error = timeout(HANG, asks.into_future()).await.expect("an end").unwrap_err();

    assert!(began.elapsed() >= budget);
    assert_eq!(error.kind(), ErrorKind::Contended);
    assert_eq!(error.holder(), Some("there"));

    // A longer wait succeeds.
    let patient = tokio::spawn(here.lock("order").wait(HANG).into_future());
    fleet.reset_stats().await;
    eventually(HANG, "the first attempt", async || fleet.commands().await.contains_key("set"))
        .await;
    guard.release().await;
    patient.await.unwrap().unwrap().release().await;
    fleet.eventually_empty(HANG).await;
}
