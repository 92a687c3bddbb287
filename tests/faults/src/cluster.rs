//! A run on a Redis Cluster, whose faults aim at the owner of the slot of the locks.
//!
//! The cluster has one fault at a time, and has all its nodes again before the next one. It may still be in
//! quarantine then. The faults stay within the limits of the guarantee: a primary is cut off alone, and each migration
//! is completed.
//!
//! A cluster counts as one server, so clocks order the tokens after each loss of data. The clocks of the clients are
//! right, and the check excuses no token. The run does not look for keys that are left behind, because a failover may
//! lose a release. All keys have to expire.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use redlock_tests::{CounterResets, History, RedisCluster, Stamp, check, check_tokens};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, sleep_until};

use super::injector::InjectedFault;
use super::plan::Plan;
use super::processes::Processes;
use super::{Fault, Kind, Options, Report, archive, growth, orphans, report, setup};

/// The prefix of all keys, and so the name of their slot.
pub(crate) const PREFIX: &str = "{faults}:";

const SHARDS: usize = 3;

/// The node timeout between elections. A primary that is cut off accepts writes for this time.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);

/// The node timeout while a replica has to be elected. A node takes part in one election within four times this time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The time limit for an election.
const ELECTION: Duration = Duration::from_secs(60);

/// The time by which a quarantine after a failover exceeds the time to live, and some time for locks after it.
const BEYOND_QUARANTINE: Duration = Duration::from_secs(5);

/// Runs the clients and injects the faults for the configured time, and checks the outcome.
pub(crate) async fn run(options: &Options, program: &Path) -> Report {
    let cluster = RedisCluster::options().shards(SHARDS).replicas(1).node_timeout(NODE_TIMEOUT);
    let cluster = cluster.relays().full_coverage().start().await;
    let temporary = TempDir::new().expect("a temporary directory");
    let folder = options.keep.as_deref().unwrap_or_else(|| temporary.path());
    let histories = archive::histories(folder);
    setup::provision_cluster(options, &cluster).await;
    // During a partition, every second client reaches only the primary that is cut off.
    let urls = |client: usize| match client % 2 {
        0 => vec![cluster.url()],
        _ => vec![cluster.url_on_cut_off_side()],
    };
    let load = Processes::start(options, urls, program, folder).await;

    let (began, first) = (Instant::now(), Stamp::now());
    let end = began + Duration::from_secs(options.seconds);
    let mut injected = Vec::new();
    for fault in Plan::of_a_cluster(options).0 {
        sleep_until(began + fault.at).await;
        if Instant::now() >= end {
            break;
        }
        let from = Stamp::now();
        Box::pin(inject(&cluster, &fault, options.ttl)).await;
        cluster.settle().await;
        injected.push(InjectedFault { from, to: Stamp::now(), fault, ineffective: None });
    }
    sleep_until(end).await;
    let last = Stamp::now();
    let finished = load.finish().await;
    let seconds = began.elapsed().as_secs_f64();
    let owner = &cluster[cluster.owner(PREFIX).await];
    let immortal = match options.may_leave_locks() {
        true => orphans::outlive(async || owner.keys().await.len(), options.ttl).await,
        false => 0,
    };

    let history = History::read_all(&histories).expect("the histories of the clients");
    let mut faults = BTreeMap::new();
    injected.iter().for_each(|done| *faults.entry(done.fault.kind).or_default() += 1);
    let report = Report {
        options: options.clone(),
        seconds,
        resharded: None,
        faults,
        ineffective_faults: 0,
        exclusion: check(&history),
        available_percent: report::available_percent(&history, first..last, options.ttl),
        tokens: check_tokens(&history, &CounterResets::default()),
        strict_regressions: Vec::new(),
        unexplained: Vec::new(),
        charges: None,
        tally: finished.tally,
        clients_failed: finished.failed,
        orphans: Vec::new(),
        immortal,
        samples: finished.samples,
        latencies: growth::latencies(&history),
    };
    if options.keep.is_some() {
        archive::write(folder, &injected, &[], &report);
    }
    report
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
