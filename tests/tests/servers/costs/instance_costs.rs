//! What one instance of a service costs a server, as `docs/operate/capacity.md` states it.

use std::cell::Cell;
use std::time::{Duration, Instant};

use redlock_core::Redlock;
use redlock_core::config::ConfigBuilder;
use redlock_tests::{HANG, Proxy, RedisServer, eventually, guarded_config, provision};
use tower_redlock::records::{Persistence, RedisRecords};

const QUARANTINE: Duration = Duration::from_secs(30);

/// An instance that has held a renewed lock.
async fn instance(config: ConfigBuilder) -> Redlock {
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    redlock.lock("first").await.unwrap().release().await;
    redlock
}

async fn has_connections(proxy: &Proxy, open: usize, accepted: u64) {
    eventually(HANG, "the connections", async || {
        let counts = (proxy.connections(), proxy.accepted());
        if counts.0 == open && counts.1 >= accepted { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
}

#[tokio::test]
async fn an_instance_has_two_to_four_connections_and_one_less_with_its_own_thread() {
    for (own_thread, lanes) in [(false, 2), (true, 1)] {
        let server = RedisServer::start().await;
        let proxy = Proxy::in_front_of(&server).await;
        let redlock = instance(guarded_config([proxy.url()]).own_thread(own_thread)).await;
        let with_probes = 3 * lanes as u64;
        has_connections(&proxy, lanes, with_probes).await;

        server.set_foreign("order", "another holder", 2 * HANG).await;
        tokio::select! {
            () = has_connections(&proxy, lanes + 1, with_probes + 1) => {}
            ended = redlock.lock("order").wait(HANG) => panic!("{ended:?}"),
        }
        let records = RedisRecords::from_redlock(&redlock, Persistence::NotRequired).await.unwrap();
        records.delete_expired().await.unwrap();
        has_connections(&proxy, lanes + 2, with_probes + 2).await;
        // A busy machine may make one lane connect again.
        assert!(proxy.accepted() <= with_probes + 5);
    }
}

#[tokio::test]
async fn a_quarantine_costs_at_most_three_scripts_a_second_while_locks_are_refused() {
    let server = RedisServer::start().await;
    let config = guarded_config([server.url()]).ttl(QUARANTINE).max_ttl(QUARANTINE);
    let redlock = instance(config).await;
    server.kill();
    let began = Instant::now();
    server.restart().await;
    // Once the quarantine is due, the state is read quickly until it has ended. How long that takes
    // depends on the machine, so those reads are not counted.
    let scripts = Cell::new(0);

    let _guard = eventually(HANG, "a lock", async || {
        let calls = server.command_stats().await;
        if began.elapsed() < QUARANTINE {
            scripts.set(["eval", "evalsha"].iter().filter_map(|name| calls.get(*name)).sum());
        }
        redlock.try_lock("order").await
    })
    .await;

    let scripts: u64 = scripts.get();
    println!("{scripts} scripts in {QUARANTINE:?}");
    assert!(began.elapsed() >= QUARANTINE);
    assert!((1..=3 * QUARANTINE.as_secs()).contains(&scripts));
}

#[tokio::test]
async fn a_lock_outlasts_a_second_loss_during_a_long_quarantine() {
    let server = RedisServer::start().await;
    let redlock = instance(guarded_config([server.url()])).await;
    let guard = redlock.lock("order").ttl(Duration::from_secs(12)).await.unwrap();
    for _ in 0..2 {
        server.run(&["FLUSHALL"]).await;
        eventually(HANG, "the key", async || server.get("order").await).await;
    }
    assert!(!guard.is_lost());
}
