//! A long list of keys leaves room for the other requests of its process.
#![cfg(feature = "test-util")]

use std::time::Duration;

use futures_util::FutureExt;
use redlock_core::locks::Released;
use redlock_core::testing::Cluster;
use redlock_core::{ErrorKind, LockRequest, Redlock};
use tokio::time::{Instant, sleep};

use crate::jobs::service;

const SECOND: Duration = Duration::from_secs(1);
const DELAY: Duration = Duration::from_millis(1);

/// More keys than the queue of a server has room for.
const LONG: usize = 10_000;

fn list(redlock: &Redlock, len: usize) -> LockRequest<Vec<redlock_core::Key>> {
    redlock.lock_all((0..len).map(|number| format!("item:{number:06}")))
}

async fn distant_server() -> (Cluster, [Redlock; 2]) {
    let (cluster, processes) = service(1).await;
    cluster.server(0).delay(DELAY);
    (cluster, processes)
}

/// Runs `work`, and locks another key after each of its steps.
async fn beside_other_requests<T>(redlock: &Redlock, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    loop {
        if let Some(output) = work.as_mut().now_or_never() {
            return output;
        }
        redlock.try_lock("other").await.expect("room for another key").release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn other_keys_are_locked_while_a_long_list_is_acquired() {
    let (_cluster, [redlock, _]) = distant_server().await;

    let guards = beside_other_requests(&redlock, list(&redlock, LONG).into_future()).await;

    assert_eq!(guards.unwrap().len(), LONG);
}

#[tokio::test(start_paused = true)]
async fn other_keys_are_locked_while_a_long_list_is_extended_and_released_for_its_hold() {
    let (_cluster, [redlock, _]) = distant_server().await;
    let writer = list(&redlock, LONG / 33).write().min_hold(60 * SECOND);

    let guards = beside_other_requests(&redlock, writer.into_future()).await;

    let guards = guards.unwrap();
    assert!(guards.remaining() > 9 * SECOND);

    let released = beside_other_requests(&redlock, guards.release()).await;

    redlock.try_lock("other").await.expect("room for another key").release().await;
    assert!(released.iter().all(|released| *released == Released::Deferred));
}

#[tokio::test(start_paused = true)]
async fn other_keys_are_locked_while_a_long_list_is_released() {
    let (cluster, [redlock, _]) = distant_server().await;
    let guards = list(&redlock, LONG / 33).write().await.unwrap();
    let len = guards.len();

    let released = beside_other_requests(&redlock, guards.release()).await;

    assert_eq!(released, vec![Released::Released; len]);
    assert_eq!(cluster.server(0).holders(), []);
}

#[tokio::test(start_paused = true)]
async fn a_long_list_that_is_given_up_frees_its_keys_and_leaves_room() {
    for way in ["dropped", "release canceled", "downgraded", "request canceled"] {
        let (cluster, [redlock, other]) = distant_server().await;
        let request = list(&redlock, LONG / 33).write().wait(60 * SECOND);

        match way {
            "dropped" => drop(request.await.unwrap()),
            "release canceled" => drop(request.await.unwrap().release().now_or_never()),
            "downgraded" => drop(request.await.unwrap().downgrade()),
            _ => {
                let last = format!("item:{:06}", LONG / 33 - 1);
                let _reader = other.lock(last).read().await.unwrap();
                tokio::time::timeout(3 * SECOND, request).await.unwrap_err();
            }
        }

        redlock.try_lock("other").await.expect(way).release().await;
        sleep(SECOND).await;
        assert_eq!(cluster.server(0).holders().len(), 0, "{way}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_list_takes_two_round_trips_and_is_free_once_dropped() {
    let (_cluster, [redlock, _]) = distant_server().await;
    let began = Instant::now();
    let _single = redlock.lock("single").await.unwrap();
    let round_trip = began.elapsed();

    let began = Instant::now();
    let guards = list(&redlock, 512).await.unwrap();
    assert!(began.elapsed() <= 2 * round_trip, "{:?}", began.elapsed());

    drop(guards);
    assert!(redlock.try_lock("item:000511").await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn more_than_100_000_server_keys_are_refused_at_once() {
    let redlock = Redlock::in_memory();

    // A writer locks 33 keys on the servers.
    for request in [list(&redlock, 100_001), list(&redlock, 3_031).write()] {
        let error = request.check().unwrap_err();

        assert!(error.to_string().contains("at most 100000"), "{error}");
        assert_eq!(request.await.unwrap_err().kind(), ErrorKind::Invalid);
    }
}

#[test]
fn the_limit_counts_each_locked_key_once() {
    let redlock = Redlock::in_memory();

    assert!(list(&redlock, 100_000).check().is_ok());
    assert!(list(&redlock, 3_030).write().check().is_ok());
    assert!(list(&redlock, 4_000).read().check().is_ok());
    assert!(redlock.lock_all(vec!["same"; 100_001]).check().is_ok());
}
