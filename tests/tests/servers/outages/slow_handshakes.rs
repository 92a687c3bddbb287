//! Servers that accept connections, but are busy with the handshakes of other instances.

use std::fmt::Display;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redis::InfoDict;
use redlock_core::config::{ConfigBuilder, Safety, Server};
use redlock_core::{Config, Redlock};
use redlock_tests::{
    HANG, LONG_TTL, Optional, Proxy, RedisCluster, RedisServer, Sentinels, eventually, needs,
};
use tokio::time::timeout;
use tower_redlock::records::{Persistence, RecordId, RecordStore, RedisRecords};

/// Longer than the second that the first connection gets.
const SLOW: Duration = Duration::from_millis(1_400);

/// How long an impatient client waits: enough for a request, but not for a [`SLOW`] handshake.
const PATIENCE: Duration = Duration::from_millis(700);

/// The scripts that a handshake loads at least. A lock and its release load only one.
const HANDSHAKE_SCRIPTS: u32 = 3;

/// Keeps the default deadlines, and hardly pauses between attempts.
fn settings(server: impl Into<Server>) -> ConfigBuilder {
    let pause = Duration::from_millis(1);
    let config = Config::servers([server]).key_prefix("").safety(Safety::Plain);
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

async fn distant_proxy(port: u16) -> Proxy {
    let proxy = slow_proxy(port, SLOW).await;
    proxy.delay_replies(Duration::from_millis(80));
    proxy
}

/// Drops each request after [`PATIENCE`], until one succeeds. That can't be the first one.
async fn serves_impatient_clients<T, E: Display>(request: impl AsyncFn() -> Result<T, E>) {
    let mut requests = 0;
    eventually(HANG, "an answer in time", async || {
        requests += 1;
        let answer = timeout(PATIENCE, request()).await.map_err(|elapsed| elapsed.to_string())?;
        answer.map_err(|error| error.to_string())
    })
    .await;
    assert!(requests > 1);
}

async fn looks_up_for_impatient_clients(records: &RedisRecords) {
    let id: RecordId = "7".repeat(64).parse().unwrap();
    serves_impatient_clients(async || records.find(&id).await).await;
}

/// Checks the first use of locks, and then that of records, which have their own connection.
async fn locks_and_records_serve_impatient_clients(server: impl Into<Server>) {
    let redlock = redlock(server);
    // A dropped request may still hold its key, so each request has another one.
    let lock = async || redlock.lock(format!("order-{}", fastrand::u64(..))).wait(HANG).await;
    serves_impatient_clients(lock).await;
    looks_up_for_impatient_clients(
        &RedisRecords::from_redlock(&redlock, Persistence::NotRequired).await.unwrap(),
    )
    .await;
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
    redlock.lock("order").wait(HANG).await.unwrap().release().await;
    let has_watchdog = async || proxy.accepted() >= 6 && proxy.connections() == 2;
    eventually(HANG, "the standby", has_watchdog).await;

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
    let records =
        RedisRecords::from_redlock(&redlock(proxy.url()), Persistence::NotRequired).await.unwrap();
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

#[tokio::test]
async fn impatient_clients_reach_a_distant_server_with_tls() {
    let server = RedisServer::options().tls_only().start().await;
    let proxy = distant_proxy(server.port()).await;
    let distant = Server::from(format!("rediss://127.0.0.1:{}", proxy.port()));

    locks_and_records_serve_impatient_clients(distant.tls_ca_file(server.ca_path())).await;
}

#[tokio::test]
async fn impatient_clients_reach_the_distant_primary_of_distant_sentinels() {
    let sentinels = Sentinels::start().await;
    let server = RedisServer::start().await;
    let primary = distant_proxy(server.port()).await;
    for url in sentinels.urls() {
        let sentinel = redis::Client::open(url).unwrap();
        let mut sentinel = sentinel.get_connection().unwrap();
        let mut monitor = redis::cmd("SENTINEL");
        monitor.arg(&["MONITOR", "distant", "127.0.0.1"]).arg(primary.port()).arg(2);
        monitor.exec(&mut sentinel).unwrap();
    }
    let proxies = join_all(sentinels.ports().map(distant_proxy)).await;
    let urls = proxies.iter().map(|proxy| Sentinels::url_of(proxy.port()));

    locks_and_records_serve_impatient_clients(Server::sentinel("distant", urls)).await;
}

#[tokio::test]
async fn impatient_clients_reach_a_distant_cluster() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::options().replicas(0).start().await;
    let proxies = join_all(cluster.iter().map(|node| distant_proxy(node.port()))).await;
    for (node, proxy) in cluster.iter().zip(&proxies) {
        node.run(&["CONFIG", "SET", "cluster-announce-port", &proxy.port().to_string()]).await;
    }
    for node in cluster.iter() {
        eventually(HANG, "the ports of the proxies", async || {
            let known: String = node.try_run("CLUSTER NODES").await.unwrap();
            proxies.iter().all(|proxy| known.contains(&format!(":{}@", proxy.port())))
        })
        .await;
    }

    let url = format!("redis+cluster://127.0.0.1:{}", proxies[0].port());
    locks_and_records_serve_impatient_clients(url).await;
}
