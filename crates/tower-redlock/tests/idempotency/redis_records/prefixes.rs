//! The key prefix of the records, and moves of the locks.

use axum::Router;
use redlock_core::{Config, Redlock};
use redlock_tests::{
    Log, Optional, RedisCluster, RedisServer, guarded_config, needs, own_process, provision,
};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{Persistence, RecordStore, RedisRecords};
use tracing::Level;

use super::{attempt, begin, id, now, pay, records};
use crate::Work;

fn service(prefix: &str, records: RedisRecords) -> Router {
    let redlock = Redlock::new(Config::memory().key_prefix(prefix).build().unwrap());
    Work::ungated().app(IdempotencyLayer::new(redlock, records).shared_between_callers())
}

#[tokio::test]
async fn records_have_the_key_prefix_of_the_locks_unless_the_store_has_its_own() {
    let server = RedisServer::start().await;
    let of_bank = records(&server).await;
    assert_eq!(pay(&service("bank:", of_bank.clone()), "order-1").await, (201, false));
    assert_eq!(pay(&service("shop:", records(&server).await), "order-1").await, (201, false));
    assert_eq!(pay(&service("", records(&server).await), "order-1").await, (201, false));
    assert_eq!(pay(&service("bank:", records(&server).await), "order-1").await, (201, true));
    let kept = records(&server).await.key_prefix("bank:");
    assert_eq!(pay(&service("{bank}:", kept), "order-1").await, (201, true));

    // A clone that the application has kept follows the layer.
    begin(&of_bank, 1, attempt(now(), now() + 600)).await;
    assert_eq!(records(&server).await.key_prefix("bank:").unfinished(9).await.unwrap().len(), 1);
    assert_eq!(records(&server).await.unfinished(9).await.unwrap().len(), 0);
}

#[tokio::test]
async fn a_store_that_may_share_its_records_with_another_service_logs_one_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let server = RedisServer::start().await;
    let warnings =
        || ["has no key prefix", "different key prefixes"].map(|text| log.lines(text).len());
    let chosen = records(&server).await.key_prefix("");
    for prefix in ["shop:", "bank:"] {
        pay(&service(prefix, chosen.clone()), "k").await;
        pay(&service("", records(&server).await), "k").await;
    }
    assert_eq!(warnings(), [0, 0]);

    // No layer reaches a store inside a wrapper that does not forward the prefix.
    let wrapped = records(&server).await;
    for _ in 0..2 {
        wrapped.find(&id(1)).await.unwrap();
    }
    assert_eq!(warnings(), [1, 0]);

    let shared = records(&server).await;
    let _services = ["shop:", "shop:", "bank:"].map(|prefix| service(prefix, shared.clone()));
    assert_eq!(warnings(), [1, 1]);
}

#[tokio::test]
async fn records_that_a_move_of_the_locks_to_or_from_a_cluster_leaves_behind_are_logged() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let server = RedisServer::start().await;

    for (before, after) in [("", "{locks}:"), ("{locks}:", ""), ("app:", "{app}:")] {
        server.run(&["FLUSHALL"]).await;
        let advice = format!("`RedisRecords::key_prefix({before:?})`");
        assert_eq!(pay(&service(before, records(&server).await), "k").await, (201, false));
        let kept = service(after, records(&server).await.key_prefix(before));
        assert_eq!(pay(&kept, "k").await, (201, true));
        pay(&service(after, records(&server).await.key_prefix(after)), "k").await;
        assert_eq!(log.lines(&advice).len(), 0, "{}", log.text());

        let moved = service(after, records(&server).await);
        for key in ["a", "b"] {
            assert_eq!(pay(&moved, key).await, (201, false));
        }
        assert_eq!(log.lines(&advice).len(), 1, "{}", log.text());
    }
}

/// The procedure of `docs/operate/records-in-redis.md#when-the-locks-move`.
#[tokio::test]
async fn records_with_their_own_url_and_prefix_stay_when_the_locks_move() {
    needs(Optional::Redis7);
    let (server, cluster) =
        tokio::join!(RedisServer::start(), RedisCluster::options().shards(1).replicas(0).start());
    let locks = async |url: &str, prefix: &str| {
        let redlock = Redlock::new(guarded_config([url]).key_prefix(prefix).build().unwrap());
        provision(&redlock).await;
        redlock
    };
    let url = server.url();
    let in_cluster = cluster.url();
    let database = format!("{url}5");

    for ((old_url, old_prefix), (new_url, new_prefix)) in [
        ((&url, "a:"), (&url, "b:")),
        ((&url, "c:"), (&database, "c:")),
        ((&url, "d:"), (&in_cluster, "{d}:")),
        ((&in_cluster, "{locks}:"), (&url, "")),
    ] {
        let work = Work::ungated();
        let old = locks(old_url, old_prefix).await;
        let records = RedisRecords::from_redlock(&old, Persistence::NotRequired).await.unwrap();
        let before = work.app(IdempotencyLayer::new(old, records).shared_between_callers());
        assert_eq!(pay(&before, "k").await, (201, false));

        let new = locks(new_url, new_prefix).await;
        let pinned = RedisRecords::connect(old_url, Persistence::NotRequired)
            .await
            .unwrap()
            .key_prefix(old_prefix);
        let after = work.app(IdempotencyLayer::new(new.clone(), pinned).shared_between_callers());
        assert_eq!(pay(&after, "k").await, (201, true), "{new_url}");
        assert_eq!(work.times(), 1, "{new_url}");

        // The prefix alone is enough only on the same server and database.
        let following = RedisRecords::from_redlock(&new, Persistence::NotRequired)
            .await
            .unwrap()
            .key_prefix(old_prefix);
        let after = work.app(IdempotencyLayer::new(new, following).shared_between_callers());
        assert_eq!(pay(&after, "k").await, (201, old_url == new_url), "{new_url}");
    }
}
