//! Servers that vote in general but refuse a certain command.

use redlock_core::ErrorKind;
use redlock_core::locks::Released;
use redlock_tests::{Command, FakeServer, Fleet, HANG, LONG_TTL, RedisServer, Reply, eventually};

use super::{check_reason, no_lock, redlock};

/// A server that is out of memory from the start. Redis 6.2 may have memory again after a client
/// that filled it disconnects.
async fn out_of_memory() -> RedisServer {
    RedisServer::options().maxmemory(1, "noeviction").start().await
}

#[tokio::test]
async fn a_server_out_of_memory_costs_one_vote() {
    let full = out_of_memory().await;
    let good = Fleet::start(2).await;
    let redlock = redlock(&[full.url(), good[0].url(), good[1].url()]);

    let guard = redlock.lock("order").await.unwrap();

    assert_eq!(good.total_keys().await, 2);
    assert_eq!(full.get("order").await, None);
    assert_eq!(guard.release().await, Released::Released);
    good.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_majority_out_of_memory_is_reported_as_unavailable() {
    let (first, second) = tokio::join!(out_of_memory(), out_of_memory());
    let good = Fleet::start(1).await;
    let error = no_lock(&redlock(&[first.url(), second.url(), good[0].url()])).await;
    for report in &error.servers()[..2] {
        check_reason(report, "OOM command not allowed when used memory > 'maxmemory'").unwrap();
    }
    good.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_plain_lock_can_be_extended_and_released_on_full_servers() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet.urls());

    let guard = redlock.lock("order").await.unwrap();
    eventually(HANG, "the third vote", async || fleet.total_keys().await == 3).await;
    for server in &fleet {
        server.config_set("maxmemory-policy", "noeviction").await;
        server.config_set("maxmemory", "1").await;
    }

    assert_eq!(redlock.try_lock("other").await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(guard.extend(2 * LONG_TTL).await.unwrap() > LONG_TTL * 3 / 2);
    assert_eq!(guard.release().await, Released::Released);
    fleet.eventually_empty(HANG).await;
}

/// A second attempt goes with the release of the first one, in a script.
fn sets_a_key(command: &Command) -> bool {
    command.name() == "SET" || command.name() == "EVAL" && command.args()[0].contains("'set'")
}

#[tokio::test]
async fn the_error_contains_the_message_of_the_server() {
    for refusal in [
        "MISCONF Redis is configured to save RDB snapshots, but it is unable to persist to disk",
        "NOREPLICAS Not enough good replicas to write",
        "BUSY Redis is busy running a script",
        "MASTERDOWN Link with MASTER is down",
        "ERR something that this library has never heard of",
    ] {
        let servers = Fleet::start(3).await;
        let refuses = |i: usize| {
            FakeServer::in_front_of(&servers[i], move |command| {
                sets_a_key(command).then(|| Reply::Error(refusal.into()))
            })
        };
        let first = refuses(0);
        let second = refuses(1);
        let redlock = redlock(&[first.url(), second.url(), servers[2].url()]);
        let error = no_lock(&redlock).await;
        check_reason(&error.servers()[0], refusal).unwrap();
        check_reason(&error.servers()[1], refusal).unwrap();
        servers.eventually_empty(HANG).await;
    }
}

#[tokio::test]
async fn forgotten_scripts_are_sent_again() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet.urls());

    let guard = redlock.lock("order").await.unwrap();
    eventually(HANG, "the third vote", async || fleet.total_keys().await == 3).await;
    for server in &fleet {
        server.flush_scripts().await;
    }
    assert!(guard.extend(2 * LONG_TTL).await.unwrap() > LONG_TTL * 3 / 2);

    for server in &fleet {
        server.flush_scripts().await;
    }
    assert!(redlock.inspect("order").await.unwrap().held);

    for server in &fleet {
        server.flush_scripts().await;
    }
    assert_eq!(guard.release().await, Released::Released);
    fleet.eventually_empty(HANG).await;
    assert!(fleet.commands().await["eval"] >= 3, "no script was sent in full");
}

async fn push_to_a_list(server: &RedisServer) {
    let mut push = redis::cmd("RPUSH");
    push.arg("order").arg("of-another-program");
    push.exec_async(&mut server.connection().await).await.unwrap();
}

#[tokio::test]
async fn a_key_of_another_program_on_one_server_costs_one_vote_and_is_kept() {
    let fleet = Fleet::start(3).await;
    push_to_a_list(&fleet[0]).await;
    let redlock = redlock(&fleet.urls());

    let guard = redlock.lock("order").await.unwrap();
    let inspection = eventually(HANG, "all three to answer", async || {
        let inspection = redlock.inspect("order").await.map_err(|error| error.to_string())?;
        check_reason(&inspection.servers[0], "WRONGTYPE").map(|()| inspection)
    })
    .await;

    assert!(inspection.held);
    assert_eq!(guard.release().await, Released::Released);
    eventually(HANG, "only the list to be left", async || {
        fleet.keys().await.values().map(Vec::len).eq([1, 0, 0])
    })
    .await;
}

/// The key is not deleted either.
#[tokio::test]
async fn a_key_of_another_program_on_all_servers_cannot_be_locked() {
    let fleet = Fleet::start(3).await;
    for server in &fleet {
        push_to_a_list(server).await;
    }
    let redlock = redlock(&fleet.urls());
    let expected = "another program keeps data under this key, set `key_prefix`";

    let locked = redlock.try_lock("order").await.map(drop);
    let inspected = redlock.inspect("order").await.map(drop);

    for error in [locked.unwrap_err(), inspected.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.is_occupied() && error.to_string().contains(expected), "{error}");
    }
    assert_eq!(fleet.total_keys().await, 3);
}

#[tokio::test]
async fn an_answer_that_violates_the_protocol_is_no_vote_and_closes_the_connection() {
    let servers = Fleet::start(3).await;
    let breaks = |i: usize| {
        FakeServer::in_front_of(&servers[i], |command| {
            sets_a_key(command).then(|| Reply::Raw(b"HTTP/1.1 200 OK\r\n\r\n".into()))
        })
    };
    let first = breaks(0);
    let second = breaks(1);
    let redlock = redlock(&[first.url(), second.url(), servers[2].url()]);

    let error = no_lock(&redlock).await;
    check_reason(&error.servers()[0], "failed: ").unwrap();
    check_reason(&error.servers()[1], "failed: ").unwrap();

    // The servers may have set the key before the error, so the release waits for a new connection.
    eventually(HANG, "new connections", async || {
        first.connections() >= 2 && second.connections() >= 2
    })
    .await;
    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    servers.eventually_empty(HANG).await;
}
