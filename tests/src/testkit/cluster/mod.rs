//! A real Redis Cluster or Valkey Cluster for one test.

mod changes;
mod network;
mod options;
mod view;

use std::net::Ipv4Addr;
use std::ops::Index;
use std::path::Path;

use redis::{FromRedisValue, cmd};
use tempfile::TempDir;

pub use self::changes::Migration;
use self::network::Network;
pub use self::options::ClusterOptions;
use crate::RedisServer;

/// A cluster of [`RedisServer`]s on free ports of 127.0.0.1. It needs Redis 7.0 or newer, or
/// Valkey.
///
/// Nodes have numbers. At the start, the nodes `0..shards` are the primaries, and the other nodes
/// are their replicas in turn. `cluster[n]` is the server of a node. The start takes about two
/// seconds, because a new primary accepts no write before that time. As by default in Redis, no
/// node has `cluster-announce-ip`.
///
/// # Examples
///
/// ```
/// # use redlock_tests::RedisCluster;
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// let cluster = RedisCluster::options().replicas(1).start().await;
/// let replica = cluster.replica_of(cluster.owner("{app}:order").await).await;
/// cluster.fail_over(replica).await;
/// assert_eq!(cluster.owner("{app}:order").await, replica);
/// # });
/// ```
#[derive(Debug)]
pub struct RedisCluster {
    nodes: Vec<Node>,
    options: ClusterOptions,
    /// `None` if the nodes announce their own ports.
    network: Option<Network>,
    /// Has the certificates, which all nodes share.
    _dir: TempDir,
}

#[derive(Debug)]
struct Node {
    server: RedisServer,
    id: String,
    /// The ports that the node announces. With relays, these are the ports of the relays.
    port: u16,
    bus_port: u16,
}

impl RedisCluster {
    /// Starts three primaries without replicas.
    pub async fn start() -> Self {
        Self::options().start().await
    }

    /// Options for another cluster.
    pub fn options() -> ClusterOptions {
        ClusterOptions::default()
    }

    /// The URL for the configuration of a client, with the login, and with all nodes as seeds.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_with_seeds(0..self.len())
    }

    /// Like [`url`](Self::url), with only these nodes as seeds.
    #[must_use]
    pub fn url_with_seeds(&self, nodes: impl IntoIterator<Item = usize>) -> String {
        self.url_with(&self.options.credentials(), nodes)
    }

    /// The URL for a client that is on the side of the nodes that [`partition`](Self::partition)
    /// cuts off. Clients with other URLs reach both sides. The relays recognize such a client by
    /// its login, so this does not work with TLS.
    #[must_use]
    pub fn url_on_cut_off_side(&self) -> String {
        assert!(self.network.is_some(), "needs relays, and no TLS");
        assert!(!self.options.has_tls(), "needs relays, and no TLS");
        self.url_with(&format!("{0}:{0}@", network::CUT_OFF_USER), 0..self.len())
    }

    fn url_with(&self, credentials: &str, nodes: impl IntoIterator<Item = usize>) -> String {
        let seeds: Vec<String> = nodes.into_iter().map(|node| self.address(node)).collect();
        format!("{}+cluster://{credentials}{}", self.options.scheme(), seeds.join(","))
    }

    /// The URL that names one node as if it were a standalone server.
    #[must_use]
    pub fn node_url(&self, node: usize) -> String {
        format!("{}://{}{}/", self.options.scheme(), self.options.credentials(), self.address(node))
    }

    /// The host and port at which the other nodes know a node.
    #[must_use]
    pub fn address(&self, node: usize) -> String {
        format!("{}:{}", self.ip(node), self.nodes[node].port)
    }

    fn ip(&self, node: usize) -> Ipv4Addr {
        self.network.as_ref().map_or(Ipv4Addr::LOCALHOST, |network| network.ip(node))
    }

    /// The name of a node in `CLUSTER NODES`.
    #[must_use]
    pub fn id(&self, node: usize) -> &str {
        &self.nodes[node].id
    }

    /// The number of nodes, including killed ones.
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "a cluster is never empty")]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The servers of all nodes in order.
    pub fn iter(&self) -> impl Iterator<Item = &RedisServer> {
        self.nodes.iter().map(|node| &node.server)
    }

    /// The certificate authority that clients of a cluster with TLS must trust.
    #[must_use]
    pub fn ca_pem(&self) -> &str {
        self[0].ca_pem()
    }

    /// The file with [`ca_pem`](Self::ca_pem), for `SSL_CERT_FILE`.
    #[must_use]
    pub fn ca_path(&self) -> &Path {
        self[0].ca_path()
    }

    /// Cuts these nodes off from all other nodes, until [`heal`](Self::heal). Connections stay open
    /// and carry nothing. Clients still reach all nodes, except for those with
    /// [`url_on_cut_off_side`](Self::url_on_cut_off_side).
    pub fn partition(&self, nodes: &[usize]) {
        self.network().partition(nodes);
    }

    /// Stops all replication until [`heal`](Self::heal). The cluster bus still works.
    pub fn hold_replication(&self) {
        self.network().hold_replication();
    }

    /// Ends a partition, and lets replication continue. The bytes that were held arrive now.
    pub fn heal(&self) {
        self.network().heal();
    }

    fn network(&self) -> &Network {
        self.network.as_ref().expect("the cluster was started with relays")
    }

    /// The nodes that are neither killed nor paused.
    fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.len()).filter(|node| self[*node].is_running())
    }

    /// Runs a subcommand of `CLUSTER`.
    async fn ask<T: FromRedisValue>(&self, node: usize, words: &[&str]) -> Result<T, String> {
        let answer = self[node].try_ask(cmd("CLUSTER").arg(words)).await;
        answer.map_err(|error| format!("CLUSTER {} on node {node}: {error}", words.join(" ")))
    }

    /// Runs a subcommand of `CLUSTER` that has to succeed.
    async fn run(&self, node: usize, words: &[&str]) {
        self.ask::<()>(node, words).await.unwrap_or_else(|error| panic!("{error}"));
    }
}

impl Index<usize> for RedisCluster {
    type Output = RedisServer;

    fn index(&self, node: usize) -> &RedisServer {
        &self.nodes[node].server
    }
}
