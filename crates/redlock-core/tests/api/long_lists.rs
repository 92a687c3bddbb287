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

/// A writer locks 34 keys on the servers.
const WRITERS: usize = LONG / 34;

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
    let writer = list(&redlock, WRITERS).write().min_hold(60 * SECOND);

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
    let guards = list(&redlock, WRITERS).write().await.unwrap();
    let len = guards.len();

    let released = beside_other_requests(&redlock, guards.release()).await;

    assert_eq!(released, vec![Released::Released; len]);
    assert_eq!(cluster.server(0).holders(), []);
}

#[tokio::test(start_paused = true)]
async fn a_long_list_that_is_given_up_frees_its_keys_and_leaves_room() {
    for way in ["dropped", "release canceled", "downgraded", "request canceled"] {
        let (cluster, [redlock, other]) = distant_server().await;
        let request = list(&redlock, WRITERS).write().wait(60 * SECOND);

        match way {
            "dropped" => drop(request.await.unwrap()),
            "release canceled" => drop(request.await.unwrap().release().now_or_never()),
            "downgraded" => drop(request.await.unwrap().downgrade()),
            _ => {
                let last = format!("item:{:06}", WRITERS - 1);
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
    let round_trip = round_trip(&redlock).await;

    let began = Instant::now();
    let guards = list(&redlock, 512).await.unwrap();
    assert!(began.elapsed() <= 2 * round_trip, "{:?}", began.elapsed());

    drop(guards);
    assert!(redlock.try_lock("item:000511").await.is_ok());
}

/// The time of one lock on the server of [`distant_server`].
async fn round_trip(redlock: &Redlock) -> Duration {
    let began = Instant::now();
    let _single = redlock.lock("single").await.unwrap();
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_long_list_goes_on_in_portions_after_a_busy_key() {
    for separator in [':', ' '] {
        let (cluster, [redlock, other]) = distant_server().await;
        let round_trip = round_trip(&redlock).await;
        let key = |number: usize| format!("item{separator}{number:06}");
        let busy = other.lock(key(5)).await.unwrap();

        let list = redlock.lock_all((0..3_000).map(key)).wait(60 * SECOND);
        let list = tokio::spawn(list.into_future());
        sleep(SECOND / 2).await;
        busy.release().await;
        // The list polls the busy key after random pauses, so its time counts from when it has that key.
        while cluster.server(0).holder(key(5)).is_none() && !list.is_finished() {
            sleep(DELAY).await;
        }
        let began = Instant::now();

        assert_eq!(list.await.unwrap().unwrap().len(), 3_000);
        assert!(began.elapsed() < 25 * round_trip, "{separator:?}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn writers_and_lists_that_do_not_wait_are_taken_in_portions() {
    let (_cluster, [redlock, _]) = distant_server().await;
    let round_trip = round_trip(&redlock).await;

    for (request, round_trips) in [
        (list(&redlock, 150).write().wait(60 * SECOND), 60),
        (list(&redlock, 150).write().wait(Duration::ZERO), 130),
        (list(&redlock, 3_000).wait(Duration::ZERO), 40),
    ] {
        let began = Instant::now();

        let guards = request.await.unwrap();

        assert!(began.elapsed() < round_trips * round_trip, "{:?}", began.elapsed());
        guards.release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_that_waits_keeps_no_key_after_the_busy_one() {
    let (_cluster, [redlock, other]) = distant_server().await;
    let _reader = other.lock("item:000005").read().await.unwrap();

    let _list = tokio::spawn(list(&redlock, 40).write().wait(60 * SECOND).into_future());
    sleep(SECOND).await;

    assert!(other.try_lock("item:000004").read().await.unwrap_err().is_contended());
    assert!(other.try_lock("item:000006").write().await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn more_than_100_000_keys_or_1_000_writers_are_refused_at_once() {
    let redlock = Redlock::in_memory();

    for (request, fix) in [
        (list(&redlock, 100_001), "at most 100000 keys"),
        (list(&redlock, 1_001).write(), "at most 1000 keys"),
    ] {
        let error = request.check().unwrap_err();

        assert!(error.to_string().contains(fix), "{error}");
        assert_eq!(request.await.unwrap_err().kind(), ErrorKind::Invalid);
    }
}

#[test]
fn the_limit_counts_each_locked_key_once() {
    let redlock = Redlock::in_memory();

    assert!(list(&redlock, 100_000).check().is_ok());
    assert!(list(&redlock, 1_000).write().check().is_ok());
    assert!(list(&redlock, 4_000).read().check().is_ok());
    assert!(redlock.lock_all(vec!["same"; 100_001]).check().is_ok());
}
