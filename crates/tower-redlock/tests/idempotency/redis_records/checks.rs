//! A store that has accepted its server reads the settings only once a second. What changes
//! meanwhile?

use std::time::Duration;

use axum::Router;
use redlock_tests::{HANG, Optional, Proxy, RedisServer, eventually, needs};
use tower_redlock::records::{Persistence, RecordStore, RedisRecords};

use super::{attempt, begin, id, key, layer, now, pay, skip};
use crate::Work;
use crate::policy::{Policy, WithPolicy};

const POLICIES: [Policy; 3] = [Policy::Refuse, Policy::RerunAtOnce, Policy::SafeToRepeat];

const SECOND: Duration = Duration::from_secs(1);

/// Returns a service that has just handled a new request, and the key of that request.
async fn accepted(url: &str, policy: Policy, work: &Work) -> (Router, String) {
    let records = RedisRecords::connect(url, Persistence::NotRequired).await.unwrap();
    let app = work.app(layer(&records).with_policy(policy));
    let key = fastrand::u64(..).to_string();
    assert_eq!(pay(&app, &key).await, (201, false));
    (app, key)
}

#[tokio::test]
async fn a_busy_store_runs_no_info_for_a_new_request_and_no_script_for_a_replay() {
    let server = RedisServer::start().await;
    let (app, _) = accepted(&server.url(), Policy::Refuse, &Work::ungated()).await;
    // Any request may be the one whose check is due.
    eventually(HANG, "a request with two scripts", async || {
        let key = fastrand::u64(..).to_string();
        server.run(&["CONFIG", "RESETSTAT"]).await;
        assert_eq!([pay(&app, &key).await, pay(&app, &key).await], [(201, false), (201, true)]);
        let calls = server.command_stats().await;
        let is_cheap = calls.get("evalsha") == Some(&2) && !calls.contains_key("info");
        if is_cheap { Ok(()) } else { Err(format!("{calls:?}")) }
    })
    .await;
}

/// No handler runs if the connection leads to a replica, or to a server that may evict records.
#[tokio::test]
async fn a_new_connection_is_checked_before_a_handler_runs() {
    let safe = RedisServer::start().await;
    let evicts = RedisServer::options().maxmemory(1 << 30, "allkeys-lru").start().await;
    let replica = RedisServer::options().config("replica-read-only", "no").start().await;

    safe.config_set("repl-diskless-sync-delay", "0").await;
    replica.follow(safe.port()).await;
    for (policy, next) in
        POLICIES.iter().flat_map(|policy| [(*policy, &evicts), (*policy, &replica)])
    {
        let address = Proxy::in_front_of(&safe).await;
        let work = Work::ungated();
        let records =
            RedisRecords::connect(&address.url(), Persistence::NotRequired).await.unwrap();
        let app = work.app(layer(&records).with_policy(policy));

        assert!(records.find(&id(1)).await.unwrap().is_none());

        // The lookup has started a count, which would reconnect. These calls end after it.
        for _ in 0..2 {
            records.unfinished(1).await.unwrap();
        }
        address.lead_new_connections_to(&[next]);
        address.cut().await;

        // The store sees the end of its connection while it is idle, so no call fails.
        eventually(HANG, "the end of the connection", async || address.connections() == 0).await;
        skip(SECOND / 10).await;

        assert_eq!(pay(&app, "new").await, (503, false), "{policy:?}");
        assert_eq!(work.times(), 0, "{policy:?}");
    }

    assert_eq!(evicts.keys().await, Vec::<String>::new());
}

/// A server that has become full or a read-only replica is noticed at once. A replica that accepts
/// writes takes up to a second.
#[tokio::test]
async fn a_later_setting_stops_new_requests_within_a_second_and_no_replay() {
    let (server, other) = tokio::join!(RedisServer::start(), RedisServer::start());
    let port = other.port().to_string();
    // The server then stays a replica with its own data.
    other.pause();
    let changes: [(&[&str], &[&str], Duration); 4] = [
        (&["REPLICAOF", "127.0.0.1", &port], &["REPLICAOF", "NO", "ONE"], Duration::ZERO),
        (
            &["CONFIG", "SET", "maxmemory", "1"],
            &["CONFIG", "SET", "maxmemory", "1gb"],
            Duration::ZERO,
        ),
        (
            &["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"],
            &["CONFIG", "SET", "maxmemory-policy", "noeviction"],
            SECOND,
        ),
        (&["REPLICAOF", "127.0.0.1", &port], &["REPLICAOF", "NO", "ONE"], SECOND),
    ];

    for (change, undo, within) in changes {
        // Only the check of the settings notices a replica that accepts writes.
        server.config_set("replica-read-only", if within.is_zero() { "yes" } else { "no" }).await;
        for policy in POLICIES {
            let work = Work::ungated();
            let (app, old) = accepted(&server.url(), policy, &work).await;
            server.run(change).await;
            skip(within).await;
            let new = format!("{old}-new");
            let answers = [pay(&app, &new).await, pay(&app, &old).await];

            assert_eq!(answers, [(503, false), (201, true)], "{change:?}, {policy:?}");

            server.run(undo).await;
            // The refused request has left no attempt behind.
            assert_eq!(pay(&app, &new).await, (201, false), "{change:?}");
            assert_eq!(work.times(), 2, "{change:?}");
        }
    }
}

#[tokio::test]
async fn a_read_only_replica_is_not_trusted_about_an_attempt_even_right_after_a_check() {
    let (server, other) = tokio::join!(RedisServer::start(), RedisServer::start());
    let records = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap();

    other.pause();
    begin(&records, 1, attempt(1, u64::MAX)).await;
    server.run(&["REPLICAOF", "127.0.0.1", &other.port().to_string()]).await;
    let error = records.find(&id(1)).await.unwrap_err().to_string();

    assert!(error.contains("is a replica"), "{error}");
}

#[tokio::test]
async fn a_permission_that_is_taken_away_stops_the_next_handler() {
    needs(Optional::Redis7); // Redis 6.2 lets no script check its permissions
    let server = RedisServer::start().await;
    let url = format!("redis://app:pw@127.0.0.1:{}", server.port());

    for policy in POLICIES {
        for command in ["-zrem", "-del", "-hgetall", "-hset", "-zadd"] {
            server.run(&["ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all"]).await;
            let work = Work::ungated();
            let (app, _) = accepted(&url, policy, &work).await;

            server.run(&["ACL", "SETUSER", "app", command]).await;
            let paid = pay(&app, "new").await;

            assert_eq!(paid, (503, false), "{command}, {policy:?}");
            assert_eq!(work.times(), 1, "{command}, {policy:?}");
        }
    }
}

#[tokio::test]
async fn the_lookup_before_the_lock_finds_what_the_script_finds() {
    let server = RedisServer::start().await;
    let records = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap();

    for (number, expires_at) in [(1, u64::MAX), (2, now()), (3, u64::MAX), (4, now())] {
        begin(&records, number, attempt(1, expires_at)).await;
    }
    for (number, field) in [(3, "version"), (4, "version"), (5, "other"), (6, "state")] {
        server.run(&["HSET", &key(number), field, "2"]).await;
    }
    let live = Some(true);
    let missing = Some(false);
    let unreadable = None;

    for (number, expected) in
        (0..).zip([missing, live, missing, unreadable, missing, missing, unreadable])
    {
        for found in [records.peek(&id(number)).await, records.find(&id(number)).await] {
            assert_eq!(found.ok().map(|entry| entry.is_some()), expected, "{number}");
        }
    }
}
