//! The keys of `run` and `with_lock` after their work was cancelled. The last statement of that work,
//! such as an `UPDATE`, may still be running.
#![cfg(feature = "test-util")]

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use redlock_core::{ErrorKind, LockRequest, Redlock};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::HANG;
use crate::jobs::service;

const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(10);

/// Drops a future after one second, as a timeout or the disconnect of a client does.
async fn cancel(future: impl Future) {
    assert!(timeout(SECOND, future).await.is_err(), "the future has ended by itself");
}

async fn hang<L>(_leases: L) {
    pending::<()>().await;
}

/// Returns the seconds for which a request has to wait, rounded to a whole number.
async fn wait_for(request: LockRequest) -> u64 {
    let began = Instant::now();
    drop(request.wait(HANG).await.unwrap());
    (began.elapsed() + SECOND / 2).as_secs()
}

/// Reads the balance, and sends an `UPDATE` that takes three seconds. Like a database, the task
/// finishes that statement even if the caller is dropped.
async fn deposit(balance: &Arc<AtomicU32>) {
    let read = balance.load(Ordering::SeqCst);
    let balance = Arc::clone(balance);
    let update = tokio::spawn(async move {
        sleep(3 * SECOND).await;
        balance.store(read + 1, Ordering::SeqCst);
    });
    update.await.unwrap();
}

