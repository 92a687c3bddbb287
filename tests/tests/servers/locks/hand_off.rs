//! A lock is handed off between tasks of a process in one message, with a new token, and other
//! processes get their share.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use redlock_core::config::{ConfigBuilder, Safety};
use redlock_core::locks::Released;
use redlock_core::{ErrorKind, Guard, LockError, Redlock};
use redlock_tests::{Fleet, HANG, all_vote, eventually, guarded_config, in_step_with, provision};
use tokio::time::{sleep, timeout};

type Waiter = Pin<Box<dyn Future<Output = Result<Guard, LockError>> + Send>>;

fn settings(fleet: &Fleet, safety: Safety) -> ConfigBuilder {
    guarded_config(fleet.urls()).label("one").safety(safety)
}

async fn redlock(fleet: &Fleet, safety: Safety) -> Redlock {
    let redlock = Redlock::new(settings(fleet, safety).build().unwrap());
    provision(&redlock).await;
    all_vote(&redlock).await;
    redlock
}

/// A request that is already in the wait queue.
fn waiter(redlock: &Redlock) -> Waiter {
    queued(redlock.lock("order").renew(false).wait(HANG).into_future())
}

fn queued(mut waiter: Waiter) -> Waiter {
    assert!(waiter.as_mut().now_or_never().is_none(), "the request does not wait");
    waiter
}

/// Acquires a lock that every server has voted for.
async fn lock_everywhere(redlock: &Redlock, fleet: &Fleet) -> Guard {
    let guard = redlock.lock("order").renew(false).await.unwrap();
    held_everywhere(&guard, fleet).await;
    guard
}

async fn held_everywhere(guard: &Guard, fleet: &Fleet) {
    eventually(HANG, "every vote", async || {
        for server in fleet {
            if server.get("order").await.as_deref() != Some(guard.token().as_str()) {
                return false;
            }
        }
        true
    })
    .await;
}

async fn eventually_free(fleet: &Fleet) {
    eventually(HANG, "the key to be gone", async || {
        for server in fleet {
            if let Some(token) = server.get("order").await {
                return Err(token);
            }
        }
        Ok(())
    })
    .await;
}

async fn commands_per_hand_off(count: usize, inside: Duration, safety: Safety) -> f64 {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet, safety).await;
    let first = lock_everywhere(&redlock, &fleet).await;
    let waiters: Vec<_> = (0..count).map(|_| waiter(&redlock)).collect();
    fleet.reset_stats().await;
    // Each yield to other processes costs a command, and time decides how many there are.
    in_step_with(&fleet, async {
        assert_eq!(first.release().await, Released::Released);
        for waiter in waiters {
            let guard = waiter.await.unwrap();
            sleep(inside).await;
            assert_eq!(guard.release().await, Released::Released);
        }
    })
    .await;
    eventually_free(&fleet).await;
    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    let commands = fleet.commands().await;
    let calls = |name: &str| commands.get(name).copied().unwrap_or_default();
    // In the plain mode, a SET that is not part of a hand-off is a separate message.
    let alone = if safety == Safety::Plain { calls("set") - calls("eval") } else { 0 };
    (calls("eval") + calls("evalsha") + alone) as f64 / count as f64
}

#[tokio::test]
async fn a_hand_off_costs_one_command_per_server() {
    for safety in [Safety::Plain, Safety::Guarded] {
        let commands = commands_per_hand_off(64, Duration::from_millis(5), safety).await;
        assert!(commands <= 3.5, "{commands} commands per lock, {safety:?}");
        let commands = commands_per_hand_off(16, Duration::ZERO, safety).await;
        assert!(commands <= 3.0 + 3.0 / 16.0, "{commands} commands per lock, {safety:?}");
    }
}

#[tokio::test]
async fn each_hand_off_creates_a_new_token_and_a_larger_fencing_token() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet, Safety::Guarded).await;

    let mut guard = lock_everywhere(&redlock, &fleet).await;
    for _ in 0..20 {
        let next = waiter(&redlock);
        let token = guard.token().clone();
        let fence = guard.fencing_token().unwrap();
        drop(guard);
        guard = timeout(HANG, next).await.unwrap().unwrap();

        assert_ne!(*guard.token(), token);
        assert!(guard.fencing_token().unwrap() > fence);
        held_everywhere(&guard, &fleet).await;
    }
    drop(guard);
    eventually_free(&fleet).await;
}

