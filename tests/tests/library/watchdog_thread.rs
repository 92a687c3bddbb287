//! Locks that only the standby can renew, because the runtime of the application is blocked or has
//! ended.

use std::fs;
use std::mem::replace;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use redis::cmd;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, Log, Proxy, RedisServer, eventually, own_process, provision};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tracing::Level;

use crate::unnoticed_losses::WARNING;

/// The standby begins after half of this time, and has the other half to succeed.
const TTL: Duration = Duration::from_secs(14);

/// Holds two locks, runs `before`, and blocks their runtime until `meanwhile` has ended. The locks
/// have to survive.
fn blocks(
    before: impl AsyncFnOnce(&RedisServer),
    meanwhile: impl AsyncFnOnce(&RedisServer) + Send,
) {
    let servers = Runtime::new().unwrap();
    let server = servers.block_on(RedisServer::start());
    let config = Config::servers([server.url()])
        .key_prefix("")
        .ttl(TTL)
        .server_deadline(Duration::from_secs(3));
    Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let redlock = Redlock::new(config.build().unwrap());
        provision(&redlock).await;
        let guard = redlock.lock("order").wait(HANG).await.unwrap();
        let with_alias = redlock.lock("order 42").wait(HANG).await.unwrap();
        before(&server).await;
        thread::scope(|scope| {
            scope.spawn(|| {
                servers.block_on(async {
                    let valid_until = with_alias.valid_until();
                    meanwhile(&server).await;
                    for guard in [&guard, &with_alias] {
                        let is_renewed = async || guard.valid_until() > valid_until + TTL / 8;
                        eventually(HANG, "a confirmed renewal", is_renewed).await;
                    }
                });
            });
        });
        for guard in [guard, with_alias] {
            assert!(!guard.is_lost());
            guard.release().await;
        }
    });
}

async fn the_key_is_back(server: &RedisServer) {
    eventually(HANG, "the key", async || server.get("order").await.is_some()).await;
}

#[test]
fn the_release_of_a_lock_that_the_standby_has_renewed_does_not_warn() {
    own_process!();
    let log = Log::listen(Level::WARN);

    blocks(async |_| {}, async |_| {});

    assert_eq!(log.lines(WARNING), [""; 0]);
}

#[test]
fn a_handler_that_blocks_keeps_its_lock_when_the_server_is_flushed() {
    blocks(
        async |_| {},
        async |server| {
            server.run(&["FLUSHALL"]).await;
            the_key_is_back(server).await;
        },
    );
}

/// An idle standby waits for the other connection, whose task is blocked here.
#[test]
fn a_handler_that_begins_to_block_during_an_outage_keeps_its_lock() {
    blocks(
        async |server| {
            server.kill();
            let bind = async || TcpListener::bind(("127.0.0.1", server.port())).await;
            let port = eventually(HANG, "the port", bind).await;
            // Two attempts with their probes, of which the standby makes at most one.
            for _ in 0..4 {
                drop(timeout(HANG, port.accept()).await.unwrap());
            }
        },
        async |server| {
            server.restart().await;
            the_key_is_back(server).await;
        },
    );
}

#[test]
fn a_handler_that_blocks_keeps_its_lock_while_the_log_is_stalled() {
    static STALL: Mutex<()> = Mutex::new(());
    own_process!();
    let log = tempfile::NamedTempFile::new().unwrap();
    let file = Arc::new(log.reopen().unwrap());
    let writer = move || {
        if thread::current().name().is_some_and(|name| name.starts_with("redlock")) {
            drop(STALL.lock());
        }
        Arc::clone(&file)
    };

    tracing_subscriber::fmt().with_max_level(Level::DEBUG).with_writer(writer).init();
    let stall = STALL.lock();

    // The standby logs its first renewal at the latest, so only the second one shows that it goes
    // on.
    blocks(
        async |_| {},
        async |server| {
            for _ in 0..2 {
                server.run(&["FLUSHALL"]).await;
                the_key_is_back(server).await;
            }
        },
    );
    drop(stall);
    let is_logged = async || fs::read_to_string(log.path()).unwrap().contains("lock extended");
    Runtime::new().unwrap().block_on(eventually(HANG, "the event of the standby", is_logged));
}

