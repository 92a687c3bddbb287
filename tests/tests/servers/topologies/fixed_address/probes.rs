//! The pace of the probes, and how a process follows its address to the new primary.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redlock_core::Redlock;
use redlock_core::config::{CheckPolicy, Credentials, Server, ServerCheck};
use redlock_tests::{HANG, eventually, guarded_config, in_long_steps_with, own_process};

use super::{SECOND, Scene, connected, held, with_ttl};

#[tokio::test]
async fn connect_waits_for_the_whole_quarantine_of_a_promoted_server() {
    let scene = Scene::start().await;
    let config = with_ttl(scene.address.url(), 2 * SECOND).build().unwrap();
    scene.fail_over().await;

    let connected = eventually(HANG, "an answer of the server", async || {
        match Redlock::connect(config.clone()).await {
            Err(error) if !error.is_quarantined() => Err(error),
            decided => Ok(decided),
        }
    })
    .await;

    assert!(connected.is_ok(), "{connected:?}");
}

#[tokio::test]
async fn a_holder_keeps_a_lock_with_the_default_ttl_through_a_failover() {
    let scene = Scene::start().await;
    let holder = connected(with_ttl(scene.address.url(), 10 * SECOND)).await;
    scene.servers[1].promote().await;
    let guard = held(&holder).await;

    scene.fail_over().await;
    eventually(HANG, "the key on the new primary, or the end of the lock", async || {
        guard.is_lost() || scene.servers[1].get("seat").await.is_some()
    })
    .await;

    assert!(!guard.is_lost());
}

#[tokio::test]
async fn a_replica_that_attaches_later_shortens_the_pause_before_the_next_probe() {
    let scene = Scene::without_replication().await;
    let _process = scene.process(with_ttl(scene.address.url(), 30 * SECOND)).await;

    scene.attach_replica().await;
    scene.connections_within(SECOND).await;
    scene.fail_over().await;
    scene.connections_within(4 * SECOND).await;

    assert!(scene.new_primary_is_used().await);
}

#[tokio::test]
async fn a_server_without_a_replica_is_probed_every_20_seconds() {
    let scene = Scene::without_replication().await;
    let _process = scene.process(scene.config()).await;

    assert_eq!(scene.connections_within(15 * SECOND).await, 0);
    assert_eq!(scene.connections_within(10 * SECOND).await, 1);
}

#[tokio::test]
async fn all_connections_of_a_process_share_one_probe_every_2_seconds() {
    let scene = Scene::start().await;
    let _process = scene.process(scene.config().pool_size(3)).await;
    scene.connections_within(SECOND).await;

    assert_eq!(scene.connections_within(8 * SECOND).await, 4);
}

#[tokio::test]
async fn each_client_of_the_server_adds_5_ms_to_the_pause() {
    own_process!();
    let scene = Scene::start().await;
    let _crowd = scene.crowd(900).await;
    let _process = scene.process(scene.config()).await;

    assert_eq!(scene.connections_within(3 * SECOND).await, 0);
    assert_eq!(scene.connections_within(2 * SECOND).await, 1);
}

#[tokio::test]
async fn a_process_that_only_warns_of_identities_sends_no_probe() {
    let scene = Scene::start().await;
    let config = scene.config().check(ServerCheck::Identity, CheckPolicy::Warn);
    let _process = scene.process(config).await;

    assert_eq!(scene.connections_within(5 * SECOND).await, 0);
}

#[tokio::test]
async fn probes_that_fail_or_reach_a_replica_leave_the_connection_open() {
    let scene = Scene::start().await;
    let process = scene.process(scene.config()).await;

    scene.address.lead_new_connections_to(&[&scene.servers[1]]);
    assert!(scene.connections_within(3 * SECOND).await > 0);
    scene.address.lead_new_connections_to(&[&scene.servers[0]]);
    scene.servers[0].config_set("maxclients", "1").await;
    assert!(scene.connections_within(3 * SECOND).await > 0);
    scene.address.refuse().await;
    scene.connections_within(3 * SECOND).await;

    let _guard = in_long_steps_with(&scene.servers, process.try_lock("seat")).await.unwrap();
}

#[tokio::test]
async fn probes_ask_for_credentials_again_only_when_the_server_refuses_theirs() {
    let scene = Scene::start().await;
    scene.set_password("me", "old").await;
    let calls = Arc::new(AtomicUsize::new(0));
    let password = Arc::new(parking_lot::Mutex::new("old"));
    let provider = {
        let calls = Arc::clone(&calls);
        let password = Arc::clone(&password);
        move || {
            calls.fetch_add(1, Ordering::Relaxed);
            let credentials = Credentials::new(*password.lock()).username("me");
            async move { Ok::<_, Infallible>(credentials) }
        }
    };
    let server = Server::from(scene.address.url()).credentials(provider);
    let _process = scene.process(guarded_config([server])).await;
    scene.connections_within(3 * SECOND).await;

    calls.store(0, Ordering::Relaxed);
    assert_eq!(scene.connections_within(4 * SECOND).await, 2);
    assert_eq!(calls.load(Ordering::Relaxed), 0);

    scene.set_password("me", "new").await;
    *password.lock() = "new";
    scene.fail_over().await;
    scene.connections_within(3 * SECOND).await;
    assert!(scene.new_primary_is_used().await);
}
