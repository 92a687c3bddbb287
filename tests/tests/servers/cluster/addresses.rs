//! The nodes disagree about addresses, and a client may reach them at yet others.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::join_all;
use parking_lot::Mutex;
use redlock_core::Redlock;
use redlock_core::internals::resolve_by;
use redlock_core::locks::Released;
use redlock_tests::{
    HANG, Log, Optional, Proxy, RedisCluster, RedisServer, eventually, free_port, needs,
    own_process, plain_config,
};
use tokio::net::TcpListener;
use tracing::{Level, dispatcher};

const PREFIX: &str = "{locks}:";

/// An address of a seed's name that does not lead to a member.
const STRANGER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 30);

/// A client with a custom check.
fn process(url: &str) -> Redlock {
    Redlock::new(plain_config([url]).build().unwrap())
}

async fn locks(redlock: &Redlock) {
    eventually(HANG, "a lock", async || {
        let guard = redlock.try_lock(format!("order:{}", fastrand::u64(..))).await;
        match guard.map_err(|error| error.to_string())?.release().await {
            Released::Released => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn refused_with(redlock: &Redlock, part: &str) {
    eventually(HANG, part, async || {
        let error = redlock.try_lock("order").await.expect_err("no lock is granted").to_string();
        if error.contains(part) { Ok(()) } else { Err(error) }
    })
    .await;
}

/// Lets each node announce a port on which nothing listens, and returns the URL with the real
/// ports.
async fn with_published_ports(cluster: &RedisCluster) -> String {
    for node in cluster.iter() {
        node.config_set("cluster-announce-port", &free_port().unwrap().to_string()).await;
    }
    eventually(HANG, "the nodes to forget the real ports", async || {
        let mut views = String::new();
        for node in cluster.iter() {
            views += &node.try_run::<String>("CLUSTER NODES").await.unwrap();
        }
        cluster.iter().all(|node| !views.contains(&format!(":{}@", node.port())))
    })
    .await;
    cluster.url()
}

async fn questions(node: &RedisServer) -> u128 {
    let stats: String = node.try_run("INFO commandstats").await.unwrap();
    let calls = stats.split_once("cmdstat_cluster|nodes:calls=").unwrap().1;
    calls.split_once(',').unwrap().0.parse().unwrap()
}

/// The processes find each node by its id.
#[tokio::test]
async fn old_and_new_processes_lock_after_each_primary_has_come_back_at_another_address() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::options().relays().full_coverage().start().await;
    let running = process(&cluster.url());

    locks(&running).await;
    for node in 0..3 {
        cluster.restart_at_new_address(node).await;
        cluster.settle().await;
        locks(&running).await;
    }
    let owner = cluster.owner(PREFIX).await;
    let own_view: String = cluster[owner].try_run("CLUSTER NODES").await.unwrap();

    assert!(!own_view.contains(&cluster.address(owner)), "{own_view}");
    // The first view that a process gets depends on its seed.
    let new: Vec<_> = (0..12).map(|n| process(&cluster.url_with_seeds([n % 3]))).collect();
    join_all(new.iter().map(locks)).await;
}

#[tokio::test]
async fn nodes_with_published_ports_are_reached_at_the_seeds_also_after_a_restart() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let redlock = process(&with_published_ports(&cluster).await);

    locks(&redlock).await;
    let owner = cluster.owner(PREFIX).await;
    cluster.kill(owner);
    refused_with(&redlock, "can't be reached").await;
    cluster.restart(owner).await;
    with_published_ports(&cluster).await;
    locks(&redlock).await;
}

#[tokio::test]
async fn a_forwarded_port_that_leads_to_another_node_is_refused_while_the_owner_answers() {
    needs(Optional::Redis7);
    let one_shard = || RedisCluster::options().shards(1).start();
    let (cluster, another) = tokio::join!(one_shard(), one_shard());
    cluster[0].config_set("cluster-announce-ip", "127.0.0.1").await;
    with_published_ports(&cluster).await;
    let tunnel = Proxy::in_front_of(&cluster[0]).await;
    let first = process(&format!("redis+cluster://127.0.0.1:{}", tunnel.port()));

    let _held = first.lock("order").wait(HANG).await.unwrap();
    // The check closes its connections to seeds until it has found the owner, and keeps the next
    // one. The age is in whole seconds, so a connection with an age of 2 has outlasted the deadline
    // of its first answer.
    eventually(HANG, "a connection that the check keeps", async || {
        let clients: String = cluster[0].try_run("CLIENT LIST").await.unwrap();
        let is_new = |client: &str| client.contains(" age=0 ") || client.contains(" age=1 ");
        clients.lines().any(|client| client.contains(" cmd=cluster|nodes ") && !is_new(client))
    })
    .await;
    tunnel.lead_new_connections_to(&[&another[0]]);
    refused_with(&Redlock::new(first.config().clone()), "another node answers").await;
}

#[tokio::test]
async fn a_rebuilt_cluster_is_used_with_a_warning_and_a_restarted_one_without() {
    own_process!();
    needs(Optional::Redis7);
    const WARNING: &str = "lead to another cluster";
    let log = Log::listen(Level::WARN);
    // The check logs on a thread of the library.
    dispatcher::set_global_default(dispatcher::get_default(Clone::clone)).unwrap();
    let one_shard = || RedisCluster::options().shards(1).start();
    let (cluster, rebuilt) = tokio::join!(one_shard(), one_shard());
    let tunnel = Proxy::in_front_of(&cluster[0]).await;
    let redlock = process(&format!("redis+cluster://127.0.0.1:{}", tunnel.port()));

    locks(&redlock).await;
    cluster.kill(0);
    cluster.restart(0).await;
    locks(&redlock).await;

    assert_eq!(log.lines(WARNING), [""; 0]);

    cluster.kill(0);
    tunnel.lead_to(&[&rebuilt[0]]).await;
    locks(&redlock).await;
    eventually(HANG, "the warning", async || !log.lines(WARNING).is_empty()).await;
    let asked = questions(&rebuilt[0]).await;
    eventually(HANG, "further answers", async || questions(&rebuilt[0]).await >= asked + 2).await;
    assert_eq!(log.lines(WARNING).len(), 1, "{}", log.text());
}

#[tokio::test]
async fn nodes_whose_addresses_are_of_no_use_are_reached_at_the_host_of_the_seed() {
    needs(Optional::Redis7);
    let options = RedisCluster::options().tls().server(|node| {
        // The certificate lacks the announced address.
        node.config("bind", "127.0.0.1 127.0.0.2").config("cluster-announce-ip", "127.0.0.2")
    });
    let cluster = options.start().await;
    let seed = cluster.url_with_seeds([(cluster.owner(PREFIX).await + 1) % 3]);
    locks(&process(&format!("{seed}?ca={}", cluster.ca_path().display()))).await;
}

#[tokio::test]
async fn a_seed_whose_first_address_hangs_is_asked_at_its_other_addresses() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let _hanging = TcpListener::bind((STRANGER, cluster[0].port())).await.unwrap();
    resolve_by("hanging.cluster.test", || Ok(vec![STRANGER.into(), Ipv4Addr::LOCALHOST.into()]));
    locks(&process(&format!("redis+cluster://hanging.cluster.test:{}", cluster[0].port()))).await;
}

#[tokio::test]
async fn a_seed_that_leads_to_a_node_outside_of_the_cluster_is_asked_anew_with_pauses() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let empty = RedisServer::options().config("cluster-enabled", "yes");
    let empty = empty.config("cluster-port", &free_port().unwrap().to_string()).start().await;
    let port = cluster[0].port();
    let _relay = Proxy::start_at((STRANGER, port), empty.port()).await;
    let addresses = Arc::new(Mutex::new(vec![IpAddr::from(STRANGER)]));
    let resolved = Arc::clone(&addresses);
    resolve_by("empty.cluster.test", move || Ok(resolved.lock().clone()));

    let began = Instant::now();
    let redlock = process(&format!("redis+cluster://empty.cluster.test:{port}"));
    for _ in 0..20 {
        refused_with(&redlock, "knows no owner").await;
    }
    // A busy machine only makes the pauses longer.
    assert!(questions(&empty).await <= 2 + began.elapsed().as_millis() / 100);
    addresses.lock().push(Ipv4Addr::LOCALHOST.into());
    locks(&redlock).await;
}
