//! Locks that are held while the application blocks its runtime: with renewals on a thread of their
//! own, which is the default, and with everything there.

use std::mem::replace;
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::config::{ConfigBuilder, Safety};
use redlock_core::{Config, Redlock};
use redlock_tests::{
    Fleet, HANG, Proxy, RedisServer, all_answer, eventually, own_process, provision,
};
use tokio::runtime::{Builder, Runtime};

/// So short that a test can outlast three leases six times. Each call with it is repeated.
const TTL: Duration = Duration::from_secs(2);

/// So long that a lock is no speed test.
const SERVER_DEADLINE: Duration = Duration::from_secs(2);

fn config(fleet: &Fleet, ttl: Duration, own_thread: bool) -> ConfigBuilder {
    let config = Config::servers(fleet.urls()).key_prefix("").ttl(ttl).safety(Safety::Plain);
    config.server_deadline(ttl / 4).own_thread(own_thread)
}

fn redlock(fleet: &Fleet, ttl: Duration, own_thread: bool) -> Redlock {
    Redlock::new(config(fleet, ttl, own_thread).build().unwrap())
}

/// A runtime with this number of workers, or only with the thread of its caller.
fn runtime(workers: usize) -> Runtime {
    match workers {
        0 => Builder::new_current_thread().enable_all().build().unwrap(),
        _ => Builder::new_multi_thread().worker_threads(workers).enable_all().build().unwrap(),
    }
}

/// Blocks all threads of a runtime for longer than three leases last, while another client wants
/// the lock. Returns whether it was kept.
fn keeps_its_lock(servers: &Runtime, fleet: &Fleet, workers: usize, config: ConfigBuilder) -> bool {
    let rival = Redlock::new(config.clone().build().unwrap());
    servers.block_on(async { provision(&rival).await });
    let block = || thread::sleep(3 * TTL + TTL / 4);
    let is_kept = runtime(workers).block_on(async {
        let redlock = Redlock::new(config.build().unwrap());
        let guard = redlock.lock("order").wait(HANG).await.unwrap();
        let rival = servers.spawn(rival.lock("order").wait(HANG).into_future());
        match workers {
            0 => block(),
            _ => {
                let all_block = Arc::new(Barrier::new(workers));
                let blocked = (0..workers).map(|_| {
                    let all_block = Arc::clone(&all_block);
                    tokio::spawn(async move {
                        all_block.wait();
                        block();
                    })
                });
                join_all(blocked).await;
            }
        }
        let is_kept = !guard.is_lost() && !rival.is_finished();
        guard.release().await;
        drop(rival.await.unwrap().unwrap());
        is_kept
    });
    servers.block_on(fleet.eventually_empty(HANG));
    is_kept
}

#[test]
fn a_lease_is_renewed_while_a_handler_blocks_the_runtime() {
    let servers = Runtime::new().unwrap();
    for safety in [Safety::Plain, Safety::Guarded] {
        let fleet = servers.block_on(Fleet::start(3));
        for (workers, own_thread) in [(0, false), (2, false), (0, true)] {
            let config = config(&fleet, TTL, own_thread).safety(safety);
            // A machine that stalls for longer than the lease may lose it as well, but not each
            // time.
            let is_kept = (0..3).any(|_| keeps_its_lock(&servers, &fleet, workers, config.clone()));
            assert!(is_kept, "{safety:?}, {workers} workers, own_thread {own_thread}");
        }
    }
}

/// Without `CLIENT KILL` a client can't prevent that a command of a lost connection arrives later.
const WITHOUT_CLIENT_KILL: &str = "user default on nopass ~* &* +@all -client +client|id";

#[test]
fn an_overdue_renewal_that_arrives_after_the_release_leaves_no_key() {
    let servers = Runtime::new().unwrap();
    for safety in [Safety::Plain, Safety::Guarded] {
        let server = RedisServer::options().acl(WITHOUT_CLIENT_KILL);
        let server = servers.block_on(server.start());
        let proxy = servers.block_on(Proxy::in_front_of(&server));
        let config =
            Config::servers([proxy.url()]).key_prefix("").safety(safety).ttl(8 * SERVER_DEADLINE);
        let config = config.server_deadline(SERVER_DEADLINE).build().unwrap();
        servers.block_on(async { provision(&Redlock::new(config.clone())).await });
        let until_a_renewal_is_held = async || {
            let mut left = server.pttl("order").await;
            let is_renewed = async || {
                let before = replace(&mut left, server.pttl("order").await);
                left > before
            };
            eventually(HANG, "a renewal", is_renewed).await;
            proxy.hold_open_connections();
            eventually(HANG, "a held renewal", async || proxy.held_requests() > 0).await;
        };

        runtime(0).block_on(async {
            let redlock = Redlock::new(config);
            let guard = redlock.lock("order").wait(HANG).await.unwrap();
            // Blocks this runtime for that time.
            thread::scope(|scope| {
                scope.spawn(|| servers.block_on(until_a_renewal_is_held()));
            });
            guard.release().await;
            eventually(HANG, "the release", async || server.keys().await.is_empty()).await;
            assert!(proxy.held_requests() > 0);
            proxy.release();
            eventually(HANG, "the last byte", async || proxy.held_requests() == 0).await;
            server.keys().await;
            assert_eq!(server.get("order").await, None, "{safety:?}");
            match safety {
                Safety::Plain => drop(redlock),
                _ => drop(redlock.shutdown(HANG).await),
            }
            eventually(HANG, "the end of all connections", async || proxy.connections() == 0).await;
        });
    }
}

#[test]
fn a_lock_is_acquired_while_a_handler_blocks_the_runtime_for_longer_than_the_server_deadline() {
    // Both are long enough for a machine that stalls several times.
    let ttl = 12 * TTL;
    let server_deadline = 3 * TTL;
    let servers = Runtime::new().unwrap();
    let fleet = servers.block_on(Fleet::start(3));
    let runtime = runtime(0);

    runtime.block_on(async {
        let redlock = redlock(&fleet, ttl, true);
        all_answer(&redlock).await;
        let block = async {
            // The request is sent although the runtime is blocked.
            thread::scope(|scope| {
                scope.spawn(|| {
                    let is_set = async || fleet.total_keys().await >= 2;
                    servers.block_on(eventually(HANG, "the key on a majority", is_set));
                });
            });
            thread::sleep(server_deadline);
        };
        let request = redlock.try_lock("order").into_future();
        let (acquired, ()) = tokio::join!(biased; request, block);
        acquired.unwrap().release().await;
    });
}

#[test]
fn the_threads_end_with_the_last_handle() {
    own_process!();
    let servers = Runtime::new().unwrap();
    let fleet = servers.block_on(Fleet::start(3));
    let threads = |thread: &str| {
        let tasks = std::fs::read_dir("/proc/self/task").unwrap();
        let names =
            tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok());
        names.filter(|name| name.trim() == thread).count()
    };

    servers.block_on(async {
        for (own_thread, name) in [(true, "redlock"), (false, "redlock-standby")] {
            let redlock = redlock(&fleet, 4 * SERVER_DEADLINE, own_thread);
            let guard = redlock.lock("other").wait(HANG).await.unwrap();
            eventually(HANG, "the thread", async || threads(name) > 0).await;
            drop((redlock, guard));
            fleet.eventually_empty(HANG).await;
            eventually(HANG, "the end of the thread", async || threads(name) == 0).await;
        }
    });
}
