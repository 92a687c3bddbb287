//! When a lease ends, who learns of it, and what its holder can no longer do. The TTL is 10 s.
#![cfg(feature = "test-util")]

use std::pin::pin;
use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::locks::{LeaseState, LostReason};
use redlock_core::testing::Cluster;
use redlock_core::{ErrorKind, Redlock};
use tokio::time::{sleep, timeout};

use crate::jobs::service;

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn a_task_that_stalls_for_a_ttl_during_its_acquisition_gets_no_lock() {
    for is_new in [false, true] {
        let (cluster, [connected, other]) = service(3).await;

        other.lock("order").await.unwrap().release().await;
        cluster.servers().for_each(|server| server.delay(SECOND / 200));
        sleep(SECOND).await;
        // A new client does not know the counters, so its fencing token takes a second round.
        let stalled = if is_new { cluster.redlock() } else { connected };
        let mut request = pin!(stalled.try_lock("order").into_future());
        assert!(timeout(Duration::ZERO, &mut request).await.is_err());

        sleep(11 * SECOND).await;
        let _holder = other.try_lock("order").await.unwrap();
        assert_eq!(request.await.unwrap_err().kind(), ErrorKind::Expired);
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_lock_does_not_take_the_key_from_the_next_holder_after_a_restart() {
    let (cluster, [one, other]) = service(1).await;

    let expired = one.lock("order").renew(false).await.unwrap();
    sleep(11 * SECOND).await;
    let holder = other.lock("order").await.unwrap();
    cluster.server(0).restart_empty();
    sleep(SECOND).await;

    assert_eq!(expired.extend(10 * SECOND).await.unwrap_err().kind(), ErrorKind::Lost);
    holder.extend(10 * SECOND).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_waiting_task_learns_at_once_that_an_extension_found_the_key_taken() {
    let cluster = Cluster::new(3);
    let process = || cluster.redlock_with(|config| config.safety(Safety::Plain)).unwrap();

    let guard = process().lock("order").await.unwrap();
    let lease = guard.lease().clone();
    let lost = tokio::spawn(async move { lease.lost().await });
    sleep(SECOND).await;
    cluster.servers().for_each(|server| server.flush());
    let _holder = process().lock("order").await.unwrap();
    guard.extend(10 * SECOND).await.unwrap_err();

    assert_eq!(timeout(SECOND, lost).await.unwrap().unwrap(), LostReason::TakenOver);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_task_learns_at_once_that_a_lease_is_out_of_jeopardy() {
    let (cluster, [redlock, _]) = service(3).await;

    let guard = redlock.lock("order").await.unwrap();
    cluster.servers().for_each(|server| server.pause());
    guard.extend(10 * SECOND).await.unwrap_err();
    let lease = guard.lease().clone();
    let changed = tokio::spawn(async move { lease.changed(LeaseState::Jeopardy).await });
    cluster.heal();
    sleep(5 * SECOND).await;
    guard.extend(10 * SECOND).await.unwrap();

    assert_eq!(timeout(SECOND, changed).await.unwrap().unwrap(), LeaseState::Held);
}

#[tokio::test(start_paused = true)]
async fn an_empty_set_of_locks_is_never_lost() {
    let guards = Redlock::in_memory().lock_all(Vec::<String>::new()).await.unwrap();
    assert!(timeout(60 * SECOND, guards.lost()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_extension_that_is_confirmed_after_the_end_of_the_lease_fails() {
    let (cluster, [redlock, _]) = service(3).await;
    let guard = redlock.lock("order").renew(false).await.unwrap();
    cluster.servers().for_each(|server| server.delay(SECOND / 100));
    sleep(guard.remaining() - SECOND / 100).await;
    assert_eq!(guard.extend(10 * SECOND).await.unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn a_short_min_hold_does_not_free_the_key_before_the_lease_ends() {
    let (_cluster, [one, other]) = service(3).await;
    let request = |key| one.lock(key).min_hold(SECOND);
    let guards = [request("order").await, request("job").server_wait(SECOND).await];
    sleep(2 * SECOND).await;
    for guard in guards.map(Result::unwrap) {
        assert!(!guard.is_lost());
        assert!(other.try_lock(guard.key().clone()).await.unwrap_err().is_contended());
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_tells_a_holder_at_once_and_returns_as_soon_as_it_has_stopped() {
    let redlock = Redlock::in_memory();
    let guard = redlock.lock("order").await.unwrap();
    let holder = tokio::spawn(async move { guard.lost().await });
    sleep(SECOND / 2).await;
    timeout(SECOND / 100, redlock.shutdown(60 * SECOND)).await.unwrap();
    assert_eq!(holder.await.unwrap(), LostReason::Closed);
}
