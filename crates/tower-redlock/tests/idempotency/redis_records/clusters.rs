//! `RedisRecords` on a Redis Cluster.

use std::time::Duration;

use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, Optional, RedisCluster, eventually, needs, provision};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{Existing, Persistence, RecordStore, RedisRecords};

use super::{attempt, begin, id, key, layer, pay, pool, refusal};
use crate::Work;
use crate::stores::check_store;

pub(super) async fn replicate(cluster: &RedisCluster, primary: usize, replica: usize) {
    eventually(HANG, "the replica to have all keys", async || {
        let keys = async |node: usize| cluster[node].try_run::<usize>("DBSIZE").await.unwrap();
        keys(primary).await == keys(replica).await
    })
    .await;
}

#[tokio::test]
async fn any_node_of_a_cluster_leads_to_the_records_and_a_pool_is_told_to_use_connect() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::options().replicas(1).password("secret").start().await;
    let owner = cluster.owner(&key(0)).await;
    let other = (owner + 1) % 3;
    let replica = cluster.replica_of(owner).await;
    let records = RedisRecords::connect(&cluster.url(), Persistence::NotRequired).await.unwrap();

    // The tags `a`, `b` and `c` are on three different nodes.
    for prefix in ["", "app:", "{a}:", "{b}:", "{c}:"] {
        let records = records.clone().key_prefix(prefix);
        check_store(&records, id(1), id(2)).await;
        begin(&records, 3, attempt(1, 2)).await;
        assert_eq!(records.delete_expired().await.unwrap(), 1);
    }

    begin(&records, 4, attempt(1, u64::MAX)).await;
    assert!(refusal(&records.key_prefix("{}")).await.contains("with a hash tag"));

    // This node names the owner without a host.
    cluster[other].config_set("cluster-preferred-endpoint-type", "unknown-endpoint").await;
    let spelled = cluster.url().replace("redis+cluster", "Valkey+Cluster").replace(',', " , ");
    for url in [
        cluster.node_url(other),
        cluster.node_url(replica),
        format!(" \"{spelled}/0?protocol=resp3\"\n"),
    ] {
        let records = RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap();
        assert!(records.find(&id(4)).await.unwrap().is_some(), "{url}");
    }

    let error = refusal(
        &RedisRecords::new(pool(&cluster.node_url(other)), Persistence::NotRequired).await.unwrap(),
    )
    .await;
    assert!(error.contains("`RedisRecords::connect(\"redis+cluster://"), "{error}");
}

#[tokio::test]
async fn records_with_a_hash_tag_of_their_own_are_not_in_the_slot_of_the_locks() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let of_locks = cluster.owner("{locks}").await;
    let of_records = cluster.owner("{records}").await;
    let config =
        Config::servers([cluster.url()]).key_prefix("").server_deadline(Duration::from_secs(4));
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    let records = RedisRecords::from_redlock(&redlock, Persistence::NotRequired)
        .await
        .unwrap()
        .key_prefix("{records}:");
    let app = Work::ungated().app(IdempotencyLayer::new(redlock, records).shared_between_callers());

    assert_eq!([pay(&app, "a").await, pay(&app, "a").await], [(201, false), (201, true)]);

    for (node, expected) in [(of_locks, 0), (of_records, 2)] {
        let keys: Vec<String> = cluster[node].try_run("KEYS *:records:*").await.unwrap();
        assert_eq!(keys.len(), expected, "a record and the index: {keys:?}");
    }
}

#[tokio::test]
async fn records_follow_a_planned_failover_and_a_crash_in_a_cluster() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::options().replicas(1).start().await;
    let first = cluster.owner(&key(0)).await;
    let second = cluster.replica_of(first).await;
    let url = cluster.url_with_seeds([second, (first + 1) % 3]);
    let records = RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap();
    let work = Work::ungated();
    let app = work.app(layer(&records));
    assert_eq!(pay(&app, "a").await, (201, false));

    cluster.fail_over(second).await;
    cluster.settle().await;
    // A write follows the redirect, too.
    begin(&records, 1, attempt(1, u64::MAX)).await;
    assert_eq!([pay(&app, "a").await, pay(&app, "b").await], [(201, true), (201, false)]);

    // The owner is also the first seed.
    replicate(&cluster, second, first).await;
    cluster.kill(second);
    assert_eq!(pay(&app, "b").await, (503, false));
    cluster.take_over(first).await;
    eventually(HANG, "the new owner", async || pay(&app, "b").await == (201, true)).await;
    assert_eq!(work.times(), 2);
}

#[tokio::test]
async fn records_leave_a_cut_off_owner_and_need_the_node_timeout_only_without_cluster_nodes() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::options().replicas(1).relays().start().await;
    let old = cluster.owner(&key(0)).await;
    let new = cluster.replica_of(old).await;
    let url = cluster.url_with_seeds([old, (old + 1) % 3]);
    let records = RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap();
    for node in cluster.iter() {
        node.run(&["ACL", "SETUSER", "few", "on", ">pw", "~*", "+@all", "-cluster"]).await;
    }
    let redirected =
        RedisRecords::connect(&url.replace("://", "://few:pw@"), Persistence::NotRequired)
            .await
            .unwrap();

    for records in [&records, &redirected] {
        assert!(records.find(&id(1)).await.unwrap().is_none());
    }

    cluster.partition(&[old]);
    cluster.take_over(new).await;
    let on_new =
        RedisRecords::connect(&cluster.node_url(new), Persistence::NotRequired).await.unwrap();
    begin(&on_new, 1, attempt(1, u64::MAX)).await;

    let has_left = async |records: &RedisRecords| matches!(records.find(&id(1)).await, Ok(Some(_)));
    eventually(HANG, "the new owner", async || has_left(&records).await).await;
    cluster[old].config_set("cluster-node-timeout", "500").await;
    eventually(HANG, "the new owner by a redirect", async || has_left(&redirected).await).await;
}

/// Requests get a 503 while the slot of the records is half migrated.
#[tokio::test]
async fn a_half_migrated_slot_does_not_look_like_a_missing_record() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let target = (cluster.owner(&key(0)).await + 1) % 3;
    let records = RedisRecords::connect(&cluster.url(), Persistence::NotRequired).await.unwrap();

    begin(&records, 1, attempt(1, u64::MAX)).await;
    let migration = cluster.begin_migration(&key(1), target).await;
    for moved in [key(1)].into_iter().chain(migration.keys().await) {
        migration.move_key(&moved).await;
        let through_target =
            RedisRecords::connect(&cluster.node_url(target), Persistence::NotRequired)
                .await
                .unwrap();
        for records in [&records, &through_target] {
            let begun = records.begin(&id(1), attempt(1, u64::MAX), Existing::Keep, None).await;
            for error in [records.find(&id(1)).await.unwrap_err(), begun.unwrap_err()] {
                assert!(error.to_string().contains("is moving the slot"), "{error}");
            }
        }
    }

    migration.finish().await;
    assert!(records.find(&id(1)).await.unwrap().is_some());
}
