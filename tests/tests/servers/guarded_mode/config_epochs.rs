//! The owner of the slot in a cluster gets a larger config epoch when it imports another slot, and
//! loses nothing.

use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, LONG_TTL, Optional, RedisCluster, eventually, needs, provision};
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;

use super::SERVER_DEADLINE;

const PREFIX: &str = "{app}:";

fn config(cluster: &RedisCluster) -> Config {
    let config = Config::servers([cluster.url()]).key_prefix(PREFIX);
    config.ttl(LONG_TTL).max_ttl(2 * LONG_TTL).server_deadline(SERVER_DEADLINE).build().unwrap()
}

async fn field_of_record(cluster: &RedisCluster, owner: usize, field: &str) -> String {
    cluster[owner].try_run(&format!("HGET {PREFIX}{{redlock}}:node {field}")).await.unwrap()
}

/// Raises the config epoch of the owner, and waits until a process has begun the quarantine for it.
async fn raise_epoch(cluster: &RedisCluster, owner: usize) {
    let epoch = eventually(HANG, "a larger config epoch", async || {
        // Only a node that does not have the largest epoch takes a new one.
        cluster[(owner + 1) % 3].run(&["CLUSTER", "BUMPEPOCH"]).await;
        cluster.settle().await;
        let reply: String = cluster[owner].try_run("CLUSTER BUMPEPOCH").await.unwrap();
        reply.strip_prefix("BUMPED ").map(str::to_owned)
    })
    .await;
    cluster.settle().await;
    eventually(HANG, "the quarantine", async || {
        field_of_record(cluster, owner, "failover").await == epoch
    })
    .await;
}

/// Other slots move to the owner, one after the other. New locks wait for a quarantine, and renewed
/// locks keep working.
#[tokio::test]
async fn a_holder_renews_its_lock_although_each_renewal_follows_a_new_config_epoch() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let owner = cluster.owner(PREFIX).await;
    let holder = Redlock::new(config(&cluster));
    provision(&holder).await;

    let guard = holder.lock("order").wait(HANG).await.unwrap();
    eventually(HANG, "an extension at the start of a quarantine", async || {
        raise_epoch(&cluster, owner).await;
        guard.extend(LONG_TTL).await
    })
    .await;

    assert!(Redlock::new(config(&cluster)).try_lock("free").await.unwrap_err().is_unavailable());
}

#[tokio::test]
async fn a_process_that_continues_with_an_old_config_epoch_begins_no_quarantine() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let owner = cluster.owner(PREFIX).await;
    let healthy = Redlock::new(config(&cluster));
    provision(&healthy).await;
    // Its connection stands still while no thread drives its runtime.
    let config = config(&cluster);
    let (runtime, suspended) = spawn_blocking(|| {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let suspended = runtime.block_on(async {
            let redlock = Redlock::new(config);
            redlock.lock("before").wait(HANG).await.unwrap().release().await;
            redlock
        });
        (runtime, suspended)
    })
    .await
    .unwrap();
    raise_epoch(&cluster, owner).await;
    let quarantine = field_of_record(&cluster, owner, "number").await;
    // A longer lifetime is announced by a call of the script, which has the epoch of the
    // connection.
    let attempt = move || {
        runtime.block_on(async move { suspended.try_lock("after").ttl(2 * LONG_TTL).await.is_ok() })
    };

    assert!(!spawn_blocking(attempt).await.unwrap());
    assert_eq!(field_of_record(&cluster, owner, "number").await, quarantine);
}
