//! A `Redlock` can be used on several runtimes, one after the other. The end of a runtime closes
//! only its connections.

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::locks::Released;
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, eventually, provision};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

const MODES: [Safety; 2] = [Safety::Plain, Safety::Guarded];

/// The same for every TTL, so that a short one makes no speed test of a lock.
const SERVER_DEADLINE: Duration = Duration::from_secs(2);

fn runtime(threads: usize) -> Runtime {
    match threads {
        0 => Builder::new_current_thread().enable_all().build().unwrap(),
        _ => Builder::new_multi_thread().worker_threads(threads).enable_all().build().unwrap(),
    }
}

/// A client without connections, on servers that vote.
async fn redlock(fleet: &Fleet, safety: Safety) -> Redlock {
    let config = || {
        Config::servers(fleet.urls())
            .key_prefix("")
            .safety(safety)
            .server_deadline(SERVER_DEADLINE)
            .build()
            .unwrap()
    };
    let other = Redlock::new(config());
    provision(&other).await;
    Redlock::new(config())
}

#[test]
fn a_runtime_that_ends_while_connecting_does_not_affect_the_next_one() {
    let servers = runtime(1);
    for safety in MODES {
        let fleet = servers.block_on(Fleet::start(3));
        let redlock = servers.block_on(redlock(&fleet, safety));
        for number in 0..40 {
            let cut_short = Duration::from_micros(50 * number);
            runtime(number as usize % 3).block_on(async {
                let _locked = timeout(cut_short, redlock.try_lock("order").into_future()).await;
            });
            let next = runtime(number as usize % 2);

            let released = next.block_on(async {
                let guard = redlock.lock("order").wait(HANG).await.unwrap();
                guard.release().await
            });

            assert_eq!(released, Released::Released, "{safety:?}, after {cut_short:?}");
        }
        servers.block_on(fleet.eventually_empty(HANG));
    }
}

#[test]
fn the_first_lock_on_each_runtime_succeeds_without_a_retry() {
    let servers = runtime(1);
    for safety in MODES {
        let fleet = servers.block_on(Fleet::start(3));
        let redlock = servers.block_on(redlock(&fleet, safety));
        for number in 0..20 {
            let released = runtime(number % 3).block_on(async {
                let guard = redlock.try_lock("order").await.unwrap();
                guard.release().await
            });
            assert_eq!(released, Released::Released, "{safety:?}, runtime {number}");
        }
        servers.block_on(fleet.eventually_empty(HANG));
    }
}

#[test]
fn a_lease_is_renewed_after_the_end_of_the_runtime_that_renewed_it() {
    const TTL: Duration = Duration::from_secs(8);
    let servers = runtime(1);
    let fleet = servers.block_on(Fleet::start(3));
    let config = Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain).ttl(TTL);
    let redlock = Redlock::new(config.server_deadline(SERVER_DEADLINE).build().unwrap());
    let first = runtime(1);
    let second = runtime(1);

    first.block_on(async {
        let guard = redlock.lock("first").wait(HANG).await.unwrap();
        assert_eq!(guard.release().await, Released::Released);
    });
    let guard = second.block_on(redlock.lock("order").wait(HANG).into_future()).unwrap();
    drop(first);
    let lost = second.block_on(async { timeout(2 * TTL, guard.lost()).await });

    assert!(lost.is_err(), "{lost:?}");
}

#[test]
fn a_lock_fails_while_the_runtime_of_its_connections_is_idle() {
    let servers = runtime(1);
    let fleet = servers.block_on(Fleet::start(3));
    let config = Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain);
    let redlock = Redlock::new(config.build().unwrap());
    let idle = runtime(0);
    let _guard = idle.block_on(redlock.lock("first").wait(HANG).into_future()).unwrap();
    let attempt = redlock.try_lock("order").into_future();
    let error = runtime(0).block_on(async { timeout(HANG, attempt).await }).unwrap().unwrap_err();

    assert!(error.is_unavailable(), "{error}");
}