#[tokio::test]
async fn a_hand_off_uses_the_ttl_and_the_label_of_the_next_holder() {
    let fleet = Fleet::start(3).await;
    for safety in [Safety::Plain, Safety::Guarded] {
        let redlock = redlock(&fleet, safety).await;
        let first = lock_everywhere(&redlock, &fleet).await;
        let short = Duration::from_secs(20);

        let request = redlock.lock("order").wait(HANG).ttl(short).label("two");
        let next = queued(request.into_future());
        assert_eq!(first.release().await, Released::Released);

        let next = next.await.unwrap();
        assert!(next.remaining() <= short && next.remaining() > Duration::ZERO);
        assert_eq!(next.token().label(), "two");

        held_everywhere(&next, &fleet).await;
        for server in &fleet {
            assert!(server.pttl("order").await.unwrap() <= short, "{safety:?}");
        }
        assert!(next.extend(Duration::from_secs(50)).await.unwrap() > short);
        assert_eq!(next.release().await, Released::Released);
        eventually_free(&fleet).await;
    }
}

#[tokio::test]
async fn another_process_gets_a_key_that_this_one_holds_for_a_second_at_a_time() {
    let fleet = Fleet::start(3).await;
    let busy = redlock(&fleet, Safety::Plain).await;
    let other = redlock(&fleet, Safety::Plain).await;
    let works = async || loop {
        let guard = busy.lock("order").wait(HANG).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        drop(guard);
    };

    // This process leaves short holds to others after 16 of them, which would be too late here.
    let waits = async {
        sleep(Duration::from_millis(500)).await;
        other.lock("order").wait(Duration::from_secs(14)).await
    };
    tokio::select! {
        lock = waits => drop(lock.expect("this process leaves the key to others")),
        _ = async { tokio::join!(works(), works()) } => {}
    }
}

