//! Servers that restart from snapshots of the time of a resharding.

use std::time::Duration;

use redlock_core::config::ConfigBuilder;
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, all_vote, eventually};
use tokio::time::timeout;

use super::{connected, finish_resharding};

/// Quarantines follow each other, so they are short. Each call that has to succeed is repeated.
const TTL: Duration = Duration::from_secs(1);

fn settings(urls: &[String], epoch: u32) -> ConfigBuilder {
    Config::servers(urls).key_prefix("").ttl(TTL).max_ttl(TTL).server_deadline(TTL / 4).epoch(epoch)
}

/// The first server becomes the other three, which write snapshots meanwhile. Returns a process
/// with both groups.
async fn resharding(fleet: &Fleet) -> Redlock {
    let urls = fleet.urls();
    connected(settings(&urls[..1], 0)).await.shutdown(HANG).await;
    let both = connected(settings(&urls[1..], 1).previous([[&urls[0]]])).await;
    all_vote(&both).await;
    for server in fleet.iter().skip(1) {
        server.run(&["SAVE"]).await;
    }
    both
}

fn next(fleet: &Fleet) -> Redlock {
    Redlock::new(settings(&fleet.urls()[1..], 1).build().unwrap())
}

/// The servers vote after a quarantine, unless another server shows that keys still move.
#[tokio::test]
async fn servers_that_restart_from_snapshots_of_a_finished_resharding_vote_again() {
    let votes_again = async |restarted: usize| {
        let fleet = Fleet::start(4).await;
        let both = resharding(&fleet).await;
        finish_resharding(&both).await;
        both.shutdown(HANG).await;
        fleet.kill(0);
        for server in 1..=restarted {
            fleet.restart(server).await;
        }
        all_vote(&next(&fleet)).await;
    };
    tokio::join!(votes_again(1), votes_again(3));
}

#[tokio::test]
async fn one_server_that_knows_of_an_unfinished_resharding_keeps_restarted_ones_closed() {
    let fleet = Fleet::start(4).await;

    resharding(&fleet).await.shutdown(HANG).await;
    fleet.kill(1);
    fleet.kill(2);
    let early = next(&fleet);
    eventually(HANG, "the refusal of the third server", async || {
        format!("{:?}", early.health().await).contains("RESHARDING")
    })
    .await;
    fleet.restart(1).await;
    fleet.restart(2).await;
    let lock = eventually(HANG, "a lock", async || early.try_lock("order").await);

    assert!(timeout(4 * TTL, lock).await.is_err(), "a process without `previous` has a lock");
    let urls = fleet.urls();
    all_vote(&connected(settings(&urls[1..], 1).previous([[&urls[0]]])).await).await;
}
