//! An address that moves to the server of another address votes there only once that address has
//! left.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use redlock_core::config::{ConfigBuilder, Server};
use redlock_core::internals::resolve_by;
use redlock_core::status::{ServerAnswer, ServerReport};
use redlock_core::{Guard, Redlock};
use redlock_tests::{
    FakeServer, Fleet, HANG, LONG_TTL, Proxy, RedisServer, all_answer, all_vote, eventually,
    free_port, guarded_config, plain_config, provision,
};
use tokio::sync::RwLock;

use super::check_reason;

const SAME_SERVER: &str = "it is the same server as";

/// The server to which no address leads at first.
const SPARE: usize = 3;

/// Three addresses, which lead to the first three of four servers.
struct Network {
    servers: Fleet,
    addresses: Vec<Proxy>,
}

impl Network {
    async fn start() -> Self {
        let servers = Fleet::start(4).await;
        let mut addresses = Vec::new();
        for server in servers.iter().take(3) {
            addresses.push(Proxy::in_front_of(server).await);
        }
        Self { servers, addresses }
    }

    /// The plain mode has no quarantine that could hide a second vote. With this deadline, only the
    /// test ends connections.
    fn config(&self) -> ConfigBuilder {
        plain_config(self.addresses.iter().map(Proxy::url)).server_deadline(HANG)
    }

    fn config_with_pools(&self) -> ConfigBuilder {
        let pooled = |address: &Proxy| {
            let manager = RedisConnectionManager::new(address.url()).unwrap();
            Server::from(&*address.url()).pool(Pool::builder().build_unchecked(manager))
        };
        plain_config(self.addresses.iter().map(pooled)).server_deadline(HANG)
    }

    /// Moves an address, and closes its connections.
    async fn lead(&self, address: usize, server: usize) {
        self.addresses[address].lead_to(&[&self.servers[server]]).await;
    }

    async fn lock_on_three_servers(&self, redlock: &Redlock, renew: bool) -> Guard {
        let guard = redlock.lock("order").renew(renew).wait(HANG).await.unwrap();
        eventually(HANG, "three keys", async || self.servers.total_keys().await == 3).await;
        guard
    }
}

async fn connected(config: ConfigBuilder) -> Redlock {
    let config = config.reconnection_interval(Duration::from_millis(20), Duration::from_millis(50));
    let redlock = Redlock::new(config.build().unwrap());
    all_answer(&redlock).await;
    redlock
}

/// The answer of an address about the key "order".
async fn report_of(redlock: &Redlock, address: usize) -> ServerReport {
    match redlock.inspect("order").await {
        Ok(inspection) => inspection.servers[address].clone(),
        Err(error) => error.servers()[address].clone(),
    }
}

fn is_held(report: &ServerReport) -> bool {
    matches!(report.answer, ServerAnswer::Held { .. })
}

/// Waits until this many connections have passed the checks. Each then sends `COMMAND INFO`.
async fn has_accepted(server: &RedisServer, connections: u64) {
    eventually(HANG, "connections to pass the checks", async || {
        let stats = server.command_stats().await;
        stats.iter().any(|(name, calls)| name.starts_with("command") && *calls >= connections)
    })
    .await;
}

async fn close_the_connection_that_has_locked(server: &RedisServer) {
    let clients: String = server.try_run("CLIENT LIST").await.unwrap();
    let client = clients.lines().find(|client| client.contains(" cmd=set ")).unwrap();
    let id = client.split(' ').find_map(|field| field.strip_prefix("id=")).unwrap();
    server.run(&["CLIENT", "KILL", "ID", id]).await;
}

#[tokio::test]
async fn two_host_names_whose_servers_swap_their_ip_addresses_vote_again() {
    let servers = Fleet::start(3).await;
    let port = free_port().unwrap();
    let ips = [Ipv4Addr::new(127, 0, 0, 2), Ipv4Addr::new(127, 0, 0, 3)];
    let swaps = Arc::new(AtomicUsize::new(0));
    let mut relays = Vec::new();
    let mut urls = vec![servers[2].url()];
    for (index, host) in ["swapped-a.test", "swapped-b.test"].into_iter().enumerate() {
        relays.push(Proxy::start_at((ips[index], port), servers[index].port()).await);
        urls.push(format!("redis://{host}:{port}"));
        let swaps = Arc::clone(&swaps);
        resolve_by(host, move || Ok(vec![ips[(index + swaps.load(Ordering::SeqCst)) % 2].into()]));
    }
    let ttl = Duration::from_secs(6);
    let config = guarded_config(urls).ttl(ttl).max_ttl(ttl).server_deadline(ttl / 3);
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;

    servers.kill(0);
    servers.kill(1);
    for index in [0, 1] {
        relays[index].lead_to(&[&servers[1 - index]]).await;
    }
    for index in [0, 1] {
        servers.restart(index).await;
        has_accepted(&servers[index], 1).await;
    }
    swaps.store(1, Ordering::SeqCst);
    for index in [0, 1] {
        has_accepted(&servers[index], 2).await;
    }

    all_vote(&redlock).await;
}

#[tokio::test]
async fn addresses_that_exchange_their_servers_vote_again() {
    let network = Network::start().await;
    let direct = connected(network.config()).await;
    let pooled = connected(network.config_with_pools()).await;

    for servers in [[1, 0, 2], [0, 1, 2], [1, 2, 0], [SPARE, 1, 2]] {
        for (address, server) in servers.into_iter().enumerate() {
            network.lead(address, server).await;
        }

        all_answer(&direct).await;
        all_answer(&pooled).await;
    }
}

