//! Treats a whole Redis Cluster as one server. All locks are on the *owner*: the cluster node that
//! serves the hash slot of the key prefix. A *seed* is a node that the URL lists.
//!
//! Following `MOVED` is not enough, because a partitioned primary accepts writes for many seconds
//! after its replica has taken over. So the rules of [Sentinels](super::sentinel) apply, and the
//! primaries of the cluster play the part of the Sentinels:
//!
//! 1. A connection is used only while a majority of the primaries has named its node as the owner
//!    within the last [`OLD_PRIMARY_GRACE`](crate::config::OLD_PRIMARY_GRACE) (3 s). A previous
//!    owner may thus grant locks for that long, so the quarantine of the new owner is longer by the
//!    same time (`model --mutant M62`).
//! 2. The config epoch of the owner serves as the failover epoch, so each new config epoch begins a
//!    quarantine. A node that loses the hash slot and gets it back lacks the locks that were
//!    granted in between, and only its new config epoch reveals this (`model --mutant M63`).
//! 3. The uptime of a node never shortens its quarantine, because another node may have granted
//!    locks in the hash slot until just now (`model --mutant M64`). The same holds for every
//!    connection that has a failover epoch, so also with Sentinels.
//!
//! No connection sends `ASKING` (`model --mutant M65`). While the hash slot migrates, the source
//! node answers a command for a new key with `ASK`, and the target node answers it with `MOVED`. So
//! nobody gets a lock until the migration has ended.
//!
//! [`check`] sends a [`query`] to each primary once a second. Each answer is a [`view`] of the
//! cluster, and [`tally`] counts which owner the views name. [`routes`] finds the address of each
//! node.

mod check;
mod query;
mod routes;
mod tally;
mod view;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

pub(in crate::client) use self::check::SharedCheck;
use self::check::Status;
use self::routes::Target;
use self::tally::{Confirmation, Owner};
use super::check::{Confirmed, Primary, PrimaryCheck, Source};
use crate::cause::{Cause, CauseKind};
use crate::client::connection::Connection;
use crate::client::lookup::blame_resolver;
use crate::config::{CheckedServer, NodeAddress};

/// How long a new connection waits to learn the owner of the hash slot. The time is enough even if
/// the query to one seed and then the query to one primary time out.
const DEADLINE: Duration = Duration::from_secs(4);

/// The warning about a cluster of one shard. Its only primary is a majority by itself, and so
/// confirms itself as the owner even in a network partition.
const ONE_SHARD: &str = "The cluster has one shard, so nothing protects against a primary that is cut off while its \
                         replica takes over, and two processes can then hold the same lock. Use three shards or more.";

/// The warning about shards without a replica. Our Redis user may lack the permission to read
/// `cluster-require-full-coverage`, so the text covers both values.
const FULL_COVERAGE: &str = "If one of them fails, all locks stop, \
                             unless `cluster-require-full-coverage` is `no`. Add replicas.";

/// Finds the node that owns the hash slot. Returns the check that ends a connection when the owner
/// changes, and the node itself.
pub(in crate::client) async fn locate(
    check: &Arc<SharedCheck>,
    cluster: &CheckedServer,
) -> Result<(PrimaryCheck, OwnerNode), Cause> {
    let check = Arc::clone(check);
    let (since, mut status) = check.subscribe(cluster)?;
    let is_decided = |status: &Status| {
        let is_usable = |one: &Confirmation| one.at >= since && one.address.is_ok();
        status.confirmation.as_ref().is_ok_and(is_usable) || status.complete_since >= Some(since)
    };
    // A timeout needs no error of its own: the last status says why there is no owner.
    let _in_time = timeout(DEADLINE, status.wait_for(is_decided)).await.is_ok();
    let confirmation = status.borrow_and_update().confirmation.clone();
    let confirmation = confirmation.map_err(|cause| blame_resolver(cluster, cause))?;
    check.warn_once(cluster.address(), &confirmation);
    let Confirmation { owner, at, address, .. } = confirmation;
    let NodeAddress { host, port } = address.map_err(|why| {
        let slot = cluster.slot;
        blame_resolver(
            cluster,
            why.reworded(format!(
                "the owner of slot {slot} in the cluster can't be reached ({why})"
            )),
        )
    })?;
    let address = NodeAddress { host: host.clone(), port };
    let node = OwnerNode(Target { address, id: Some(owner.id.clone()) });
    let primary = Primary { host, port, failover: owner.epoch };
    let confirmed = Confirmed::new(Some(at));
    let renewed = Arc::clone(&confirmed);
    let server = cluster.address().to_owned();
    let watching = follow(status, owner, move |confirmation| {
        renewed.renew(confirmation.at);
        // Check at every confirmation whether to warn, because a cluster of one shard can get a
        // replica at any time, and only then needs the warning.
        check.warn_once(&server, confirmation);
    });
    Ok((PrimaryCheck::new(Source::Cluster(primary), confirmed, watching), node))
}

