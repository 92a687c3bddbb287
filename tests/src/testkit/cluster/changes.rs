//! Crashes, failovers and migrations.

use std::time::Duration;

use redis::cmd;
use tokio::time::{Instant, sleep};

use super::RedisCluster;
use crate::testkit::server::HARNESS;
use crate::{HANG, eventually};

/// A node gives a planned failover up after five seconds.
const FAILOVER_ATTEMPT: Duration = Duration::from_millis(5500);

impl RedisCluster {
    /// Kills a node. The other nodes elect one of its replicas after the node timeout.
    pub fn kill(&self, node: usize) {
        self[node].kill();
    }

    /// Restarts a node without its keys, and kills it first if it still runs. The node remembers
    /// its role and its slots. As a primary, it accepts no write for two seconds.
    pub async fn restart(&self, node: usize) {
        self[node].kill();
        // A replica keeps the copy that it has received.
        self[node].delete_snapshot();
        self[node].restart().await;
    }

    /// Restarts a node at another IP address, as a pod does. The other nodes learn that address,
    /// while the line of the node about itself keeps the first one. It needs relays, and no TLS.
    pub async fn restart_at_new_address(&self, node: usize) {
        self.kill(node);
        self.network().move_node(node).await;
        self.restart(node).await;
    }

    /// Changes the time after which a silent node counts as failed, on all running nodes until
    /// their next start.
    pub async fn set_node_timeout(&self, timeout: Duration) {
        for node in self.running() {
            self[node].config_set("cluster-node-timeout", &timeout.as_millis().to_string()).await;
        }
    }

    /// Promotes a replica with `CLUSTER FAILOVER`, which loses no data, and waits until it is a
    /// primary.
    ///
    /// A node takes part in one election within four node timeouts, so a third failover in one
    /// shard needs a short node timeout.
    pub async fn fail_over(&self, replica: usize) {
        let deadline = Instant::now() + HANG;
        let mut next_attempt = Instant::now();
        let mut answer = Ok(());
        while !self.is_primary(replica).await {
            assert!(Instant::now() < deadline, "node {replica} was not promoted: {answer:?}");
            if answer.is_err() || Instant::now() >= next_attempt {
                answer = self.ask::<()>(replica, &["FAILOVER"]).await;
                next_attempt = Instant::now() + FAILOVER_ATTEMPT;
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Promotes a replica at once with `CLUSTER FAILOVER TAKEOVER`, which asks neither its primary
    /// nor other nodes.
    pub async fn take_over(&self, replica: usize) {
        self.run(replica, &["FAILOVER", "TAKEOVER"]).await;
    }

    /// Gives the slot of a key to another primary without its keys, as an operator does after the
    /// owner has died.
    pub async fn reassign(&self, key: &str, target: usize) {
        self.announce_owner(&self.slot(key).await.to_string(), target).await;
        self.run(target, &["BUMPEPOCH"]).await;
    }

    /// Moves the slot of a key to another primary, key by key.
    pub async fn migrate(&self, key: &str, target: usize) {
        self.begin_migration(key, target).await.finish().await;
    }

    /// Marks the slot of a key as migrating to another primary, and moves no key yet.
    pub async fn begin_migration(&self, key: &str, target: usize) -> Migration<'_> {
        let slot = self.slot(key).await.to_string();
        let source = self.owner(key).await;
        self.set_slot(target, &slot, "IMPORTING", source).await;
        self.set_slot(source, &slot, "MIGRATING", target).await;
        Migration { cluster: self, slot, source, target }
    }

    /// Tells the new owner of a slot first, and then the other running primaries.
    async fn announce_owner(&self, slot: &str, owner: usize) {
        self.set_slot(owner, slot, "NODE", owner).await;
        for primary in self.primaries().await.into_iter().filter(|primary| *primary != owner) {
            self.set_slot(primary, slot, "NODE", owner).await;
        }
    }

    /// Repeats the command, because Valkey fails it if a replica does not confirm it in time.
    async fn set_slot(&self, node: usize, slot: &str, state: &str, other: usize) {
        eventually(HANG, "the state of a slot to change", async || {
            self.ask::<()>(node, &["SETSLOT", slot, state, self.id(other)]).await
        })
        .await;
    }
}

/// A slot that is on its way to another primary.
#[derive(Debug)]
#[must_use = "the slot keeps its owner until `finish` is called"]
pub struct Migration<'a> {
    cluster: &'a RedisCluster,
    slot: String,
    source: usize,
    target: usize,
}

impl Migration<'_> {
    /// The keys that have not moved yet, sorted.
    pub async fn keys(&self) -> Vec<String> {
        let keys = self.cluster.ask(self.source, &["GETKEYSINSLOT", &self.slot, "1000000"]).await;
        let mut keys: Vec<String> = keys.unwrap_or_else(|error| panic!("{error}"));
        keys.sort();
        keys
    }

    /// Moves one key, if it still exists.
    pub async fn move_key(&self, key: &str) {
        let mut migrate = cmd("MIGRATE");
        migrate.arg("127.0.0.1").arg(self.cluster[self.target].port()).arg(key).arg(0).arg(20_000);
        migrate.arg(&["REPLACE", "AUTH2", HARNESS, HARNESS]);
        eventually(HANG, "a key to move", async || {
            self.cluster[self.source].try_ask::<()>(&migrate).await
        })
        .await;
    }

    /// Moves the remaining keys one by one, and makes the target the owner.
    pub async fn finish(self) {
        loop {
            let keys = self.keys().await;
            if keys.is_empty() {
                break;
            }
            for key in keys {
                self.move_key(&key).await;
            }
        }
        self.cluster.announce_owner(&self.slot, self.target).await;
    }
}
