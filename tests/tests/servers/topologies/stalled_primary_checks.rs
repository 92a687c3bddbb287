//! Sentinels and cluster nodes that stall, and accept no new connection afterwards.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_core::config::Server;
use redlock_tests::{
    FakeServer, HANG, Optional, Proxy, RedisCluster, Sentinels, all_answer, eventually, needs,
    plain_config,
};

/// Longer than a connection is used without a confirmation of its primary.
const UNCONFIRMED: Duration = Duration::from_secs(4);

fn redlock(server: impl Into<Server>) -> Redlock {
    Redlock::new(plain_config([server]).build().unwrap())
}

/// Fails unless the primary keeps being confirmed.
async fn keeps_answering(redlock: &Redlock) -> Result<(), String> {
    let began = Instant::now();
    while began.elapsed() < UNCONFIRMED {
        // Each lock has a new key, because a lock that fails may leave its key behind.
        let key = format!("order:{}", fastrand::u64(..));
        redlock.try_lock(key).await.map_err(|error| error.to_string())?.release().await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// A process that is itself stopped for three seconds leaves its primary, and then needs new
/// connections. So on a very busy machine the scenario starts again.
#[tokio::test]
async fn sentinels_confirm_the_primary_again_after_each_has_missed_a_deadline() {
    let sentinels = Sentinels::start().await;
    let full = FakeServer::closing();
    eventually(HANG, "locks after the stalls", async || {
        let proxies = join_all(sentinels.ports().map(Proxy::start)).await;
        let urls = proxies.iter().map(|proxy| Sentinels::url_of(proxy.port()));
        let redlock = redlock(Server::sentinel("mymaster", urls));
        all_answer(&redlock).await;
        keeps_answering(&redlock).await?;
        for proxy in &proxies {
            proxy.lead_new_connections_to_ports(&[full.port()]);
            let before = proxy.accepted();
            proxy.hold_open_connections();
            eventually(HANG, "an attempt to connect", async || proxy.accepted() > before).await;
            proxy.release();
        }
        keeps_answering(&redlock).await
    })
    .await;
}

/// A `maxclients` of 1 stands for another client that takes each slot as soon as it is free.
#[tokio::test]
async fn a_cluster_confirms_the_owner_again_after_a_stall_of_its_other_primaries_at_maxclients() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let owner = cluster.owner("{locks}:").await;
    let others = [&cluster[(owner + 1) % 3], &cluster[(owner + 2) % 3]];
    let redlock = redlock(cluster.url());
    eventually(HANG, "locks before the stall", async || keeps_answering(&redlock).await).await;

    for node in others {
        node.config_set("maxclients", "1").await;
        node.pause();
    }
    eventually(HANG, "the locks to stop", async || keeps_answering(&redlock).await.is_err()).await;
    for node in others {
        node.resume();
    }
    eventually(HANG, "locks after the stall", async || keeps_answering(&redlock).await).await;
}
