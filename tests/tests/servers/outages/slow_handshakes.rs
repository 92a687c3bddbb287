//! Servers that accept connections, but are busy with the handshakes of other instances.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redis::InfoDict;
use redlock_core::{Config, ConfigBuilder, Redlock, Safety, Server};
use redlock_tests::{
    HANG, LONG_TTL, Optional, Proxy, RedisCluster, RedisServer, Sentinels, eventually, needs,
};
use tower_redlock::idempotency::RedisRecords;

/// Longer than the second that the first connection gets.
const SLOW: Duration = Duration::from_millis(1_400);

/// The scripts that a handshake loads at least. A lock and its release load only one.
const HANDSHAKE_SCRIPTS: u32 = 3;

/// Keeps the default deadlines, and hardly pauses between attempts.
fn settings(server: impl Into<Server>) -> ConfigBuilder {
    let pause = Duration::from_millis(1);
    let config = Config::servers([server]).safety(Safety::Plain);
    config.ttl(LONG_TTL).max_ttl(LONG_TTL).reconnection_interval(pause, pause)
}

fn redlock(server: impl Into<Server>) -> Redlock {
    Redlock::new(settings(server).build().unwrap())
}

async fn with_tls() -> (RedisServer, Proxy, Redlock) {
    let server = RedisServer::options().tls_only().start().await;
    let proxy = Proxy::in_front_of(&server).await;
    let redlock = redlock(Server::from(proxy.url()).tls_ca_file(server.ca_path()));
    (server, proxy, redlock)
}

async fn slow_proxy(port: u16, delay: Duration) -> Proxy {
    let proxy = Proxy::start(port).await;
    proxy.delay_handshakes(delay);
    proxy
}

async fn is_ready(redlock: &Redlock) {
    eventually(HANG, "a lock", async || redlock.ready().await).await;
}

async fn clients(server: &RedisServer) -> String {
    server.try_run("CLIENT LIST").await.unwrap()
}

#[tokio::test]
async fn a_slow_server_is_reached_with_few_handshakes() {
    let (_server, proxy, redlock) = with_tls().await;
    proxy.delay_handshakes(SLOW);
    is_ready(&redlock).await;
    // Three attempts and two probes. A busy machine may need that twice.
    assert!((4..=10).contains(&proxy.accepted()), "{}", proxy.accepted());
}

#[tokio::test]
async fn handshakes_get_rarer_and_an_idle_standby_adds_none() {
    let (_server, proxy, redlock) = with_tls().await;
    redlock.lock("order").renew(true).wait(HANG).await.unwrap().release().await;
    let has_standby = async || proxy.accepted() >= 6 && proxy.connections() == 2;
    eventually(HANG, "the standby", has_standby).await;

    proxy.blackhole();
    let before = proxy.accepted();
    let began = Instant::now();
    proxy.cut().await;
    eventually(HANG, "five attempts", async || proxy.accepted() >= before + 5).await;
    // The first may be the standby's. Three others have ended, after 1 s, 1.25 s and 1.56 s.
    assert!(began.elapsed() > Duration::from_millis(3_800), "{:?}", began.elapsed());
}

#[tokio::test]
async fn two_slow_servers_behind_one_address_are_refused() {
    let servers = [RedisServer::start().await, RedisServer::start().await];
    let balancer = slow_proxy(servers[0].port(), SLOW).await;
    // The probes of the second server take longer than any connection to the first.
    let slower = slow_proxy(servers[1].port(), SLOW / 4).await;
    balancer.lead_new_connections_to_ports(&[servers[0].port(), slower.port()]);
    let pause = Duration::from_secs(1);
    let config = settings(balancer.url()).reconnection_interval(pause, pause);
    let redlock = Redlock::new(config.build().unwrap());

    eventually(HANG, "the refusal", async || {
        let error = redlock.try_lock("order").await.unwrap_err().to_string();
        if error.contains("leads to several servers") { Ok(()) } else { Err(error) }
    })
    .await;
}

#[tokio::test]
async fn a_server_that_is_far_away_is_not_taken_for_a_busy_one() {
    let server = RedisServer::start().await;
    let proxy = Proxy::in_front_of(&server).await;
    proxy.delay_replies(Duration::from_millis(600));
    server.config_resetstat().await;
    is_ready(&redlock(proxy.url())).await;
    assert!(server.command_stats().await.get("ping") < Some(&4));
}

#[tokio::test]
async fn waiters_get_the_notifications_of_a_slow_server() {
    let server = RedisServer::start().await;
    let proxy = Proxy::in_front_of(&server).await;
    let redlock = redlock(proxy.url());

    is_ready(&redlock).await;
    server.set_foreign("order", "another holder", 2 * HANG).await;
    proxy.delay_handshakes(SLOW);
    let tracks = async || clients(&server).await.contains(" flags=t ");
    tokio::select! {
        () = eventually(HANG, "the watcher", tracks) => {}
        ended = redlock.lock("order").wait(HANG) => panic!("{ended:?}"),
    }
}

#[tokio::test]
async fn records_reach_a_slow_server() {
    let server = RedisServer::start().await;
    let proxy = slow_proxy(server.port(), Duration::from_millis(4_300)).await;
    let records = RedisRecords::from_redlock(&redlock(proxy.url())).unwrap();
    eventually(HANG, "an answer", async || records.delete_expired().await).await;
    assert!(proxy.accepted() <= 4, "{}", proxy.accepted());
}

#[tokio::test]
async fn slow_sentinels_name_their_primary() {
    let sentinels = Sentinels::start().await;
    let proxies = join_all(sentinels.ports().map(|port| slow_proxy(port, SLOW))).await;
    let urls = proxies.iter().map(|proxy| Sentinels::url_of(proxy.port()));
    is_ready(&redlock(Server::sentinel("mymaster", urls))).await;
}

#[tokio::test]
async fn a_slow_node_leads_to_its_cluster() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let seed = slow_proxy(cluster[0].port(), SLOW).await;
    is_ready(&redlock(format!("redis+cluster://127.0.0.1:{}", seed.port()))).await;
}

/// The old connection catches up again and again, which must not keep the time for handshakes short.
#[tokio::test]
async fn the_time_for_handshakes_grows_while_a_server_is_always_too_late() {
    let server = RedisServer::start().await;
    let proxy = Proxy::in_front_of(&server).await;
    let config = settings(proxy.url()).server_deadline(Duration::from_millis(100));
    let redlock = Redlock::new(config.build().unwrap());
    is_ready(&redlock).await;

    proxy.delay_replies(SLOW);
    // Only a handshake whose login was answered in time goes on to load the scripts.
    server.run(&["SCRIPT", "FLUSH"]).await;
    eventually(HANG, "a handshake beyond its login", async || {
        redlock.try_lock("order").await.unwrap_err();
        let memory: InfoDict = server.try_run("INFO memory").await.unwrap();
        memory.get::<u32>("number_of_cached_scripts") >= Some(HANDSHAKE_SCRIPTS)
    })
    .await;
}
