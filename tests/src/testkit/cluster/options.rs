//! The options of a cluster, and its start.

use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use redis::cmd;

use super::network::{self, Network};
use super::{Node, RedisCluster};
use crate::testkit::proxy::listen_on_a_free_port;
use crate::testkit::server::HARNESS;
use crate::{Certificates, HANG, ServerOptions, eventually, free_port};

const SLOTS: usize = 16_384;

/// Options of a [`RedisCluster`].
#[derive(Clone)]
#[must_use = "options do nothing until `start` is called"]
pub struct ClusterOptions {
    shards: usize,
    replicas: usize,
    pub(super) node_timeout: Duration,
    /// The user, which is empty for the default user, and the password.
    login: Option<(String, String)>,
    tls: bool,
    relays: bool,
    full_coverage: bool,
    server: ServerOptions,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            shards: 3,
            replicas: 0,
            node_timeout: Duration::from_secs(60),
            login: None,
            tls: false,
            relays: false,
            full_coverage: false,
            server: ServerOptions::default(),
        }
    }
}

impl ClusterOptions {
    /// Sets the number of primaries, which get equal parts of the slots. The default is 3.
    pub fn shards(mut self, shards: usize) -> Self {
        self.shards = shards;
        self
    }

    /// Sets the number of replicas of each primary. The default is 0.
    pub fn replicas(mut self, replicas: usize) -> Self {
        self.replicas = replicas;
        self
    }

    /// Sets the time after which a silent node counts as failed. The default is a minute, so that a
    /// busy machine causes no failover. See also [`RedisCluster::set_node_timeout`].
    pub fn node_timeout(mut self, timeout: Duration) -> Self {
        self.node_timeout = timeout;
        self
    }

    /// Sets the password of the default user.
    pub fn password(mut self, password: &str) -> Self {
        self.login = Some((String::new(), password.to_owned()));
        self.server(|server| server.password(password))
    }

    /// Turns the default user off, and adds a user with these ACL rules, such as `~* &* +@all`.
    pub fn user(mut self, name: &str, password: &str, rules: &str) -> Self {
        self.login = Some((name.to_owned(), password.to_owned()));
        let user = format!("user {name} on >{password} {rules}");
        self.server(|server| server.acl("user default off").acl(&user))
    }

    /// Uses TLS for clients, for replication and on the cluster bus.
    pub fn tls(mut self) -> Self {
        self.tls = true;
        self
    }

    /// Lets the nodes announce the ports of relays, which [`RedisCluster::partition`] and
    /// [`RedisCluster::hold_replication`] need. The relays are tasks, so the test must not block
    /// its runtime.
    pub fn relays(mut self) -> Self {
        self.relays = true;
        self
    }

    /// Lets a failed shard stop all other shards, as by default in Redis.
    pub fn full_coverage(mut self) -> Self {
        self.full_coverage = true;
        self
    }

    /// Changes the options of all nodes:
    /// `.server(|server| server.maxmemory(1 << 24, "volatile-lru"))`.
    pub fn server(mut self, change: impl FnOnce(ServerOptions) -> ServerOptions) -> Self {
        self.server = change(self.server);
        self
    }

    /// Starts the nodes, and waits until the cluster has [settled](RedisCluster::settle).
    pub async fn start(self) -> RedisCluster {
        let dir = tempfile::Builder::new().prefix("redlock-").tempdir().expect("a folder");
        let mut server = self.common_options();
        if self.tls {
            let certificates = Certificates::create_in(dir.path()).expect("the folder is writable");
            server = server.tls_only().certificates(certificates);
            server = server.config("tls-cluster", "yes").config("tls-replication", "yes");
        }
        let network = self.relays.then(Network::default);
        let nodes = (0..self.shards * (1 + self.replicas))
            .map(|node| Box::pin(self.start_node(node, server.clone(), network.as_ref())));
        let nodes = join_all(nodes).await;
        let cluster = RedisCluster { nodes, options: self, network, _dir: dir };
        cluster.form().await;
        cluster
    }

    fn common_options(&self) -> ServerOptions {
        let lines = [
            ("cluster-enabled", "yes"),
            ("cluster-node-timeout", &self.node_timeout.as_millis().to_string()),
            ("cluster-require-full-coverage", if self.full_coverage { "yes" } else { "no" }),
            // A replica stays in its shard, and may be elected however old its data is.
            ("cluster-allow-replica-migration", "no"),
            ("cluster-replica-validity-factor", "0"),
            // By default a primary waits five seconds for more replicas before it sends its data.
            ("repl-diskless-sync-delay", "0"),
            ("masteruser", HARNESS),
            ("masterauth", HARNESS),
        ];
        lines.iter().fold(self.server.clone(), |server, (name, value)| server.config(name, value))
    }

    async fn start_node(
        &self,
        node: usize,
        server: ServerOptions,
        network: Option<&Network>,
    ) -> Node {
        let own_bus_port = free_port().expect("a free port");
        let server = server.config("cluster-port", &own_bus_port.to_string());
        let (server, port, bus_port) = if let Some(network) = network {
            let (data, port) = listen_on_a_free_port().await;
            let (bus, bus_port) = listen_on_a_free_port().await;
            let announce =
                if self.tls { "cluster-announce-tls-port" } else { "cluster-announce-port" };
            let server = server
                .config(announce, &port.to_string())
                .config("cluster-announce-bus-port", &bus_port.to_string())
                .config("bind-source-addr", &network::source_address(node).to_string())
                .acl(&format!("user {0} on >{0} ~* &* +@all", network::CUT_OFF_USER));
            let server = server.start().await;
            network.relay_data(node, data, server.port());
            network.relay_bus(node, bus, own_bus_port);
            (server, port, bus_port)
        } else {
            let server = server.start().await;
            let port = server.port();
            (server, port, own_bus_port)
        };
        let id = server.try_ask(cmd("CLUSTER").arg("MYID")).await.expect("a node has an id");
        Node { server, id, port, bus_port }
    }

    pub(super) fn has_tls(&self) -> bool {
        self.tls
    }

    pub(super) fn scheme(&self) -> &'static str {
        if self.tls { "rediss" } else { "redis" }
    }

    /// The part of a URL before the hosts.
    pub(super) fn credentials(&self) -> String {
        self.login
            .as_ref()
            .map(|(user, password)| format!("{user}:{password}@"))
            .unwrap_or_default()
    }
}

/// Leaves out the login.
impl fmt::Debug for ClusterOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterOptions")
            .field("shards", &self.shards)
            .field("replicas", &self.replicas)
            .field("tls", &self.tls)
            .field("relays", &self.relays)
            .finish_non_exhaustive()
    }
}

impl RedisCluster {
    /// Makes a cluster of nodes that do not know each other.
    async fn form(&self) {
        let shards = self.options.shards;
        for node in 0..self.len() {
            // Nodes with equal epochs would raise them at some later time.
            self.run(node, &["SET-CONFIG-EPOCH", &(node + 1).to_string()]).await;
        }
        for shard in 0..shards {
            let first = SLOTS * shard / shards;
            let last = SLOTS * (shard + 1) / shards - 1;
            self.run(shard, &["ADDSLOTSRANGE", &first.to_string(), &last.to_string()]).await;
        }
        self.gossip().await;
        for replica in shards..self.len() {
            eventually(HANG, "a replica to know its primary", async || {
                self.ask::<()>(replica, &["REPLICATE", self.id(replica % shards)]).await
            })
            .await;
        }
        self.settle().await;
    }
}