#[test]
fn a_release_after_a_shutdown_ends_while_the_runtime_of_its_connections_is_idle() {
    let servers = runtime(1);
    let fleet = servers.block_on(Fleet::start(3));
    let config = Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain);
    let redlock = Redlock::new(config.build().unwrap());
    let idle = runtime(0);
    let guard = idle.block_on(redlock.lock("first").wait(HANG).into_future()).unwrap();
    let released = runtime(0).block_on(async {
        redlock.shutdown(Duration::from_millis(100)).await;
        timeout(HANG, guard.release()).await
    });

    assert_eq!(released.unwrap(), Released::Deferred);
}

#[test]
fn a_lease_is_renewed_while_its_runtime_is_idle() {
    const TTL: Duration = Duration::from_secs(6);
    let servers = runtime(1);
    let fleet = servers.block_on(Fleet::start(3));
    let config = Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain).ttl(TTL);
    let redlock = Redlock::new(config.server_deadline(SERVER_DEADLINE).build().unwrap());
    let idle = runtime(0);
    let lock = |renews| idle.block_on(redlock.lock("order").wait(HANG).renew(renews).into_future());
    // A machine that stalls for longer than the lease may lose it as well, but not each time.
    let is_lost = || {
        let guard = lock(true).unwrap();
        runtime(0).block_on(async { timeout(2 * TTL, guard.lost()).await }).is_ok()
    };

    assert!((0..3).any(|_| !is_lost()));

    let guard = lock(false).unwrap();
    let lost = runtime(0).block_on(async { timeout(HANG, guard.lost()).await });
    assert!(lost.is_ok(), "a lock without renewal");
}

#[test]
fn a_release_that_min_hold_delays_is_sent_after_the_end_of_the_runtime_of_the_timers() {
    let servers = runtime(1);
    let fleet = servers.block_on(Fleet::start(3));
    let config = Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain).ttl(LONG_TTL);
    let config = config.max_ttl(LONG_TTL).server_deadline(SERVER_DEADLINE);
    let redlock = Redlock::new(config.build().unwrap());
    let first = runtime(1);
    let second = runtime(1);

    drop(first.block_on(redlock.lock("first").wait(HANG).into_future()).unwrap());
    let delayed = redlock.lock("order").min_hold(Duration::from_secs(3)).wait(HANG);
    drop(second.block_on(delayed.into_future()).unwrap());
    drop(first);
    servers.block_on(fleet.eventually_empty(HANG));
}

#[test]
fn the_end_of_a_lock_is_noticed_after_the_end_of_its_runtime() {
    let servers = runtime(1);
    let fleet = servers.block_on(Fleet::start(3));
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .safety(Safety::Plain)
        .ttl(Duration::from_secs(6));
    let config = config.server_deadline(SERVER_DEADLINE).build().unwrap();
    let redlock = Redlock::new(config);

    for waits in [true, false] {
        let first = runtime(1);
        let next = runtime(1);

        let _held =
            first.block_on(redlock.lock("order").renew(false).wait(HANG).into_future()).unwrap();
        drop(first);
        let locked = next.block_on(async {
            if waits {
                redlock.lock("order").renew(false).wait(HANG).await
            } else {
                let tried = async || redlock.try_lock("order").renew(false).await;
                Ok(eventually(HANG, "the end of the first lock", tried).await)
            }
        });

        assert!(locked.is_ok(), "the first lock has expired: {locked:?}");
        next.block_on(locked.unwrap().release());
    }
}

#[test]
fn shutdown_sends_the_releases_that_another_runtime_has_left() {
    let servers = runtime(1);
    let fleet = servers.block_on(Fleet::start(3));
    let config = Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain).ttl(LONG_TTL);
    let config = config.max_ttl(LONG_TTL).server_deadline(SERVER_DEADLINE);
    let redlock = Redlock::new(config.build().unwrap());
    let first = runtime(1);
    let guard = first.block_on(redlock.lock("order").wait(HANG).into_future()).unwrap();
    let is_set = async || fleet.total_keys().await == 3;

    servers.block_on(eventually(HANG, "the key on all servers", is_set));
    fleet.pause(0);
    drop(guard);
    drop(first);
    let closed = runtime(0).block_on(async {
        // The thread that sends the last releases of a runtime gives up within this time.
        let resume = async {
            sleep(Duration::from_secs(1)).await;
            fleet.resume(0);
        };
        tokio::join!(redlock.shutdown(HANG), resume).0
    });

    assert_eq!(closed.unreleased, 0);
    servers.block_on(fleet.eventually_empty(HANG));
}
