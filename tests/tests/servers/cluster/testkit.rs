//! The faults of the test kit have the effects on which the other tests rely.

use std::time::Duration;

use redlock_tests::{HANG, Optional, RedisCluster, eventually, needs};

const KEY: &str = "{app}:key";

async fn value(cluster: &RedisCluster, node: usize) -> Option<String> {
    eventually(HANG, "the node to serve the key", async || {
        cluster[node].try_run(&format!("GET {KEY}")).await
    })
    .await
}

#[tokio::test]
async fn a_key_survives_a_failover_and_a_migration_with_tls_but_no_restart() {
    needs(Optional::Redis7);
    let options = RedisCluster::options().replicas(1).tls().user("app", "secret", "~* +@all");
    let cluster = options.start().await;
    let first = cluster.owner(KEY).await;
    cluster[first].run(&["SET", KEY, "1"]).await;
    let replica = cluster.replica_of(first).await;

    cluster.fail_over(replica).await;
    cluster.settle().await;
    assert_eq!(cluster.owner(KEY).await, replica);

    let target = (first + 1) % 3;
    cluster.migrate(KEY, target).await;
    assert_eq!(cluster.owner(KEY).await, target);
    assert_eq!(value(&cluster, target).await.as_deref(), Some("1"));

    cluster.restart(target).await;
    assert_eq!(value(&cluster, target).await, None);
}

#[tokio::test]
async fn a_takeover_during_a_partition_gives_a_slot_two_owners() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::options().replicas(1).relays().password("secret").start().await;
    let first = cluster.owner(KEY).await;
    let replica = cluster.replica_of(first).await;

    cluster.partition(&[first]);
    cluster[first].run(&["SET", KEY, "1"]).await;
    cluster.take_over(replica).await;
    assert_eq!(value(&cluster, replica).await, None);
    assert_eq!(value(&cluster, first).await.as_deref(), Some("1"));

    cluster.heal();
    cluster.settle().await;
    assert_eq!(cluster.replica_of(replica).await, first);
}

#[tokio::test]
async fn a_cluster_has_not_settled_while_a_running_node_has_the_flag_fail() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let has_flag = async || {
        let nodes: String = cluster[0].try_run("CLUSTER NODES").await.unwrap();
        nodes.contains("master,fail ")
    };

    cluster.kill(2);
    cluster.set_node_timeout(Duration::from_secs(3)).await;
    eventually(HANG, "the flag", &has_flag).await;
    cluster.restart(2).await;
    cluster.settle().await;

    assert!(!has_flag().await);
}
