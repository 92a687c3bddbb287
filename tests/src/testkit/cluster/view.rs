//! What the nodes say about the cluster.

use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::RedisCluster;
use crate::{HANG, eventually};

/// The pause between two looks at all nodes.
const INTERVAL: Duration = Duration::from_millis(25);

/// The time for which [`RedisCluster::settle`] lets the nodes disagree before it makes them
/// exchange their views.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(1);

/// One line of `CLUSTER NODES`.
#[derive(Debug, PartialEq)]
struct Entry {
    id: String,
    is_replica: bool,
    /// The id of the primary of a replica.
    primary: String,
    /// The config epoch of a node with slots, and 0 for other nodes.
    epoch: u64,
    slots: Vec<RangeInclusive<u16>>,
}

impl Entry {
    fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split(' ').collect();
        let [id, _, flags, primary, _, _, epoch, _, slots @ ..] = &words[..] else { return None };
        // A slot in brackets is being migrated, and is no number.
        let slots = slots.iter().filter_map(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some(first.parse().ok()?..=last.parse().ok()?)
        });
        let slots: Vec<_> = slots.collect();
        Some(Self {
            id: (*id).to_owned(),
            is_replica: flags.contains("slave"),
            primary: (*primary).to_owned(),
            epoch: if slots.is_empty() { 0 } else { epoch.parse().ok()? },
            slots,
        })
    }
}

impl RedisCluster {
    /// The slot of a key.
    pub async fn slot(&self, key: &str) -> u16 {
        let node = self.running().next().expect("a node runs");
        self.ask(node, &["KEYSLOT", key]).await.unwrap_or_else(|error| panic!("{error}"))
    }

    /// The node that owns the slot of a key. If the running nodes disagree, the highest config
    /// epoch decides, as it will in the cluster. A killed node is the owner until another node has
    /// replaced it.
    pub async fn owner(&self, key: &str) -> usize {
        let slot = self.slot(key).await;
        let mut claims = self.entries().await;
        claims.retain(|entry| entry.slots.iter().any(|slots| slots.contains(&slot)));
        let owner = claims.iter().max_by_key(|entry| entry.epoch).expect("the slot has an owner");
        self.number(&owner.id).expect("the owner is a node of this cluster")
    }

    /// The running nodes that take themselves for primaries.
    pub async fn primaries(&self) -> Vec<usize> {
        let mut primaries = Vec::new();
        for node in self.running() {
            if self.is_primary(node).await {
                primaries.push(node);
            }
        }
        primaries
    }

    /// Whether a node runs and takes itself for a primary.
    pub async fn is_primary(&self, node: usize) -> bool {
        self.own_entry(node).await.is_some_and(|entry| !entry.is_replica)
    }

    /// Waits until a running node takes itself for a replica of this node, and returns the first
    /// such node.
    pub async fn replica_of(&self, primary: usize) -> usize {
        eventually(HANG, "a replica", async || {
            for node in self.running() {
                if self.own_entry(node).await.is_some_and(|own| own.primary == self.id(primary)) {
                    return Some(node);
                }
            }
            None
        })
        .await
    }

    /// Waits until all running nodes agree on roles and slots and accept commands, none takes
    /// another for failed, and each replica of a running primary has its data. This can't happen
    /// during a partition.
    ///
    /// A primary that has come back keeps the `fail` flag for twice the node timeout.
    pub async fn settle(&self) {
        let deadline = Instant::now() + HANG + 2 * self.options.node_timeout;
        let mut next_gossip = Instant::now() + GOSSIP_INTERVAL;
        loop {
            let problem = match self.common_view().await {
                Ok(view) => match self.is_ready(&view).await {
                    Ok(()) => return,
                    Err(problem) => problem,
                },
                Err(problem) if Instant::now() < next_gossip => problem,
                Err(problem) => {
                    self.gossip().await;
                    // The handshakes of this round count as a disagreement, and need time on a busy
                    // machine.
                    next_gossip = Instant::now() + 5 * GOSSIP_INTERVAL;
                    problem
                }
            };
            assert!(Instant::now() < deadline, "the cluster has not settled: {problem}");
            sleep(INTERVAL).await;
        }
    }

    /// Makes each pair of running nodes exchange their roles and slots now. By itself, a node pings
    /// only one other node per second.
    pub(super) async fn gossip(&self) {
        for node in self.running() {
            for other in self.running().filter(|other| *other < node) {
                let port = self.nodes[other].port;
                let bus_port = self.nodes[other].bus_port;
                let ip = self.ip(other).to_string();
                self.run(node, &["MEET", &ip, &port.to_string(), &bus_port.to_string()]).await;
            }
        }
    }

    async fn common_view(&self) -> Result<Vec<Entry>, String> {
        let mut common = None;
        for node in self.running() {
            let view = self.view(node).await?;
            if view.len() != self.len() || view.iter().any(|entry| self.number(&entry.id).is_none())
            {
                return Err(format!("node {node} has not met all nodes: {view:?}"));
            }
            if let Some(common) = common.filter(|common| *common != view) {
                return Err(format!("node {node} sees {view:?}, and others see {common:?}"));
            }
            common = Some(view);
        }
        common.ok_or_else(|| "no node runs".to_owned())
    }

    async fn is_ready(&self, view: &[Entry]) -> Result<(), String> {
        for node in self.running() {
            if !self.ask::<String>(node, &["INFO"]).await?.contains("cluster_state:ok") {
                return Err(format!("node {node} accepts no commands"));
            }
            let lines: String = self.ask(node, &["NODES"]).await?;
            let is_running = |line: &&str| self.running().any(|one| line.starts_with(self.id(one)));
            let has_failed =
                |line: &&str| line.split(' ').nth(2).is_some_and(|flags| flags.contains(",fail"));
            if let Some(line) = lines.lines().filter(is_running).find(has_failed) {
                return Err(format!("node {node} takes a running node for failed: {line}"));
            }
            let own = view.iter().find(|entry| entry.id == self.id(node));
            let primary = own.and_then(|own| self.number(&own.primary));
            if primary.is_some_and(|primary| self[primary].is_running()) {
                let replication = self[node].try_run::<String>("INFO replication").await;
                if !replication.as_ref().is_ok_and(|info| info.contains("master_link_status:up")) {
                    return Err(format!(
                        "node {node} has not copied its primary: {replication:?}\n{lines}"
                    ));
                }
            }
        }
        Ok(())
    }

    async fn own_entry(&self, node: usize) -> Option<Entry> {
        self.view(node).await.ok()?.into_iter().find(|entry| entry.id == self.id(node))
    }

    /// The lines of all nodes that answer.
    async fn entries(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for node in self.running() {
            entries.extend(self.view(node).await.unwrap_or_default());
        }
        entries
    }

    /// The lines of one node, sorted by id.
    async fn view(&self, node: usize) -> Result<Vec<Entry>, String> {
        let lines: String = self.ask(node, &["NODES"]).await?;
        let mut view: Vec<Entry> = lines.lines().filter_map(Entry::parse).collect();
        view.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(view)
    }

    fn number(&self, id: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id)
    }
}