/// Another process tries to lock a key continuously, and never finds it free between two holders.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_process_cannot_acquire_the_key_during_a_hand_off() {
    let fleet = Fleet::start(3).await;
    for safety in [Safety::Plain, Safety::Guarded] {
        let ours = redlock(&fleet, safety).await;
        let theirs = redlock(&fleet, safety).await;
        // A single hand-off of each key, because this process yields after a streak.
        for number in 0..15 {
            let key = format!("order:{number}");
            let guard = ours.lock(&key).await.unwrap();
            let over = Arc::new(AtomicBool::new(false));
            let tried = Arc::new(AtomicUsize::new(0));
            let rival = tokio::spawn({
                let key = key.clone();
                let theirs = theirs.clone();
                let over = Arc::clone(&over);
                let tried = Arc::clone(&tried);
                async move {
                    while !over.load(Ordering::Relaxed) {
                        let error = theirs.try_lock(&key).await.expect_err("the key is held");
                        assert_eq!(error.kind(), ErrorKind::Contended);
                        tried.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
            let more_attempts = async || {
                let before = tried.load(Ordering::Relaxed);
                eventually(HANG, "attempts of the rival", async || {
                    rival.is_finished() || tried.load(Ordering::Relaxed) > before + 3
                })
                .await;
            };

            let next = queued(ours.lock(&key).wait(HANG).into_future());
            more_attempts().await;
            drop(guard);
            let next = next.await.unwrap_or_else(|error| panic!("{safety:?}, {key}: {error}"));
            more_attempts().await;
            over.store(true, Ordering::Relaxed);
            rival.await.unwrap();
            drop(next);
        }
        eventually_free(&fleet).await;
    }
}

#[tokio::test]
async fn a_waiter_that_is_dropped_during_a_hand_off_leaves_no_key() {
    let fleet = Fleet::start(3).await;
    for safety in [Safety::Plain, Safety::Guarded] {
        let redlock = redlock(&fleet, safety).await;
        for _ in 0..20 {
            let first = lock_everywhere(&redlock, &fleet).await;
            let leaves = waiter(&redlock);
            let stays = waiter(&redlock);

            // Posts commands for both waiters, because neither has been polled since.
            drop(first);
            drop(leaves);
            let guard = timeout(HANG, stays).await.expect("the waiter acquires the lock").unwrap();
            let leaves = waiter(&redlock);

            assert_eq!(guard.release().await, Released::Released);
            drop(leaves);
            eventually_free(&fleet).await;
        }
        assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    }
}

#[tokio::test]
async fn a_silent_server_neither_blocks_hand_offs_nor_keeps_a_key() {
    let fleet = Fleet::start(3).await;
    for safety in [Safety::Plain, Safety::Guarded] {
        let quick = settings(&fleet, safety).server_deadline(Duration::from_secs(2));
        let redlock = Redlock::new(quick.build().unwrap());
        provision(&redlock).await;
        let first = lock_everywhere(&redlock, &fleet).await;
        let waiters: Vec<_> = (0..4).map(|_| waiter(&redlock)).collect();

        fleet.pause(2);
        assert_eq!(first.release().await, Released::Released);

        for waiter in waiters {
            let guard = timeout(HANG, waiter).await.expect("the waiter acquires the lock").unwrap();
            assert_eq!(guard.release().await, Released::Released);
        }
        fleet.resume(2);
        eventually_free(&fleet).await;
        assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    }
}

#[tokio::test]
async fn a_hand_off_works_on_servers_that_forgot_their_scripts() {
    let fleet = Fleet::start(3).await;
    for safety in [Safety::Plain, Safety::Guarded] {
        let redlock = redlock(&fleet, safety).await;

        let first = lock_everywhere(&redlock, &fleet).await;
        let next = waiter(&redlock);
        for server in &fleet {
            server.flush_scripts().await;
        }
        assert_eq!(first.release().await, Released::Released);

        let next = timeout(HANG, next).await.expect("the waiter acquires the lock").unwrap();
        assert_eq!(next.release().await, Released::Released);
        eventually_free(&fleet).await;
    }
}

#[tokio::test]
async fn a_shutdown_hands_no_lock_to_waiters() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet, Safety::Plain).await;
    let first = lock_everywhere(&redlock, &fleet).await;
    let waiters: Vec<_> = (0..5).map(|_| tokio::spawn(waiter(&redlock))).collect();

    let (closed, _) = tokio::join!(biased; redlock.shutdown(HANG), first.release());

    assert_eq!(closed.unreleased, 0);
    for waiter in waiters {
        assert_eq!(waiter.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    }
    eventually_free(&fleet).await;
}

/// Without yielding, one process would keep the key forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_that_hands_off_a_key_yields_to_another_process() {
    let fleet = Fleet::start(3).await;
    let interval = Duration::from_millis(1);
    let impatient = settings(&fleet, Safety::Plain).retry_interval(interval, interval);
    let other = Redlock::new(impatient.build().unwrap());
    let busy = redlock(&fleet, Safety::Plain).await;
    all_vote(&other).await;
    let over = Arc::new(AtomicBool::new(false));
    let locked = Arc::new(AtomicUsize::new(0));

    let tasks: Vec<_> = (0..8)
        .map(|_| {
            let busy = busy.clone();
            let over = Arc::clone(&over);
            let locked = Arc::clone(&locked);
            tokio::spawn(async move {
                while !over.load(Ordering::Relaxed) {
                    let guard = busy.lock("order").wait(HANG).await.unwrap();
                    locked.fetch_add(1, Ordering::Relaxed);
                    sleep(Duration::from_millis(2)).await;
                    guard.release().await;
                }
            })
        })
        .collect();
    eventually(HANG, "a streak", async || locked.load(Ordering::Relaxed) > 20).await;
    let guard = timeout(HANG, other.lock("order").wait(HANG))
        .await
        .expect("the other process acquires the lock");
    drop(guard.unwrap());
    over.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.unwrap();
    }
}

/// On a single thread, a task that locks the key again immediately leaves no moment at which it is
/// free, because the release and the next attempt reach a server together.
#[tokio::test]
async fn two_processes_that_lock_a_key_repeatedly_both_make_progress() {
    const ENOUGH: usize = 60;
    const TOO_MANY: usize = 300;
    let fleet = Fleet::start(3).await;
    let processes = [redlock(&fleet, Safety::Plain).await, redlock(&fleet, Safety::Plain).await];
    let locked = Arc::new([const { AtomicUsize::new(0) }; 2]);
    let tasks = processes.into_iter().enumerate().map(|(process, redlock)| {
        let locked = Arc::clone(&locked);
        tokio::spawn(async move {
            let counts = || [0, 1].map(|process: usize| locked[process].load(Ordering::Relaxed));
            while counts().iter().any(|n| *n < ENOUGH) && counts().iter().all(|n| *n < TOO_MANY) {
                let guard = redlock.lock("order").wait(HANG).await.unwrap();
                locked[process].fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_millis(2)).await;
                drop(guard);
            }
        })
    });
    for ended in in_step_with(&fleet, join_all(tasks)).await {
        ended.unwrap();
    }
    let counts = [0, 1].map(|process: usize| locked[process].load(Ordering::Relaxed));

    assert!(counts.iter().all(|n| *n >= ENOUGH), "{counts:?}");
}
