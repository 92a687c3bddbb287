//! A run on a Redis Cluster, whose faults aim at the owner of the slot of the locks.
//!
//! The faults stay within the limits of the guarantee: a primary is cut off alone, and each
//! migration is completed.

use std::path::Path;
use std::time::Duration;

use redlock_tests::RedisCluster;
use tokio::time::sleep;

use super::processes::Processes;
use super::{Fault, Kind, Options, Report, setup, single_server};

/// The prefix of all keys, and so the name of their slot.
pub(crate) const PREFIX: &str = "{faults}:";

const SHARDS: usize = 3;

/// The node timeout between elections. A primary that is cut off accepts writes for this time.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);

/// The node timeout while a replica has to be elected. A node takes part in one election within
/// four times this time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The time limit for an election.
const ELECTION: Duration = Duration::from_secs(60);

/// The time by which a quarantine after a failover exceeds the time to live, and some time for
/// locks after it.
const BEYOND_QUARANTINE: Duration = Duration::from_secs(5);

struct Cluster {
    nodes: RedisCluster,
    ttl: Duration,
}

/// Runs the clients and injects the faults for the configured time, and checks the outcome.
pub(crate) async fn run(options: &Options, program: &Path) -> Report {
    single_server::run(options, program, async |_| {
        let nodes = RedisCluster::options().shards(SHARDS).replicas(1).node_timeout(NODE_TIMEOUT);
        let nodes = nodes.relays().full_coverage().start().await;
        setup::provision_cluster(options, &nodes).await;
        Cluster { nodes, ttl: options.ttl }
    })
    .await
}

impl single_server::Service for Cluster {
    /// During a partition, every second client reaches only the primary that is cut off.
    fn urls(&self, client: usize) -> Vec<String> {
        match client % 2 {
            0 => vec![self.nodes.url()],
            _ => vec![self.nodes.url_on_cut_off_side()],
        }
    }

    async fn inject(&mut self, fault: &Fault, _: &Processes) {
        inject(&self.nodes, fault, self.ttl).await;
        self.nodes.settle().await;
    }

    async fn keys(&self) -> usize {
        self.nodes[self.nodes.owner(PREFIX).await].keys().await.len()
    }
}

async fn inject(cluster: &RedisCluster, fault: &Fault, ttl: Duration) {
    let owner = cluster.owner(PREFIX).await;
    let replica = cluster.replica_of(owner).await;
    match fault.kind {
        Kind::Kill => cluster.restart(owner).await,
        Kind::Crash => {
            cluster.hold_replication();
            sleep(fault.lasts).await;
            cluster.kill(owner);
            electing(cluster, promoted(cluster, replica)).await;
            cluster.heal();
            cluster.restart(owner).await;
        }
        Kind::Failover => electing(cluster, cluster.fail_over(replica)).await,
        Kind::Takeover => {
            cluster.hold_replication();
            sleep(fault.lasts).await;
            cluster.partition(&[owner]);
            cluster.take_over(replica).await;
            sleep(ttl + BEYOND_QUARANTINE).await;
            cluster.heal();
        }
        Kind::Failback => {
            cluster.hold_replication();
            cluster.take_over(replica).await;
            sleep(ttl + BEYOND_QUARANTINE).await;
            cluster.take_over(cluster.replica_of(replica).await).await;
            cluster.heal();
        }
        Kind::Migrate => migrate(cluster, owner, fault).await,
        Kind::NewAddress => {
            let mut random = random_of(fault);
            let node = if random.bool() { owner } else { random.usize(..cluster.len()) };
            cluster.restart_at_new_address(node).await;
        }
        other => unreachable!("{other:?} is no fault of a cluster"),
    }
}

/// Shortens the node timeout for the time of an election.
async fn electing(cluster: &RedisCluster, election: impl Future<Output = ()>) {
    cluster.set_node_timeout(ELECTION_TIMEOUT).await;
    election.await;
    cluster.set_node_timeout(NODE_TIMEOUT).await;
}

async fn promoted(cluster: &RedisCluster, replica: usize) {
    redlock_tests::eventually(ELECTION, "an election", async || cluster.is_primary(replica).await)
        .await;
}

/// The choices within a fault, which the seed of the run decides.
fn random_of(fault: &Fault) -> fastrand::Rng {
    fastrand::Rng::with_seed(fault.delay.subsec_nanos().into())
}

/// Moves the keys in a random order, with pauses between them.
async fn migrate(cluster: &RedisCluster, owner: usize, fault: &Fault) {
    let mut random = random_of(fault);
    let mut others = cluster.primaries().await;
    others.retain(|primary| *primary != owner);
    let target = random.choice(others).expect("another primary");
    let migration = cluster.begin_migration(PREFIX, target).await;
    let mut keys = migration.keys().await;
    random.shuffle(&mut keys);
    for key in &keys {
        migration.move_key(key).await;
        sleep(fault.lasts.div_f64(keys.len() as f64)).await;
    }
    migration.finish().await;
}