#[test]
fn a_handler_that_blocks_keeps_its_lock_when_the_server_restarts() {
    blocks(
        async |_| {},
        async |server| {
            server.restart().await;
            the_key_is_back(server).await;
        },
    );
}

#[test]
fn a_handler_that_blocks_keeps_its_lock_while_the_server_accepts_no_connection() {
    // Each connection of the library ends its handshake with this command, and the first one has
    // locked since.
    let watchdog_is_connected = async |server: &RedisServer| {
        eventually(HANG, "the connection of the standby", async || {
            let clients: String = server.try_run("CLIENT LIST").await.unwrap();
            clients.lines().any(|line| line.contains(" user=default ") && line.contains("cmd=mget"))
        })
        .await;
    };
    blocks(watchdog_is_connected, async |server| {
        let mut admin = server.connection().await;
        cmd("CONFIG").arg(&["SET", "maxclients", "1"]).exec_async(&mut admin).await.unwrap();
        let mut left = i64::MAX;
        let is_renewed = async || {
            let now: i64 = cmd("PTTL").arg("order").query_async(&mut admin).await.unwrap();
            now > replace(&mut left, now)
        };
        eventually(HANG, "a renewal", is_renewed).await;
    });
}

#[test]
fn a_key_is_renewed_after_a_shutdown_and_the_end_of_the_runtime_while_its_guard_exists() {
    let servers = Runtime::new().unwrap();
    let server = servers.block_on(RedisServer::start());
    let config = Config::servers([server.url()])
        .key_prefix("")
        .ttl(TTL)
        .server_deadline(Duration::from_secs(3));

    let guard = Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let redlock = Redlock::new(config.build().unwrap());
        provision(&redlock).await;
        let guard = redlock.lock("order").wait(HANG).await.unwrap();
        assert_eq!(redlock.shutdown(HANG).await.left_to_expire, 1);
        guard
    });
    assert!(guard.is_lost());

    let mut left = Duration::MAX;
    servers.block_on(eventually(HANG, "a renewal", async || {
        let now = server.pttl("order").await.expect("the key does not expire");
        now > replace(&mut left, now)
    }));
}

#[test]
fn closing_counts_the_release_behind_a_renewal_that_the_server_has_not_answered() {
    let servers = Runtime::new().unwrap();
    let server = servers.block_on(RedisServer::start());
    let address = servers.block_on(Proxy::in_front_of(&server));
    let of_watchdog = servers.block_on(Proxy::in_front_of(&server));
    let config = Config::servers([address.url()])
        .key_prefix("")
        .ttl(TTL)
        .server_deadline(Duration::from_secs(3));

    Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let redlock = Redlock::new(config.build().unwrap());
        provision(&redlock).await;
        redlock.lock("first").renew(false).wait(HANG).await.unwrap().release().await;
        address.lead_new_connections_to_ports(&[of_watchdog.port()]);
        let guard = redlock.lock("order").wait(HANG).await.unwrap();
        let valid_until = guard.valid_until();
        let hold_a_renewal = async || {
            let is_renewed = async || guard.valid_until() > valid_until + TTL / 8;
            eventually(HANG, "a renewal", is_renewed).await;
            of_watchdog.delay_handshakes(HANG);
            of_watchdog.hold_open_connections();
            eventually(HANG, "the next renewal", async || of_watchdog.held_requests() > 0).await;
        };
        // This blocks the runtime of the lock, so that the standby renews it.
        thread::scope(|scope| drop(scope.spawn(|| servers.block_on(hold_a_renewal()))));

        guard.release().await;

        assert!(redlock.shutdown(Duration::ZERO).await.unreleased > 0);
    });
}