#[tokio::test]
async fn an_address_that_is_refused_by_another_check_gives_up_its_earlier_server() {
    let network = Network::start().await;
    let redlock = connected(network.config()).await;
    let primary = network.servers[2].port().to_string();
    network.servers[SPARE].run(&["REPLICAOF", "127.0.0.1", &primary]).await;

    network.lead(0, SPARE).await;
    network.lead(1, 0).await;

    eventually(HANG, "a lock", async || redlock.try_lock("order").await).await.release().await;
}

#[tokio::test]
async fn an_address_that_reaches_no_server_keeps_its_last_one() {
    let network = Network::start().await;
    let redlock = connected(network.config()).await;
    let _guard = network.lock_on_three_servers(&redlock, false).await;

    network.addresses[0].refuse().await;
    network.addresses[0].cut().await;
    network.lead(1, 0).await;

    second_address_is_refused(&redlock).await;
}

async fn second_address_is_refused(redlock: &Redlock) {
    eventually(HANG, "the second address to be refused", async || {
        let report = report_of(redlock, 1).await;
        assert!(!is_held(&report), "one server votes for two addresses");
        check_reason(&report, SAME_SERVER)
    })
    .await;
}

/// The first address has two connections. One of them moves to the server `target`, and the other
/// one stays on the first server, to which the second address then moves.
async fn one_connection_stays(network: &Network, redlock: &Redlock, target: usize) {
    has_accepted(&network.servers[0], 2).await;
    network.addresses[0].lead_new_connections_to(&[&network.servers[target]]);
    close_the_connection_that_has_locked(&network.servers[0]).await;
    eventually(HANG, "the first address to reach another server", async || {
        let report = report_of(redlock, 0).await;
        report.answer == ServerAnswer::NotHeld || check_reason(&report, SAME_SERVER).is_ok()
    })
    .await;

    network.lead(1, 0).await;
    second_address_is_refused(redlock).await;

    network.addresses[0].cut().await;
    eventually(HANG, "the second address to vote", async || is_held(&report_of(redlock, 1).await))
        .await;
}

#[tokio::test]
async fn a_server_gets_no_second_address_while_the_standby_is_connected_to_it() {
    for target in [SPARE, 2] {
        let network = Network::start().await;
        let redlock = connected(network.config()).await;
        let _guard = network.lock_on_three_servers(&redlock, true).await;
        // The probes of the standby's connection would notice the move, and end that connection.
        has_accepted(&network.servers[0], 2).await;
        let first = &network.addresses[0];
        eventually(HANG, "the probes to end", async || first.connections() == 2).await;

        one_connection_stays(&network, &redlock, target).await;
    }
}

#[tokio::test]
async fn a_server_gets_no_second_address_while_another_lane_is_connected_to_it() {
    for config in [Network::config, Network::config_with_pools] {
        for target in [SPARE, 2] {
            let network = Network::start().await;
            let redlock = connected(config(&network).pool_size(2)).await;
            for key in 0..8 {
                eventually(HANG, "the lane of each key to be connected", async || {
                    let inspection = redlock.inspect(format!("key {key}")).await.unwrap();
                    inspection.servers[0].answer == ServerAnswer::NotHeld
                })
                .await;
            }
            let _guard = network.lock_on_three_servers(&redlock, false).await;

            one_connection_stays(&network, &redlock, target).await;
        }
    }
}

#[tokio::test]
async fn a_late_connection_gives_its_server_no_second_vote() {
    let network = Network::start().await;
    let redlock = connected(network.config().server_deadline(Duration::from_secs(1))).await;
    // With renewal, the watchdog thread could connect before the move. Its idle connection would
    // never be late, and would keep the first server from the second address.
    let guard = eventually(HANG, "a lock on the first server", async || {
        let guard = redlock.try_lock("order").renew(false).await.ok()?;
        is_held(&report_of(&redlock, 0).await).then_some(guard)
    })
    .await;

    // New connections of the first address are refused, so none of them replaces the late one.
    network.addresses[0].lead_new_connections_to(&[&network.servers[2]]);
    network.addresses[0].hold_open_connections();
    network.lead(1, 0).await;
    eventually(HANG, "the second address to vote", async || is_held(&report_of(&redlock, 1).await))
        .await;
    network.servers.kill(2);
    network.addresses[0].release();

    assert!(guard.extend(LONG_TTL).await.is_err(), "one server is a majority");
}

#[tokio::test]
async fn a_server_that_changes_its_address_during_an_extension_confirms_it_only_once() {
    let network = Network::start().await;
    let redlock = connected(network.config()).await;
    let guard = network.lock_on_three_servers(&redlock, false).await;
    let server = &network.servers[0];
    network.servers.kill(2);

    // The second address moves to the first server, and its handshake waits at a gate.
    let gate = Arc::new(RwLock::new(()));
    let shared = Arc::clone(&gate);
    let gated = FakeServer::in_front_of(server, move |_| {
        drop(shared.blocking_read());
        None
    });
    let closed = gate.write().await;
    network.addresses[1].lead_new_connections_to_ports(&[gated.port()]);
    network.addresses[1].cut().await;
    eventually(HANG, "the handshake to begin", async || gated.connections() > 0).await;
    server.config_resetstat().await;

    let leave_after_the_vote = async {
        let has_voted = async || server.command_stats().await.contains_key("pexpire");
        eventually(HANG, "the vote of the first address", has_voted).await;
        // The proxy passes the vote on before this reply arrives.
        server.run(&["PING"]).await;
        network.lead(0, SPARE).await;
        has_accepted(&network.servers[SPARE], 1).await;
        drop(closed);
    };
    let (extended, ()) = tokio::join!(guard.extend(LONG_TTL), leave_after_the_vote);

    assert!(extended.is_err(), "one server is a majority");
}
