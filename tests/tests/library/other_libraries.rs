//! Processes with another Redlock library lock the same key.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::config::{Safety, WakeUp};
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG};
use rslock::LockManager;
use tokio::time::sleep;

const HOLD: Duration = Duration::from_millis(5);

/// It ends after a number of locks of all processes.
struct Contest {
    locks_left: AtomicUsize,
}

impl Contest {
    fn count(&self) {
        let _over = self
            .locks_left
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
    }

    fn is_over(&self) -> bool {
        self.locks_left.load(Ordering::Relaxed) == 0
    }
}

/// Locks the key again and again, without a pause between. Each request tries four times, with up
/// to 200 ms between. Returns how many requests got the key, and how many there were.
async fn other_library(fleet: &Fleet, contest: &Contest) -> (usize, usize) {
    let locks = LockManager::new(fleet.urls());
    let mut locked = 0;
    let mut requests = 0;
    while !contest.is_over() {
        requests += 1;
        if let Ok(lock) = locks.lock(b"order", Duration::from_secs(30)).await {
            locked += 1;
            contest.count();
            sleep(HOLD).await;
            locks.unlock(&lock).await;
        }
    }
    (locked, requests)
}

/// Checks the share of this library in `locks` locks. On a busy machine it also depends on the
/// scheduler, so one of six contests is enough.
async fn all_get_a_share(wake_up: WakeUp, locks: usize, expected: RangeInclusive<f64>) {
    let mut outcomes = Vec::new();
    for _ in 0..6 {
        let (ours, theirs) = contest(wake_up, locks).await;
        if expected.contains(&ours)
            && theirs.iter().all(|(locked, requests)| 3 * locked >= *requests)
        {
            return;
        }
        outcomes.push((ours, theirs));
    }
    panic!("the share of ours, and locks and requests of the others: {outcomes:?}");
}

/// Eight tasks of this library lock the key again and again, beside two processes with the other
/// one. Returns the share of this library in `locks` locks, and the locks and requests of each
/// other process.
async fn contest(wake_up: WakeUp, locks: usize) -> (f64, Vec<(usize, usize)>) {
    let fleet = Fleet::start(3).await;
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .safety(Safety::Plain)
        .server_deadline(Duration::from_secs(2))
        .wake_up(wake_up)
        .retry_interval(Duration::from_millis(50), Duration::from_millis(200));
    let redlock = Redlock::new(config.build().unwrap());
    let contest = Arc::new(Contest { locks_left: AtomicUsize::new(locks) });
    let tasks = (0..8).map(|_| {
        let redlock = redlock.clone();
        let contest = Arc::clone(&contest);
        tokio::spawn(async move {
            let mut locked = 0;
            while !contest.is_over() {
                let lock = redlock.lock("order").wait(HANG).await.unwrap();
                locked += 1;
                contest.count();
                sleep(HOLD).await;
                lock.release().await;
            }
            locked
        })
    });
    let tasks: Vec<_> = tasks.collect();
    let theirs = join_all([other_library(&fleet, &contest), other_library(&fleet, &contest)]).await;
    let ours: usize = join_all(tasks).await.into_iter().map(Result::unwrap).sum();
    println!(
        "{wake_up:?}: {ours} locks of ours, and of other processes (locks, requests): {theirs:?}"
    );
    (ours as f64 / locks as f64, theirs)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_and_two_with_another_library_all_get_a_share_of_a_contended_key() {
    all_get_a_share(WakeUp::Push, 800, 0.2..=0.8).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_that_polls_as_often_as_other_libraries_gets_a_share_as_well() {
    // It finds the key free by chance, and then keeps it for a while.
    all_get_a_share(WakeUp::Poll, 2_400, 0.03..=0.8).await;
}
