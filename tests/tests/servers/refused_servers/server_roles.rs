//! Redis servers that are not independent primaries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redlock_core::ErrorKind;
use redlock_core::locks::Released;
use redlock_tests::{FakeServer, Fleet, HANG, Optional, RedisServer, Reply, eventually, needs};

use super::{check_reason, never_votes, no_lock, redlock};

async fn replica_of(primary: &RedisServer, read_only: &str) -> RedisServer {
    let replica = RedisServer::options()
        .config("replicaof", &format!("127.0.0.1 {}", primary.port()))
        .config("replica-read-only", read_only)
        .start()
        .await;
    eventually(HANG, "the replica to follow", async || {
        let info: String = redis::cmd("INFO")
            .arg("replication")
            .query_async(&mut replica.connection().await)
            .await
            .unwrap();
        info.contains("master_link_status:up")
    })
    .await;
    replica
}

#[tokio::test]
async fn a_replica_does_not_vote() {
    let primary = RedisServer::start().await;
    // A writable replica does not qualify either, because the next synchronization deletes its
    // writes.
    let (first, second) = tokio::join!(replica_of(&primary, "yes"), replica_of(&primary, "no"));
    let reason = "its role is slave, so connect to the primary that it copies";
    never_votes([first.url(), second.url()], reason).await;
    assert!(primary.keys().await.is_empty());
}

#[tokio::test]
async fn a_primary_that_becomes_a_replica_stops_voting() {
    let fleet = Fleet::start(3).await;
    let other = RedisServer::start().await;
    let redlock = redlock(&fleet.urls());
    redlock.lock("order").await.unwrap().release().await;
    for server in [&fleet[0], &fleet[1]] {
        let mut follow = redis::cmd("REPLICAOF");
        follow.arg("127.0.0.1").arg(other.port());
        follow.exec_async(&mut server.connection().await).await.unwrap();
    }
    // By a refused write, or by the role that they report after a reconnect.
    let reason = "connect to the primary that it copies";

    eventually(HANG, "both replicas to be found out", async || {
        let error = no_lock(&redlock).await;
        check_reason(&error.servers()[0], reason)
            .and_then(|()| check_reason(&error.servers()[1], reason))
    })
    .await;

    for server in [&fleet[0], &fleet[1]] {
        let mut lead = redis::cmd("REPLICAOF");
        lead.arg("NO").arg("ONE").exec_async(&mut server.connection().await).await.unwrap();
    }
    let guard =
        eventually(HANG, "the primaries to vote again", async || redlock.try_lock("order").await)
            .await;
    assert_eq!(guard.release().await, Released::Released);
}

#[tokio::test]
async fn a_server_in_cluster_mode_does_not_vote() {
    let cluster = RedisServer::options().config("cluster-enabled", "yes");
    let servers = Fleet::start_with(2, cluster).await;
    let urls = [0, 1].map(|i| servers[i].url());
    never_votes(urls, "it runs in cluster mode; use redis+cluster://127.0.0.1:").await;
}

#[tokio::test]
async fn a_valkey_server_in_cluster_mode_does_not_vote() {
    needs(Optional::Valkey);
    let cluster = RedisServer::options().binary("valkey-server").config("cluster-enabled", "yes");
    let servers = Fleet::start_with(2, cluster).await;
    let urls = [0, 1].map(|i| servers[i].url());
    never_votes(urls, "it runs in cluster mode; use redis+cluster://127.0.0.1:").await;
}

/// A server that reports that it is still loading its data, while `loads` is set. HELLO and INFO
/// are answered even then.
fn loading(server: &RedisServer, loads: &Arc<AtomicBool>) -> FakeServer {
    let loads = Arc::clone(loads);
    FakeServer::in_front_of(server, move |command| {
        let answered = ["HELLO", "AUTH", "INFO", "CLIENT", "COMMAND", "SELECT", "SCRIPT"];
        let refused = loads.load(Ordering::SeqCst) && !answered.contains(&&*command.name());
        refused.then(|| Reply::Error("LOADING Redis is loading the dataset in memory".into()))
    })
}

#[tokio::test]
async fn a_server_that_loads_its_data_does_not_vote() {
    let servers = Fleet::start(2).await;
    let loads = Arc::new(AtomicBool::new(true));
    let fakes = [0, 1].map(|i| loading(&servers[i], &loads));
    let urls = [fakes[0].url(), fakes[1].url()];
    let reason = "refused: it is still loading its data, wait until it has finished (LOADING Redis is loading";
    never_votes(urls.clone(), reason).await;

    let good = RedisServer::start().await;
    let redlock = redlock(&[&urls[0], &urls[1], &good.url()]);
    no_lock(&redlock).await;
    loads.store(false, Ordering::SeqCst);
    let guard = eventually(HANG, "the servers to vote", async || redlock.try_lock("order").await);
    assert_eq!(guard.await.release().await, Released::Released);

    // A replica loads its data again when it synchronizes.
    loads.store(true, Ordering::SeqCst);
    let error = no_lock(&redlock).await;
    check_reason(&error.servers()[0], "LOADING").unwrap();
    check_reason(&error.servers()[1], "LOADING").unwrap();
}

#[tokio::test]
async fn a_server_that_is_busy_with_a_script_is_not_reported_as_lacking_rights() {
    let servers = Fleet::start(2).await;
    let fakes = [0, 1].map(|i| {
        FakeServer::in_front_of(&servers[i], |command| {
            let busy = || Reply::Error("BUSY Redis is busy running a script.".into());
            command.name().starts_with("EVAL").then(busy)
        })
    });
    let reason = "refused: a script of another program blocks it, end that with SCRIPT KILL (BUSY";

    never_votes(fakes.each_ref().map(FakeServer::url), reason).await;
}

#[tokio::test]
async fn one_server_under_two_addresses_has_one_vote_in_the_plain_mode() {
    let duplicate = RedisServer::start().await;
    let other = RedisServer::start().await;
    let by_name = format!("redis://localhost:{}/", duplicate.port());
    let redlock = redlock(&[duplicate.url(), by_name, other.url()]);

    let refused = eventually(HANG, "the second address to be refused", async || {
        // The first address and the third server may or may not be a majority yet.
        let guard = redlock.lock("order").await.map_err(|error| error.to_string())?;
        let reports = redlock.inspect("order").await.map_err(|error| error.to_string())?.servers;
        guard.release().await;
        let duplicates = [&reports[0], &reports[1]];
        duplicates
            .iter()
            .find_map(|report| {
                check_reason(report, "it is the same server as")
                    .ok()
                    .map(|()| report.server.clone())
            })
            .ok_or_else(|| format!("{reports:?}"))
    })
    .await;
    assert!(refused.contains(&duplicate.port().to_string()), "{refused}");

    other.kill();
    let error = redlock.try_lock("order").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "one server gave two votes: {error}");
}

#[tokio::test]
async fn one_server_under_three_addresses_is_no_majority() {
    let server = RedisServer::options().unix_socket().start().await;
    let by_name = format!("redis://localhost:{}/", server.port());
    let redlock = redlock(&[server.url(), by_name, server.unix_url()]);

    let error = eventually(HANG, "two addresses to be refused", async || {
        let error = no_lock(&redlock).await;
        let same = |report: &&_| check_reason(report, "name independent servers").is_ok();
        let refused = error.servers().iter().filter(same).count();
        if refused == 2 { Ok(error) } else { Err(error.to_string()) }
    })
    .await;

    assert!(error.to_string().contains("it is the same server as"), "{error}");
    eventually(HANG, "the only vote to be taken back", async || server.keys().await.is_empty())
        .await;
}
