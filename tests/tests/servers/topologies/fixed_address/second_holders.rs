//! A process that is still connected to the previous primary is no second holder, whatever becomes
//! of its probes.

use std::time::Duration;

use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use redlock_core::config::Server;
use redlock_core::{Guard, Redlock};
use redlock_tests::{HANG, Proxy, RedisServer, eventually, own_process};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{SECOND, Scene, connected, has_replicas, held, with_ttl};

const TTL: Duration = Duration::from_secs(2);

fn on_pool(url: String) -> Server {
    let manager = RedisConnectionManager::new(url.as_str()).unwrap();
    Server::from(url).pool(Pool::builder().build_unchecked(manager))
}

/// A process without a standby, whose connection could reach the new primary before any probe.
async fn with_one_connection(url: String) -> Redlock {
    connected(with_ttl(url, TTL).own_thread(true)).await
}

/// Lets a new process try the lock of `first` on the new primary. It gets the lock once `first` is
/// lost, or else is refused by the key of `first`.
async fn assert_one_holder(first: &Guard, new_primary: impl Into<Server>, ttl: Duration) {
    let rival = Redlock::new(with_ttl(new_primary, ttl).build().unwrap());
    let second = eventually(HANG, "the end of the quarantine", async || {
        match rival.try_lock("seat").await {
            Err(error) if !error.is_contended() => Err(error),
            decided => Ok(decided),
        }
    })
    .await;

    assert!(second.is_err() || first.is_lost(), "two holders");
}

async fn grants_no_second_lock(server_at: fn(String) -> Server) {
    let scene = Scene::start().await;
    let holder = connected(with_ttl(server_at(scene.address.url()), 4 * SECOND)).await;

    scene.fail_over().await;
    let first = held(&holder).await;

    assert_one_holder(&first, server_at(scene.address.url()), 4 * SECOND).await;
}

#[tokio::test]
async fn a_failover_behind_a_fixed_address_gives_no_second_holder() {
    grants_no_second_lock(Server::from).await;
}

#[tokio::test]
async fn a_failover_behind_the_fixed_address_of_a_pool_gives_no_second_holder() {
    grants_no_second_lock(on_pool).await;
}

/// The holder has counted the clients of the burst, and so has a long pause between its probes.
#[tokio::test]
async fn a_failover_after_a_burst_of_connections_gives_no_second_holder() {
    own_process!();
    let scene = Scene::start().await;
    let most_files = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX).min(4_000);
    let limit = Rlimit { current: Some(most_files), maximum: Some(most_files) };
    setrlimit(Resource::Nofile, limit).unwrap();
    let burst = scene.crowd(usize::try_from(most_files).unwrap() - 100).await;
    let holder = with_one_connection(scene.address.url()).await;
    let first = held(&holder).await;

    scene.fail_over().await;
    drop(burst);

    assert_one_holder(&first, scene.address.url(), TTL).await;
}

#[tokio::test]
async fn a_failover_gives_no_second_holder_if_new_connections_are_slow() {
    let scene = Scene::start().await;
    let holder = with_one_connection(scene.address.url()).await;
    let first = held(&holder).await;

    scene.address.delay_handshakes(Duration::from_millis(2_300));
    scene.fail_over().await;

    assert_one_holder(&first, scene.servers[1].url(), TTL).await;
}

#[tokio::test]
async fn a_failover_gives_no_second_holder_that_has_missed_a_change_of_the_password() {
    let scene = Scene::start().await;
    let holder = with_one_connection(scene.url_of_user("me").await).await;
    let first = held(&holder).await;

    scene.set_password("me", "new").await;
    scene.fail_over().await;

    assert_one_holder(&first, scene.address.url(), TTL).await;
}

/// The previous primary still lists its replica, and only the lag grows.
#[tokio::test]
async fn a_failover_gives_no_second_holder_on_the_side_of_the_previous_primary() {
    let scene = Scene::without_replication().await;
    let link = Proxy::in_front_of(&scene.servers[0]).await;
    scene.servers[1].follow(link.port()).await;
    has_replicas(&scene.servers[0], 1).await;
    let holder = with_one_connection(scene.address.url()).await;
    let first = held(&holder).await;

    link.hold_open_connections();
    scene.address.refuse().await;
    scene.servers[1].promote().await;

    assert_one_holder(&first, scene.servers[1].url(), TTL).await;
}

#[tokio::test]
async fn a_failover_gives_no_second_holder_if_another_replica_stays_with_the_previous_primary() {
    let scene = Scene::start().await;
    let staying = RedisServer::start().await;
    staying.follow(scene.servers[0].port()).await;
    has_replicas(&scene.servers[0], 2).await;
    let holder = with_one_connection(scene.address.url()).await;
    let first = held(&holder).await;

    scene.address.refuse().await;
    scene.servers[1].promote().await;

    assert_one_holder(&first, scene.servers[1].url(), TTL).await;
}

#[tokio::test]
async fn a_failover_gives_no_second_holder_that_has_connected_after_the_replica_left() {
    let scene = Scene::start().await;
    scene.servers[1].promote().await;
    has_replicas(&scene.servers[0], 0).await;
    let holder = with_one_connection(scene.address.url()).await;
    let first = held(&holder).await;

    scene.address.refuse().await;

    assert_one_holder(&first, scene.servers[1].url(), TTL).await;
}

/// The rival stays with the previous primary, on which the holder's key expires.
#[tokio::test]
async fn a_holder_loses_a_lock_that_ends_within_the_pause_of_a_crowded_primary() {
    own_process!();
    let scene = Scene::start().await;
    let _crowd = scene.crowd(900).await;
    let ttl = 5 * SECOND;
    let holder = connected(with_ttl(scene.address.url(), ttl).max_ttl(6 * ttl)).await;
    let rival = connected(with_ttl(scene.servers[0].url(), ttl).max_ttl(6 * ttl)).await;
    let first = held(&holder).await;

    scene.fail_over().await;
    scene.address.cut().await;
    let _second = held(&rival).await;

    assert!(first.is_lost(), "two holders");
}
