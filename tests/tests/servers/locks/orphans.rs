//! No key is left behind, however an acquisition or a lock ends.

use std::future::{IntoFuture, poll_fn};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::config::{ConfigBuilder, Safety};
use redlock_core::locks::Released;
use redlock_core::testing::Cluster;
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, Proxy, all_answer, eventually, plain_config};
use tokio::time::timeout;

fn settings<S: AsRef<str>>(urls: &[S]) -> ConfigBuilder {
    plain_config(urls.iter().map(AsRef::as_ref))
}

fn redlock<S: AsRef<str>>(urls: &[S]) -> Redlock {
    Redlock::new(settings(urls).build().unwrap())
}

/// Connects to every server, so that the next command is sent immediately.
async fn connected<S: AsRef<str>>(urls: &[S]) -> Redlock {
    let redlock = redlock(urls);
    all_answer(&redlock).await;
    redlock
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifty_thousand_locks_leave_no_key() {
    let fleet = Fleet::start(3).await;
    let redlock = connected(&fleet.urls()).await;

    let tasks = (0..64).map(|task| {
        let redlock = redlock.clone();
        tokio::spawn(async move {
            for cycle in 0..50_000 / 64 + 1 {
                let guard = redlock.lock(format!("{task}:{cycle}")).await.unwrap();
                // Every other lock is only dropped.
                if cycle % 2 == 0 {
                    guard.release().await;
                }
            }
        })
    });
    for task in join_all(tasks).await {
        task.unwrap();
    }

    fleet.eventually_empty(HANG).await;
}

/// A failover gives a server keys that it never granted, and an extension extends them there as
/// well.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_copied_and_extended_a_lock_keeps_no_key() {
    let fleet = Fleet::start(3).await;
    let redlock = connected(&fleet.urls()).await;

    fleet[2].follow(fleet[0].port()).await;
    let guard = redlock.lock("copied").await.unwrap();
    eventually(HANG, "a copy of the key", async || fleet[2].get("copied").await.is_some()).await;
    fleet[2].promote().await;
    all_answer(&redlock).await;
    guard.extend(LONG_TTL).await.unwrap();

    assert_eq!(guard.release().await, Released::Released);
    fleet.eventually_empty(HANG).await;
}

