//! Quarantines that could begin earlier, or that follow no loss of data.

use redlock_core::Redlock;
use redlock_tests::{Fleet, LONG_TTL, Log, Optional, RedisServer, eventually, needs, own_process};
use tracing::Level;

use super::{SHORT, facts, provisioned, quarantined};

async fn incarnation(server: &RedisServer) -> Option<String> {
    let id: Option<String> = server.try_run("HGET {redlock}:node id").await.unwrap();
    id.filter(|id| !id.is_empty())
}

/// The server is flushed while no lock is requested. Its quarantine begins within a tenth of
/// `max_ttl`, or within a second.
#[tokio::test]
async fn an_idle_process_begins_and_ends_the_quarantine_after_a_loss_that_closes_no_connection() {
    let survives = async |loss: &[&str]| {
        let fleet = Fleet::start(1).await;
        let _idle = provisioned(&fleet, SHORT).await;
        let before = incarnation(&fleet[0]).await;
        fleet[0].run(loss).await;
        // This deadline is the claim: the outage lasts about one quarantine.
        eventually(4 * SHORT, "the server to vote again", async || {
            incarnation(&fleet[0]).await.is_some_and(|now| Some(now) != before)
        })
        .await;
    };
    tokio::join!(
        survives(&["FLUSHALL"]),
        survives(&["FLUSHDB"]),
        survives(&["SWAPDB", "0", "1"]),
        survives(&["DEL", "{redlock}:fence"]),
        survives(&["DEL", "{redlock}:node"]),
    );
}

/// Attaches a replica, as `redis-cli --rdb` does.
async fn back_up(server: &RedisServer) {
    RedisServer::start().await.follow(server.port()).await;
}

async fn in_use() -> (Fleet, Redlock) {
    let options = RedisServer::options().config("repl-diskless-sync-delay", "0");
    let fleet = Fleet::start_with(1, options).await;
    let redlock = provisioned(&fleet, LONG_TTL).await;
    (fleet, redlock)
}

/// A backup after `CONFIG RESETSTAT` costs a quarantine. `redlock doctor` warns of that in advance.
#[tokio::test]
async fn a_reset_of_the_statistics_is_named_before_a_backup_and_as_the_reason_of_its_quarantine() {
    own_process!();
    needs(Optional::Redis7); // Redis 6.2 names no subcommands
    let log = Log::listen(Level::INFO);
    let (fleet, redlock) = in_use().await;
    assert!(!facts(&redlock).await.contains_key("backups"));
    fleet[0].config_resetstat().await;
    assert!(facts(&redlock).await["backups"].contains("CONFIG RESETSTAT"));

    back_up(&fleet[0]).await;
    quarantined(&redlock).await;
    let event = log.lines("server is in quarantine").pop().unwrap();
    assert!(event.contains("CONFIG RESETSTAT") && !event.contains("deleted"), "{event}");
    assert!(facts(&redlock).await["quarantine"].contains("CONFIG RESETSTAT"));
}

#[tokio::test]
async fn a_backup_costs_nothing_after_a_primary_was_told_to_be_one() {
    let (fleet, _service) = in_use().await;
    let before = incarnation(&fleet[0]).await;
    fleet[0].run(&["REPLICAOF", "NO", "ONE"]).await;
    redlock_tests::all_vote(&super::redlock(&fleet, LONG_TTL)).await;
    back_up(&fleet[0]).await;
    redlock_tests::all_vote(&super::redlock(&fleet, LONG_TTL)).await;

    assert_eq!(incarnation(&fleet[0]).await, before);
}