/// The cluster node that owns the hash slot, and that a new connection therefore has to reach.
#[derive(Clone, Debug)]
pub(in crate::client) struct OwnerNode(Target);

impl OwnerNode {
    /// Fails unless the node that `connection` has reached has the node id of the owner.
    ///
    /// One address may lead to several nodes, so the connection could have reached a previous owner
    /// that is partitioned and still grants locks. Its `PrimaryCheck` would not end it, because the
    /// majority keeps confirming the new owner, which the check takes to be the connected node.
    pub(in crate::client) async fn check(
        &self,
        node: &CheckedServer,
        connection: &mut Connection,
    ) -> Result<(), Cause> {
        let explain = |cause: Cause| {
            cause.reworded(format!(
                "{cause} (the owner of the slot was found at {})",
                self.0.address
            ))
        };
        query::view_of(node, &self.0, connection).await.map(drop).map_err(explain)
    }
}

/// Calls `on_confirmation` each time a majority confirms `owner`. When a majority names another
/// owner, returns the reason to end the connection.
///
/// Every new status wakes the task of the connection, even a status without a majority. That lets
/// `PrimaryCheck::poll` notice when the last confirmation has become too old.
async fn follow(
    mut status: watch::Receiver<Status>,
    owner: Owner,
    on_confirmation: impl Fn(&Confirmation),
) -> Cause {
    while status.changed().await.is_ok() {
        let confirmation = status.borrow_and_update().confirmation.clone();
        match confirmation {
            Ok(now) if now.owner == owner => on_confirmation(&now),
            Ok(_) => {
                return Cause::new(
                    CauseKind::NotPrimary,
                    "the slot of the locks has another owner or config epoch",
                );
            }
            Err(_) => {}
        }
    }
    pending().await
}

/// The facts about a cluster that `redlock doctor` shows. They are gathered while connecting to the
/// cluster.
#[derive(Clone, Debug)]
pub(crate) struct ClusterFacts {
    pub(crate) details: Vec<(&'static str, String)>,
    pub(crate) warnings: Vec<(&'static str, String)>,
}

impl SharedCheck {
    /// Returns the facts about the cluster, or `None` unless a majority names an owner of the hash
    /// slot.
    pub(in crate::client) fn facts(&self, cluster: &CheckedServer) -> Option<ClusterFacts> {
        let confirmation = self.confirmation()?;
        let warning = confirmation.is_unprotected().then(|| ("one shard", ONE_SHARD.to_owned()));
        let Confirmation { owner, address, shards, bare_shards, unreached, .. } = confirmation;
        let mut warnings = Vec::from_iter(warning);
        if !unreached.is_empty() {
            let addresses: Vec<_> = unreached.iter().map(ToString::to_string).collect();
            let warning = format!(
                "This machine can't reach {}, which the cluster announces in CLUSTER NODES. \
                 Start these nodes, or correct their `cluster-announce-ip` and `cluster-announce-port`.",
                addresses.join(", ")
            );
            warnings.push(("announced addresses", warning));
        }
        let mut details = vec![("shards", shards.to_string()), ("slot", cluster.slot.to_string())];
        details.extend(address.ok().map(|address| ("owner", address.to_string())));
        details.push(("config epoch", owner.epoch.to_string()));
        if shards > 1 && bare_shards > 0 {
            let warning = format!("Shards without a replica: {bare_shards}. {FULL_COVERAGE}");
            warnings.push(("shards without a replica", warning));
        }
        Some(ClusterFacts { details, warnings })
    }
}

/// For fuzzing: tallies these replies to `CLUSTER NODES`, and returns the id of the owner that they
/// confirm. The flag beside each reply is `true` if the reply came from a seed.
#[cfg(feature = "__verify")]
pub(crate) fn count_replies(replies: &[(bool, &str)], slot: u16, has_tls: bool) -> Option<String> {
    let answers = (1..=u16::MAX).zip(replies).map(|(port, (is_seed, text))| {
        let view = view::View::parse(text, slot, has_tls).ok_or_else(|| Cause::other(""));
        let id = if *is_seed { None } else { view.as_ref().ok().map(|view| view.myself.clone()) };
        let target = Target { address: NodeAddress { host: "host".into(), port }, id };
        (
            target,
            routes::Answer {
                sent_at: crate::clock::Moment::default(),
                view,
                other_addresses: Vec::new(),
            },
        )
    });
    let answers = answers.collect();
    let tally = tally::OwnerTally::of(&answers);
    std::hint::black_box(tally.voters());
    let owner = tally.confirmation(slot).ok()?.owner;
    std::hint::black_box(tally.members(&owner));
    Some(owner.id)
}