/// Drops a future after this many polls. Returns `true` if it was ready before.
async fn polled<F: IntoFuture>(times: usize, future: F) -> bool {
    let mut future = Box::pin(future.into_future());
    let mut polls = 0;
    poll_fn(|cx| {
        polls += 1;
        match future.as_mut().poll(cx) {
            Poll::Ready(_) => Poll::Ready(true),
            Poll::Pending if polls == times => Poll::Ready(false),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acquisition_dropped_at_any_await_point_leaves_no_key() {
    let fleet = Fleet::start(3).await;
    let redlock = connected(&fleet.urls()).await;
    let other = connected(&fleet.urls()).await;
    let taken = other.lock("taken").await.unwrap();
    let ended = join_all((0..1_000).map(async |number| {
        // The key is free, held by another process, or held in this process.
        let times = 1 + number / 3 % 10;
        let ended = match number % 3 {
            0 => polled(times, redlock.lock(format!("free:{number}"))).await,
            1 => polled(times, redlock.lock("taken")).await,
            _ => polled(times, other.lock("taken")).await,
        };
        (times, ended)
    }));
    let mut ready = [0; 11];

    for (times, ended) in ended.await {
        ready[times] += usize::from(ended);
    }
    assert!(ready[1] < 10, "hardly ever has a server answered before the first await: {ready:?}");
    assert!(ready[10] > 10, "a future that is polled often ends: {ready:?}");

    taken.release().await;
    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    assert_eq!(other.shutdown(HANG).await.unreleased, 0);
    assert_eq!(fleet.total_keys().await, 0);
}

/// Two processes lock and release 1600 times, each time with a random time limit, and close.
/// Returns how often the limit was reached.
async fn drop_at_random_times(redlock: Redlock, other: Redlock) -> u32 {
    // Few at a time, so that most are dropped during an attempt and not in the wait queue.
    let tasks = (0..16_u32).map(|task| {
        let redlock = if task.is_multiple_of(2) { redlock.clone() } else { other.clone() };
        tokio::spawn(async move {
            let mut dropped = 0;
            for _ in 0..100 {
                let locking = redlock.lock(format!("key:{}", fastrand::u8(..12))).wait(HANG);
                let cycle = async { locking.await.unwrap().release().await };
                // From 32 µs to a quarter of a second, so that some end in the middle on any
                // machine.
                let patience = Duration::from_micros(1 << fastrand::u32(5..=18));
                dropped += u32::from(timeout(patience, cycle).await.is_err());
            }
            dropped
        })
    });
    let dropped = join_all(tasks).await.into_iter().map(Result::unwrap).sum();
    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    assert_eq!(other.shutdown(HANG).await.unreleased, 0);
    dropped
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_contended_acquisition_dropped_at_any_time_leaves_no_key() {
    let fleet = Fleet::start(3).await;
    let redlock = connected(&fleet.urls()).await;
    let other = connected(&fleet.urls()).await;
    assert!(drop_at_random_times(redlock, other).await > 0, "no acquisition was dropped");
    assert_eq!(fleet.total_keys().await, 0);
}

#[tokio::test(start_paused = true)]
async fn many_contended_acquisitions_dropped_in_the_middle_leave_no_key() {
    let cluster = Cluster::new(3);
    cluster.servers().for_each(|server| server.delay(Duration::from_millis(1)));
    let process = || {
        cluster
            .redlock_with(|config| config.safety(Safety::Plain).ttl(LONG_TTL).max_ttl(LONG_TTL))
            .unwrap()
    };

    let dropped = drop_at_random_times(process(), process()).await;

    assert!((100..1_600).contains(&dropped), "{dropped} of 1600 were dropped in the middle");
    assert!(cluster.servers().all(|server| server.holders().is_empty()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acquisition_on_a_minority_leaves_no_key() {
    let fleet = Fleet::start(3).await;
    let redlock = connected(&fleet.urls()).await;

    for server in [0, 1] {
        fleet[server].set_foreign("k", "another program", LONG_TTL).await;
    }
    let error = redlock.lock("k").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Contended);

    eventually(HANG, "the free server to be free again", async || fleet[2].keys().await.is_empty())
        .await;
    for server in [0, 1] {
        assert_eq!(fleet[server].get("k").await.as_deref(), Some("another program"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_while_a_lock_is_held_leaves_no_key() {
    let fleet = Fleet::start(3).await;
    let redlock = connected(&fleet.urls()).await;
    let task = tokio::spawn(async move {
        let _guard = redlock.lock("k").await.unwrap();
        panic!("this panic is part of the test");
    });
    assert!(task.await.unwrap_err().is_panic());
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_leaves_only_the_keys_of_living_guards() {
    let fleet = Fleet::start(3).await;
    let redlock = connected(&fleet.urls()).await;

    let held = join_all((0..20).map(|key| redlock.lock(format!("held:{key}")).into_future())).await;
    let dropped = join_all((0..20).map(|key| redlock.lock(format!("dropped:{key}")).into_future()));
    drop(dropped.await);
    let waiting = tokio::spawn(redlock.lock("held:0").wait(HANG).into_future());

    let closed = redlock.shutdown(HANG).await;

    assert_eq!(closed.unreleased, 0);
    assert_eq!(closed.left_to_expire, 20);
    let keys = fleet.keys().await;
    assert!(keys.values().flatten().all(|key| key.starts_with("held:")), "{keys:?}");
    assert!(fleet.total_keys().await >= 2 * 20, "{keys:?}");
    assert_eq!(waiting.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert!(held.into_iter().all(|guard| guard.unwrap().is_lost()));
}

/// The holder needs a moment to notice that its lock has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_releases_a_lock_after_its_holder_has_stopped() {
    let fleet = Fleet::start(3).await;
    let closed = connected(&fleet.urls()).await;
    let rival = connected(&fleet.urls()).await;
    let guard = closed.lock("order").await.unwrap();
    let works = Arc::new(AtomicBool::new(true));

    let holder = tokio::task::spawn_blocking({
        let works = Arc::clone(&works);
        move || {
            while !guard.is_lost() {
                std::thread::sleep(Duration::from_millis(1));
            }
            std::thread::sleep(Duration::from_millis(50));
            works.store(false, Ordering::SeqCst);
            drop(guard);
        }
    });
    let next = tokio::spawn(async move {
        let _next = rival.lock("order").wait(HANG).await.unwrap();
        assert!(!works.load(Ordering::SeqCst), "two have the lock");
    });

    assert_eq!(closed.shutdown(HANG).await.unreleased, 0);
    holder.await.unwrap();
    next.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_releases_locks_that_are_being_acquired() {
    let fleet = Fleet::start(3).await;
    for round in 0..60 {
        let redlock = connected(&fleet.urls()).await;
        let (begun, mut beginnings) = tokio::sync::mpsc::channel(1);

        let tasks: Vec<_> = (0..32)
            .map(|task| {
                let redlock = redlock.clone();
                let begun = begun.clone();
                tokio::spawn(async move {
                    let mut guards = Vec::new();
                    loop {
                        match redlock.lock(format!("{round}:{task}:{}", guards.len())).await {
                            Ok(guard) => guards.push(guard),
                            Err(error) => return (error.kind(), guards),
                        }
                        begun.try_send(()).unwrap_or_default();
                    }
                })
            })
            .collect();
        beginnings.recv().await.unwrap();

        assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
        let mut orphans: Vec<String> = fleet.keys().await.into_values().flatten().collect();
        orphans.retain(|key| key.starts_with(&format!("{round}:")));

        for task in join_all(tasks).await {
            let (kind, guards) = task.unwrap();
            assert_eq!(kind, ErrorKind::Closed);
            assert!(guards.iter().all(|guard| guard.is_lost()));
            orphans
                .retain(|key| guards.iter().all(|guard| guard.key().as_bytes() != key.as_bytes()));
        }
        assert_eq!(orphans, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_reports_the_locks_that_it_could_not_release() {
    let fleet = Fleet::start(3).await;
    let redlock = connected(&fleet.urls()).await;

    let guard = redlock.lock("k").await.unwrap();
    eventually(HANG, "all three keys", async || fleet.total_keys().await == 3).await;
    fleet.pause(1);
    drop(guard);

    assert_eq!(redlock.shutdown(Duration::from_secs(5)).await.unreleased, 1);
    fleet.resume(1);
}

/// Their keys have expired, so nothing is left to release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_does_not_wait_for_a_server_that_died_long_ago() {
    let fleet = Fleet::start(3).await;
    let ttl = Duration::from_secs(6);
    let config =
        Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain).ttl(ttl).max_ttl(ttl);
    let redlock = Redlock::new(config.server_deadline(Duration::from_secs(2)).build().unwrap());
    all_answer(&redlock).await;

    let guard = redlock.lock("k").wait(HANG).await.unwrap();
    fleet.kill(1);
    guard.release().await;
    let closed = timeout(HANG, redlock.shutdown(Duration::MAX)).await.expect("it ends");

    assert_eq!(closed.unreleased, 0);
}

#[tokio::test]
async fn shutdown_does_not_wait_for_a_server_that_never_had_the_lock() {
    let fleet = Fleet::start(3).await;
    fleet.kill(1);
    let redlock = redlock(&fleet.urls());

    let guard = redlock.lock("k").wait(HANG).await.unwrap();
    guard.extend(LONG_TTL).await.unwrap();
    guard.extend(LONG_TTL).await.unwrap();
    guard.release().await;
    let closed = timeout(HANG, redlock.shutdown(Duration::MAX)).await.expect("it ends");

    assert_eq!(closed.unreleased, 0);
}

#[test]
fn a_guard_dropped_after_its_runtime_leaves_a_key_that_expires() {
    let outer = tokio::runtime::Runtime::new().unwrap();
    let fleet = outer.block_on(Fleet::start(3));
    let urls = fleet.urls();
    let inner = tokio::runtime::Runtime::new().unwrap();

    let guard = inner.block_on(async {
        let redlock = connected(&urls).await;
        redlock.lock("k").renew(false).ttl(Duration::from_secs(12)).await.unwrap()
    });
    inner.shutdown_timeout(HANG);

    // A drop without a runtime must neither panic nor hang.
    drop(guard);
    outer.block_on(fleet.eventually_empty(HANG));
}

#[test]
fn a_release_without_a_runtime_returns_immediately_and_is_sent_with_the_next_lock() {
    let outer = tokio::runtime::Runtime::new().unwrap();
    let fleet = outer.block_on(Fleet::start(3));
    let inner = tokio::runtime::Runtime::new().unwrap();
    let (redlock, guard) = inner.block_on(async {
        let redlock = connected(&fleet.urls()).await;
        let guard = redlock.lock("k").ttl(Duration::from_secs(600)).await.unwrap();
        eventually(HANG, "all three keys", async || fleet.total_keys().await == 3).await;
        (redlock, guard)
    });

    inner.shutdown_timeout(HANG);
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(futures_util::FutureExt::now_or_never(guard.release())));
    let released = receiver.recv_timeout(HANG).expect("no hang");
    assert_eq!(released, Some(Released::Indeterminate));

    outer.block_on(async {
        eventually(HANG, "the key to be free", async || redlock.try_lock("k").await)
            .await
            .release()
            .await;
        fleet.eventually_empty(HANG).await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_hangs_during_a_release_keeps_no_key() {
    let fleet = Fleet::start(3).await;
    let redlock = connected(&fleet.urls()).await;

    let guard = redlock.lock("k").await.unwrap();
    eventually(HANG, "all three keys", async || fleet.total_keys().await == 3).await;
    fleet.pause(1);
    guard.release().await;
    assert!(fleet.keys().await.values().all(Vec::is_empty), "the others are free at once");

    fleet.resume(1);
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_hangs_during_acquisitions_and_releases_keeps_no_key() {
    let fleet = Fleet::start(3).await;
    let redlock = connected(&fleet.urls()).await;

    fleet.pause(1);
    for number in 0..20 {
        redlock.lock(format!("key:{number}")).await.unwrap().release().await;
    }

    // The resumed server finds the commands in its sockets, including those of abandoned
    // connections.
    fleet.resume(1);
    redlock.lock("last").wait(HANG).await.unwrap().release().await;

    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    fleet.eventually_empty(HANG).await;
}

/// Three servers behind proxies.
async fn proxied() -> (Fleet, Vec<Proxy>, Vec<String>) {
    let fleet = Fleet::start(3).await;
    let mut proxies = Vec::new();
    for server in fleet.iter() {
        proxies.push(Proxy::in_front_of(server).await);
    }
    let urls = proxies.iter().map(Proxy::url).collect();
    (fleet, proxies, urls)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acquisition_with_lost_replies_leaves_no_key() {
    let (fleet, proxies, urls) = proxied().await;
    let redlock = connected(&urls).await;

    for proxy in &proxies[..2] {
        proxy.drop_replies();
    }
    let error = redlock.try_lock("k").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);

    eventually(HANG, "both servers to set the key", async || {
        proxies[..2].iter().all(|proxy| proxy.dropped_replies() > 0)
    })
    .await;
    for proxy in &proxies {
        proxy.pass();
    }
    fleet.eventually_empty(HANG).await;

    redlock.lock("k").wait(HANG).await.unwrap().release().await;
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_arrive_after_a_timeout_leave_no_key() {
    let (fleet, proxies, urls) = proxied().await;
    let redlock = connected(&urls).await;

    for proxy in &proxies {
        proxy.hold_open_connections();
    }
    let error = redlock.try_lock("k").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);

    // New connections pass: the lock is acquired and released while the old commands are in flight.
    redlock.lock("k").wait(HANG).await.unwrap().release().await;
    for proxy in &proxies {
        proxy.release();
        proxy.pass();
    }
    redlock.lock("k").wait(HANG).await.unwrap().release().await;
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_break_during_acquisitions_leave_no_key() {
    let (fleet, proxies, urls) = proxied().await;
    let redlock = connected(&urls).await;

    for number in 0..20 {
        let locking = tokio::spawn(redlock.lock(format!("key:{number}")).into_future());
        proxies[number % 3].cut().await;
        proxies[(number + 1) % 3].cut().await;
        drop(locking.await.unwrap());
    }

    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_into_a_broken_network_leaves_no_key() {
    let (fleet, proxies, urls) = proxied().await;
    let redlock = connected(&urls).await;

    let guard = redlock.lock("k").await.unwrap();
    eventually(HANG, "all three keys", async || fleet.total_keys().await == 3).await;
    for proxy in &proxies {
        proxy.blackhole();
    }
    drop(guard);
    assert_eq!(redlock.try_lock("other").await.unwrap_err().kind(), ErrorKind::Unavailable);

    for proxy in &proxies {
        proxy.pass();
    }
    fleet.eventually_empty(HANG).await;
}
