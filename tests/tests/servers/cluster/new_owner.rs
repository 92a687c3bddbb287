//! A lock gets no second holder when its slot gets another owner, or the owner loses its data.
//!
//! Each test also has a lock in the plain mode. Where that lock gets a second holder, only the
//! guard has protected the other locks.

use std::time::Duration;

use redlock_tests::{HANG, Optional, RedisCluster, eventually, needs};

use super::contest::{Contest, PREFIX, TTL};

/// Three shards with one replica each, the owner of the slot, and its replica.
async fn with_replicas() -> (RedisCluster, usize, usize) {
    let cluster = RedisCluster::options().replicas(1).relays().full_coverage().start().await;
    let owner = cluster.owner(PREFIX).await;
    let replica = cluster.replica_of(owner).await;
    (cluster, owner, replica)
}

/// Three shards without replicas, the owner of the slot, and another primary.
async fn without_replicas() -> (RedisCluster, usize, usize) {
    let cluster = RedisCluster::start().await;
    let owner = cluster.owner(PREFIX).await;
    (cluster, owner, (owner + 1) % 3)
}

#[tokio::test]
async fn a_crash_gives_no_second_holder_although_the_replica_lacks_the_lock() {
    needs(Optional::Redis7);
    let (cluster, owner, replica) = with_replicas().await;
    let contest = Contest::on(&cluster).await;

    cluster.hold_replication();
    let crash = async {
        cluster.kill(owner);
        cluster.set_node_timeout(Duration::from_secs(1)).await;
        eventually(HANG, "an election", async || cluster.is_primary(replica).await).await;
        cluster.set_node_timeout(HANG).await;
    };
    let outcome = contest.survive(contest.hold().await, crash).await;

    assert!(outcome.plain_has_two_holders);
    contest.continues_on(&cluster, replica).await;
}

#[tokio::test]
async fn a_planned_failover_gives_no_second_holder_in_either_mode() {
    needs(Optional::Redis7);
    let (cluster, _, replica) = with_replicas().await;
    let contest = Contest::on(&cluster).await;

    let failover = async {
        // With a long node timeout, a failover that a busy machine has spoiled could not be
        // repeated.
        cluster.set_node_timeout(Duration::from_secs(5)).await;
        cluster.fail_over(replica).await;
        cluster.set_node_timeout(HANG).await;
    };
    let outcome = contest.survive(contest.hold().await, failover).await;

    assert!(!outcome.plain_has_two_holders);
    contest.continues_on(&cluster, replica).await;
}

/// The previous owner accepts writes during the whole test, and the holder can still reach it.
#[tokio::test]
async fn a_takeover_from_a_primary_that_is_cut_off_gives_no_second_holder() {
    needs(Optional::Redis7);
    let (cluster, owner, replica) = with_replicas().await;
    let contest = Contest::on(&cluster).await;

    cluster.partition(&[owner]);
    let outcome = contest.survive(contest.hold().await, cluster.take_over(replica)).await;

    assert!(outcome.plain_has_two_holders);
    contest.continues_on(&cluster, replica).await;
}

#[tokio::test]
async fn a_holder_that_reaches_only_the_previous_owner_loses_its_lock_before_the_new_owner_grants_it()
 {
    needs(Optional::Redis7);
    let (cluster, owner, replica) = with_replicas().await;
    let contest = Contest::with_holder_at(&cluster, &cluster.url_on_cut_off_side()).await;

    cluster.hold_replication();
    let takeover = async {
        cluster.partition(&[owner]);
        cluster.take_over(replica).await;
    };
    let outcome = contest.survive(contest.hold().await, takeover).await;

    assert!(outcome.renewed_was_lost, "{outcome:?}");
    assert!(outcome.plain_has_two_holders, "{outcome:?}");
    cluster.heal();
    contest.continues_on(&cluster, replica).await;
}

/// The first owner keeps its process and its data, and has run no command that changes its role.
/// Only its config epoch shows that another node has granted locks in between.
#[tokio::test]
async fn a_former_owner_that_is_promoted_before_it_has_copied_anything_gives_no_second_holder() {
    needs(Optional::Redis7);
    let (cluster, first, replica) = with_replicas().await;
    let contest = Contest::on(&cluster).await;

    contest.continues_on(&cluster, first).await;
    cluster.hold_replication();
    cluster.take_over(replica).await;
    assert_eq!(cluster.replica_of(replica).await, first);

    let outcome = contest.survive(contest.hold().await, cluster.take_over(first)).await;
    assert!(outcome.plain_has_two_holders);
    contest.continues_on(&cluster, first).await;
}

/// The new owner has never granted a lock, and has run for longer than a quarantine. A standalone
/// server with this history may grant locks at once.
/// The new owner waits for a whole quarantine.
#[tokio::test]
async fn a_slot_that_goes_to_another_primary_without_its_keys_gives_no_second_holder() {
    needs(Optional::Redis7);
    let (cluster, owner, other) = without_replicas().await;
    let contest = Contest::on(&cluster).await;

    eventually(HANG, "the other primary to have run for long", async || {
        let info: String = cluster[other].try_run("INFO server").await.unwrap();
        let uptime = info.lines().find_map(|line| line.strip_prefix("uptime_in_seconds:"));
        uptime.unwrap().parse::<u64>().unwrap() >= 2 * TTL.as_secs()
    })
    .await;
    let loss = async {
        cluster.kill(owner);
        cluster.reassign(PREFIX, other).await;
    };
    let outcome = contest.survive(contest.hold().await, loss).await;

    assert!(outcome.plain_has_two_holders);
    contest.continues_on(&cluster, other).await;
}

#[tokio::test]
async fn an_owner_that_restarts_empty_gives_no_second_holder() {
    needs(Optional::Redis7);
    let (cluster, owner, _) = without_replicas().await;
    let contest = Contest::on(&cluster).await;
    let outcome = contest.survive(contest.hold().await, cluster.restart(owner)).await;
    assert!(outcome.plain_has_two_holders);
    contest.continues_on(&cluster, owner).await;
}

#[tokio::test]
async fn a_slot_that_migrates_key_by_key_gives_no_second_holder_in_either_mode() {
    needs(Optional::Redis7);
    let (cluster, _, target) = without_replicas().await;
    let contest = Contest::on(&cluster).await;

    let migration = async {
        let migration = cluster.begin_migration(PREFIX, target).await;
        // The locks move first, so the source still has its record and its counters without them.
        for key in migration.keys().await {
            migration.move_key(&key).await;
            contest.assert_no_new_lock().await;
        }
        migration.finish().await;
    };
    let outcome = contest.survive(contest.hold().await, migration).await;

    assert!(!outcome.plain_has_two_holders);
    contest.continues_on(&cluster, target).await;
}
