//! An address that leads to several servers: a load balancer, or a name with several addresses.

use std::time::Duration;

use redlock_core::config::{CheckPolicy, ConfigBuilder, Safety, ServerCheck};
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, Proxy, eventually};

/// Forwards each connection to the next server.
async fn balancer_over(fleet: &Fleet) -> Proxy {
    let ports: Vec<u16> = fleet.iter().map(|server| server.port()).collect();
    let balancer = Proxy::start(ports[0]).await;
    balancer.lead_new_connections_to_ports(&ports);
    balancer
}

fn settings(balancer: &Proxy, safety: Safety) -> ConfigBuilder {
    Config::servers([balancer.url()])
        .key_prefix("")
        .ttl(Duration::from_secs(6))
        .max_ttl(Duration::from_secs(6))
        .server_deadline(Duration::from_secs(2))
        .reconnection_interval(Duration::from_millis(5), Duration::from_millis(20))
        .safety(safety)
}

#[tokio::test]
async fn a_load_balancer_for_two_servers_is_refused() {
    for safety in [Safety::Plain, Safety::Guarded] {
        let fleet = Fleet::start(2).await;
        let balancer = balancer_over(&fleet).await;
        for _process in 0..10 {
            // A connection is not refused if the other server takes too long to answer.
            let (redlock, reason) = eventually(HANG, "a refusal", async || {
                let redlock = Redlock::new(settings(&balancer, safety).build().unwrap());
                let error = redlock.try_lock("order").await.err().ok_or("it was locked")?;
                let reason = error.to_string();
                if reason.contains("leads to several servers") {
                    Ok((redlock, reason))
                } else {
                    Err(reason)
                }
            })
            .await;
            assert!(reason.contains("name each server by its own address"), "{reason}");
            assert!(redlock.ready().await.is_err());
        }
    }
}

/// The check accepts a single server that restarts, and can be switched off.
#[tokio::test]
async fn a_restarted_server_is_not_mistaken_for_a_load_balancer() {
    let fleet = Fleet::start(1).await;
    let balancer = balancer_over(&fleet).await;
    let redlock = Redlock::new(settings(&balancer, Safety::Plain).build().unwrap());
    for _ in 0..3 {
        eventually(HANG, "a lock", async || redlock.try_lock("order").await).await.release().await;
        fleet.restart(0).await;
    }
    let two = Fleet::start(2).await;
    let balancer = balancer_over(&two).await;
    let settings = settings(&balancer, Safety::Plain);
    let unchecked = settings.check(ServerCheck::Identity, CheckPolicy::Ignore);
    let redlock = Redlock::new(unchecked.build().unwrap());

    eventually(HANG, "a lock", async || redlock.try_lock("order").await).await.release().await;
}