/// Runs a test with two instances that share their locks: in one process, on one server, and on three.
async fn for_each_backend(test: impl AsyncFn(&Redlock, &Redlock)) {
    let in_memory = Redlock::in_memory();
    test(&in_memory, &in_memory).await;
    for servers in [1, 3] {
        let (_cluster, [redlock, other]) = service(servers).await;
        test(&redlock, &other).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_deposit_after_a_dropped_one_loses_no_update() {
    for_each_backend(async |redlock, other| {
        let balance = Arc::default();

        cancel(redlock.with_lock("account", |_| deposit(&balance))).await;
        other.lock("account").wait(HANG).run(|_| deposit(&balance)).await.unwrap();

        assert_eq!(balance.load(Ordering::SeqCst), 2);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_deposit_that_waits_while_max_hold_ends_another_one_loses_no_update() {
    for_each_backend(async |redlock, other| {
        for waiter in [redlock, other] {
            let balance = Arc::default();
            let first = redlock.lock("account").wait(HANG).max_hold(SECOND);
            let second = async {
                sleep(SECOND / 2).await;
                waiter.lock("account").wait(HANG).run(|_| deposit(&balance)).await
            };

            let (first, second) = tokio::join!(first.run(|_| deposit(&balance)), second);

            assert_eq!(first.unwrap_err().kind(), ErrorKind::Lost);
            second.unwrap();
            assert_eq!(balance.load(Ordering::SeqCst), 2);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_work_keeps_its_key_for_the_ttl_of_its_lock() {
    for_each_backend(async |redlock, other| {
        for seconds in [2, 10, 25] {
            let request = || redlock.lock("account").ttl(Duration::from_secs(seconds)).wait(HANG);

            cancel(request().run(hang)).await;
            assert_eq!(wait_for(other.lock("account")).await, seconds);

            request().max_hold(3 * TTL).run(hang).await.unwrap_err();
            assert_eq!(wait_for(other.lock("account")).await, seconds);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_writer_and_the_only_permit_keep_their_keys() {
    let (_cluster, [redlock, other]) = service(1).await;

    cancel(redlock.lock("catalog").write().run(hang)).await;
    assert_eq!(wait_for(other.lock("catalog").read()).await, 10);

    cancel(redlock.lock("provider").permits(1).run(hang)).await;
    assert_eq!(wait_for(other.lock("provider").permits(1)).await, 10);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_list_keeps_each_of_its_keys_and_their_aliases() {
    // More than 512 keys are released in portions.
    for count in [2, 700] {
        for max_hold in [SECOND / 2, HANG] {
            let (cluster, [redlock, other]) = service(1).await;
            let names: Vec<String> = (0..count).map(|number| format!("seat {number}")).collect();
            let list = redlock.lock_all(&names).max_hold(max_hold);

            let ended = timeout(SECOND, list.run(hang)).await;
            sleep(TTL - SECOND).await;

            assert_eq!(ended.is_ok(), max_hold < SECOND);
            assert_eq!(cluster.server(0).holders().len(), 2 * count, "{max_hold:?}");
            sleep(2 * SECOND).await;
            other.lock_all(&names).wait(Duration::ZERO).await.unwrap().release().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_that_loses_one_key_keeps_the_others_and_leaves_the_new_holder_alone() {
    let (_cluster, [redlock, other]) = service(1).await;
    let mut new_holder = None;

    let lost = redlock.lock_all(["a", "b"]).run(async |leases| {
        other.unlock("a", leases[0].token()).await.unwrap();
        new_holder = Some(other.lock("a").await.unwrap());
        pending::<()>().await;
    });
    assert_eq!(lost.await.unwrap_err().kind(), ErrorKind::Lost);
    new_holder.unwrap().release().await;

    assert_eq!(wait_for(other.lock("a")).await, 0);
    assert_eq!(wait_for(other.lock("b")).await, 10);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_job_keeps_its_key_for_the_longer_of_its_ttl_and_the_rest_of_its_min_hold() {
    // A `min_hold` up to `max_ttl` raises the TTL of its lock.
    for (min_hold, kept) in [(3, 10), (20, 20), (120, 119)] {
        let (_cluster, [redlock, other]) = service(1).await;
        let job = redlock.lock("report").min_hold(min_hold * SECOND);

        cancel(job.run(hang)).await;

        assert_eq!(wait_for(other.lock("report")).await, kept, "{min_hold} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_beside_the_work_cancels_it_and_keeps_its_key() {
    let (_cluster, [redlock, other]) = service(1).await;
    let fails = async {
        sleep(SECOND).await;
        panic!("another part of the task has failed");
    };

    let task = tokio::spawn(async move { tokio::join!(redlock.with_lock("account", hang), fails) });

    assert!(task.await.unwrap_err().is_panic());
    assert_eq!(wait_for(other.lock("account")).await, 10);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_neither_frees_the_key_of_cancelled_work_nor_waits_for_it() {
    let (_cluster, [redlock, other]) = service(1).await;
    cancel(redlock.with_lock("account", hang)).await;
    let began = Instant::now();

    redlock.finish_jobs().await;
    let closed = redlock.shutdown(HANG).await;

    assert!(began.elapsed() < SECOND / 2);
    assert_eq!(closed.unreleased, 0);
    assert_eq!(wait_for(other.lock("account")).await, 10);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_reader_and_one_of_several_permits_are_released_at_once() {
    let (_cluster, [redlock, other]) = service(1).await;

    for max_hold in [SECOND / 2, HANG] {
        let request = |key| redlock.lock(key).max_hold(max_hold);
        let list = |key| redlock.lock_all([key, "another"]).max_hold(max_hold);
        let work = async {
            tokio::join!(
                request("catalog").read().run(hang),
                list("catalog").read().run(hang),
                request("provider").permits(2).run(hang),
                list("provider").permits(2).run(hang),
            )
        };

        let ended = timeout(SECOND, work).await;

        assert_eq!(ended.is_ok(), max_hold < SECOND);
        other.lock("catalog").write().wait(SECOND).await.unwrap().release().await;
        let permit = async || other.lock("provider").permits(2).wait(SECOND).await.unwrap();
        drop([permit().await, permit().await]);
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_returns_an_error_or_panics_is_released_at_once() {
    let (_cluster, [redlock, other]) = service(1).await;

    let failed = redlock.with_lock("account", async |_| Err::<(), _>("declined")).await;
    assert_eq!(failed.unwrap(), Err("declined"));
    assert_eq!(wait_for(other.lock("account")).await, 0);

    for waits_first in [false, true] {
        let panics = redlock.lock("account").wait(HANG).run(async move |_| {
            if waits_first {
                sleep(SECOND).await;
            }
            panic!("a bug");
        });

        assert!(tokio::spawn(panics).await.unwrap_err().is_panic());
        assert_eq!(wait_for(other.lock("account")).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_that_is_dropped_before_or_after_its_work_keeps_nothing() {
    let (cluster, [redlock, other]) = service(1).await;
    let _busy = other.lock("b").await.unwrap();

    cancel(redlock.lock_all(["a", "b"]).wait(HANG).run(hang)).await;
    assert_eq!(wait_for(other.lock("a")).await, 0);

    // The work ends just before the timeout, which then interrupts the release.
    cluster.server(0).delay(SECOND / 100);
    let deadline = Instant::now() + SECOND - SECOND / 1000;
    cancel(redlock.with_lock("c", |_| sleep_until(deadline))).await;
    assert_eq!(wait_for(other.lock("c")).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_guard_and_a_dropped_election_are_released_at_once() {
    let (_cluster, [redlock, other]) = service(1).await;

    cancel(async { hang(redlock.lock("report").await.unwrap()).await }).await;
    assert_eq!(wait_for(other.lock("report")).await, 0);

    cancel(redlock.election("mailer").run(hang)).await;
    assert_eq!(wait_for(other.lock("mailer")).await, 0);
}
