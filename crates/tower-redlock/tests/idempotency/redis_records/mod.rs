//! `RedisRecords` on real servers. `stores` and `interruptions::crashes` run the suite of all stores
//! on it.

mod checks;
mod clusters;
mod persistence;
mod prefixes;
mod reads;
mod released;
mod replacement;
mod stalled_handshakes;
mod urls;
mod vendors;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::routing::post;
use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use bb8_redis::redis::cmd;
use http::{HeaderMap, HeaderValue, StatusCode};
use redlock_core::config::{CheckPolicy, Safety, ServerCheck};
use redlock_core::{FencingToken, Redlock};
use redlock_tests::{
    Fleet, HANG, LONG_TTL, Log, Monitor, Optional, Proxy, RedisServer, crowd_out_locks, eventually,
    guarded_config, needs, own_process,
};
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer};
use tower_redlock::records::{
    Attempt, Entry, Existing, Fingerprint, Persistence, Record, RecordId, RecordStore,
    RedisRecords, WriteResult,
};
use tracing::Level;

use crate::policy::{Policy, WithPolicy};
use crate::stores::check_store;
use crate::{Work, is_replayed, keyed, send};

const FINGERPRINT: [u8; 32] = [0xf1; 32];

fn pool(url: &str) -> Pool<RedisConnectionManager> {
    Pool::builder().max_size(1).build_unchecked(RedisConnectionManager::new(url).unwrap())
}

async fn records(server: &RedisServer) -> RedisRecords {
    RedisRecords::new(pool(&server.url()), Persistence::NotRequired).await.unwrap()
}

fn layer(records: &RedisRecords) -> IdempotencyLayer {
    IdempotencyLayer::new(Redlock::in_memory(), records.clone()).shared_between_callers()
}

fn id(number: u64) -> RecordId {
    format!("{number:064x}").parse().unwrap()
}

fn key(number: u64) -> String {
    format!("{{redlock}}:records:{}", id(number))
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

fn attempt(started_at: u64, expires_at: u64) -> Attempt {
    Attempt::new(Fingerprint::from_bytes(FINGERPRINT), started_at, expires_at)
}

async fn begin(records: &RedisRecords, number: u64, attempt: Attempt) {
    let begun = records.begin(&id(number), attempt, Existing::Keep, None).await;
    assert_eq!(begun.unwrap(), WriteResult::Stored);
}

/// The error for a request that has no record.
async fn refusal(records: &RedisRecords) -> String {
    records.find(&id(0)).await.unwrap_err().to_string()
}

/// Sends a request, and returns its status and whether it was replayed.
async fn pay(app: &Router, key: &str) -> (u16, bool) {
    let response = send(app, keyed(key), "").await;
    (response.status().as_u16(), is_replayed(&response))
}

/// Sends a request, and returns when its handler is waiting at the gate.
async fn start(work: &Work, app: &Router, key: &'static str) -> tokio::task::JoinHandle<bool> {
    let app = app.clone();
    let is_stored =
        async move { send(&app, keyed(key), "").await.headers().contains_key(EXPIRES_IN) };
    let running = tokio::spawn(is_stored);
    work.gate.entered().await;
    running
}

async fn key_count(server: &RedisServer) -> usize {
    server.try_run("DBSIZE").await.unwrap()
}

async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

async fn skip_a_minute() {
    skip(Duration::from_secs(61)).await;
}

#[tokio::test]
async fn redis_records_are_not_replaced_with_an_older_token() {
    let server = RedisServer::start().await;
    check_store(&records(&server).await, id(1), id(2)).await;
    // Another prefix has other records.
    let resp3 = RedisRecords::connect(
        &format!("{}?protocol=resp3", server.url()),
        Persistence::NotRequired,
    )
    .await
    .unwrap();
    check_store(&resp3.key_prefix("app:"), id(1), id(2)).await;
}

#[tokio::test]
async fn tokens_that_lua_can_not_tell_apart_as_numbers_are_compared_exactly() {
    let server = RedisServer::start().await;
    let records = records(&server).await;

    let forever = attempt(1, u64::MAX);
    for (token, result) in [
        (9, WriteResult::Stored),
        (10, WriteResult::Stored),
        (9, WriteResult::Superseded),
        (u64::MAX, WriteResult::Stored),
        (u64::MAX - 1, WriteResult::Superseded),
    ] {
        let token = Some(FencingToken::new(token));
        assert_eq!(records.begin(&id(1), forever, Existing::Replace, token).await.unwrap(), result);
    }

    assert_eq!(records.delete_expired().await.unwrap(), 0);
    assert_eq!(records.unfinished(usize::MAX).await.unwrap(), [(id(1), forever)]);
}

/// Users have stored this data. Never change it; add a version instead.
#[tokio::test]
async fn format_1_is_read_and_written_byte_by_byte() {
    let hash = |fields: [(&str, &[u8]); 7]| -> BTreeMap<String, Vec<u8>> {
        let common: [(&str, &[u8]); 3] =
            [("version", b"1"), ("expires_at", b"9999999999"), ("fingerprint", &[0xf1; 32])];
        fields.iter().chain(&common).map(|&(name, value)| (name.into(), value.into())).collect()
    };
    let stored = [
        hash([
            ("state", b"attempt"),
            ("token", b"0"),
            ("started_at", b"1700000000"),
            ("status", b""),
            ("headers", b""),
            ("trailers", b""),
            ("body", b""),
        ]),
        hash([
            ("state", b"response"),
            ("token", b"18446744073709551615"),
            ("started_at", b""),
            ("status", b"201"),
            ("headers", b"x: \xff: \t\r\nx: \r\n"),
            ("trailers", b"grpc-status: 0\r\n"),
            ("body", b"\x00\xff\r\n\x00"),
        ]),
        hash([
            ("state", b"no-body"),
            ("token", b"7"),
            ("started_at", b""),
            ("status", b"500"),
            ("headers", b""),
            ("trailers", b""),
            ("body", b""),
        ]),
    ];
    let server = RedisServer::start().await;
    let mut redis = server.connection().await;
    let ids = ["a", "b", "c"].map(|digit| digit.repeat(64));

    for (id, fields) in ids.iter().zip(&stored) {
        let key = format!("{{redlock}}:records:{id}");
        cmd("HSET").arg(key).arg(fields).exec_async(&mut redis).await.unwrap();
        server.run(&["ZADD", "{redlock}:records:expiry", "9999999999", id]).await;
    }
    server.run(&["ZADD", "{redlock}:records:unfinished", "1700000000", &ids[0]]).await;

    let old = records(&server).await;
    let new = records(&server).await.key_prefix("app:");
    let [a, b, c] = ids.each_ref().map(|id| id.parse::<RecordId>().unwrap());
    let begun = attempt(1_700_000_000, 9_999_999_999);
    assert_eq!(old.unfinished(9).await.unwrap(), [(a, begun)]);

    let Some(Entry::Finished(whole)) = old.find(&b).await.unwrap() else { panic!() };
    assert_eq!(whole.status, StatusCode::CREATED);
    assert_eq!(whole.expires_at, 9_999_999_999);
    assert_eq!(whole.body.as_deref(), Some(&b"\x00\xff\r\n\x00"[..]));
    let values: Vec<_> = whole.headers.get_all("x").iter().map(HeaderValue::as_bytes).collect();
    assert_eq!(values, [&b"\xff: \t"[..], b""]);
    assert_eq!(whole.trailers["grpc-status"], "0");

    let Some(Entry::Finished(bodiless)) = old.find(&c).await.unwrap() else { panic!() };
    assert_eq!(bodiless.status, 500);
    assert_eq!(bodiless.body, None);

    for id in [a, b] {
        new.begin(&id, begun, Existing::Keep, None).await.unwrap();
    }
    new.save(&b, whole, Some(FencingToken::new(u64::MAX))).await.unwrap();
    new.save(&c, bodiless, Some(FencingToken::new(7))).await.unwrap();
    for (id, fields) in ids.iter().zip(stored) {
        let written = server.try_run(&format!("HGETALL app:{{redlock}}:records:{id}")).await;
        assert_eq!(Some(fields), written.ok());
    }

    for index in ["expiry", "unfinished"] {
        let read = async |prefix| -> Vec<String> {
            let range = format!("ZRANGE {prefix}{{redlock}}:records:{index} 0 -1 WITHSCORES");
            server.try_run(&range).await.unwrap()
        };
        assert_eq!(read("app:").await, read("").await);
    }

    let keyspace: String = server.try_run("INFO keyspace").await.unwrap();
    assert!(keyspace.contains("keys=10,expires=0"), "{keyspace}");
}

#[tokio::test]
async fn an_entry_that_can_not_be_read_is_an_error_and_is_not_replaced() {
    let server = RedisServer::start().await;
    let records = records(&server).await;
    for (number, field, value, error) in [
        (1, "version", "2", "has format version 2"),
        (2, "state", "other", "the field `state`"),
        (3, "state", "response", "the field `status`"),
    ] {
        begin(&records, number, attempt(1, u64::MAX)).await;
        server.run(&["HSET", &key(number), field, value]).await;
        let found = records.find(&id(number)).await.unwrap_err().to_string();
        assert!(found.contains(error), "{found}");

        let begun = records.begin(&id(number), attempt(1, u64::MAX), Existing::Replace, None).await;
        let aborted = records.abort(&id(number), None).await;
        assert_eq!([begun.unwrap(), aborted.unwrap()], [WriteResult::Superseded; 2]);
    }
}

#[tokio::test]
async fn a_large_binary_response_is_written_in_one_round_trip_and_read_in_one() {
    let fleet = Fleet::start(1).await;
    let pool = pool(&fleet[0].url());
    // The store works while the application holds all connections of the pool.
    let _taken = pool.get_owned().await.unwrap();
    let records = RedisRecords::new(pool, Persistence::NotRequired).await.unwrap();
    let body: Vec<u8> = (0..=255).cycle().take(1 << 20).collect();
    let fingerprint = Fingerprint::from_bytes(FINGERPRINT);
    let headers = HeaderMap::new();
    let record = Record::new(fingerprint, StatusCode::OK, headers, Some(body.into()), u64::MAX);
    let one_command = BTreeMap::from([("evalsha".to_owned(), 1)]);
    fleet.reset_stats().await;

    // On a slow machine, the monitor may also see the periodic replacement of the connection.
    eventually(HANG, "a write with one command", async || {
        fleet[0].delete(&key(1)).await;
        begin(&records, 1, attempt(1, u64::MAX)).await;
        let monitor = Monitor::start(&fleet).await;
        records.save(&id(1), record.clone(), None).await.unwrap();
        monitor.commands(&fleet).await == one_command
    })
    .await;
    eventually(HANG, "a read with one command", async || {
        let monitor = Monitor::start(&fleet).await;
        let Some(Entry::Finished(found)) = records.find(&id(1)).await.unwrap() else { panic!() };
        assert!(found.body == record.body);
        monitor.commands(&fleet).await == one_command
    })
    .await;
    // The monitor leaves these out.
    let commands = fleet[0].command_stats().await;

    assert!(!commands.contains_key("ping") && !commands.contains_key("select"), "{commands:?}");
}

#[tokio::test]
async fn a_response_that_is_longer_than_any_reply_to_a_lock_is_read() {
    let server = RedisServer::start().await;
    let records = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap();
    let fingerprint = Fingerprint::from_bytes(FINGERPRINT);
    let body = Some(vec![7; 17 << 20].into());
    let record = Record::new(fingerprint, StatusCode::OK, HeaderMap::new(), body, u64::MAX);

    records.save(&id(1), record.clone(), None).await.unwrap();
    let Some(Entry::Finished(found)) = records.find(&id(1)).await.unwrap() else { panic!() };

    assert!(found.body == record.body);
}

#[tokio::test]
async fn expired_entries_are_deleted_once_a_minute_and_live_ones_stay() {
    let server = RedisServer::start().await;
    let records = records(&server).await;

    // More than one page of each kind. The expired ones are the oldest, and must not hide the
    // others.
    for number in 0..600 {
        let expires_at = if number < 300 { 2 } else { now() + 3600 };
        begin(&records, number, attempt(number, expires_at)).await;
    }
    let listed = records.unfinished(280).await.unwrap().into_iter().map(|(id, _)| id);

    assert!(listed.eq((300..580).map(id)));
    // An index that is wrong deletes no live entry.
    server.run(&["ZADD", "{redlock}:records:expiry", "2", &id(599).to_string()]).await;

    let audited = records.clone().key_prefix("audit:").keep_expired();
    begin(&audited, 0, attempt(1, 2)).await;
    for _ in 0..2 {
        assert_eq!(key_count(&server).await, 602 + 3);
        skip_a_minute().await;
        assert!(audited.find(&id(0)).await.unwrap().is_none());
        assert!(records.find(&id(0)).await.unwrap().is_none());
    }

    eventually(HANG, "the cleanup", async || key_count(&server).await == 302 + 3).await;
    for index in ["expiry", "unfinished"] {
        let ids = server.try_run::<usize>(&format!("ZCARD {{redlock}}:records:{index}")).await;
        assert_eq!(ids.unwrap(), 300);
    }
    assert_eq!(audited.delete_expired().await.unwrap(), 1);
    assert_eq!(key_count(&server).await, 302);
}

#[tokio::test]
async fn an_instance_whose_clock_is_ahead_of_the_server_deletes_no_entry() {
    let server = RedisServer::options().own_clock().start().await;
    let records = records(&server).await;

    begin(&records, 1, attempt(1, now())).await;
    server.set_clock(-3_600_000);
    assert_eq!(records.delete_expired().await.unwrap(), 0);

    server.set_clock(3_600_000);
    begin(&records, 2, attempt(1, now() + 1800)).await;
    assert_eq!(records.delete_expired().await.unwrap(), 1);
}

#[tokio::test]
async fn records_stay_while_volatile_lru_evicts_a_cache() {
    let server = RedisServer::options().maxmemory(4 << 20, "volatile-lru").start().await;
    let work = Work::ungated();
    let app = work.app(layer(&records(&server).await));
    let cached = "x".repeat(50_000);

    for replayed in [false, true] {
        for number in 0..100 {
            assert_eq!(pay(&app, &number.to_string()).await, (201, replayed));
            server.set_foreign(&format!("{replayed}{number}"), &cached, LONG_TTL).await;
        }
    }

    let stats: String = server.try_run("INFO stats").await.unwrap();
    assert!(!stats.contains("evicted_keys:0"), "{stats}");
    assert_eq!(work.times(), 100);
}

#[tokio::test]
async fn a_cache_that_is_always_full_keeps_the_locks_and_the_records_of_requests() {
    let server = RedisServer::options().maxmemory(4 << 20, "volatile-ttl").start().await;
    let config = || {
        redlock_core::Config::servers([server.url()])
            .key_prefix("")
            .server_deadline(Duration::from_secs(4))
    };
    let processes = [(); 2].map(|()| Redlock::new(config().build().unwrap()));
    redlock_tests::provision(&processes[0]).await;
    redlock_tests::keep_copies([&server], &processes[0]).await;
    redlock_tests::all_vote(&processes[1]).await;
    let work = Work::default();
    let [one, other] = processes;
    let one = work.app(IdempotencyLayer::new(one, records(&server).await).shared_between_callers());
    let other =
        work.app(IdempotencyLayer::new(other, records(&server).await).shared_between_callers());
    let running = start(&work, &one, "running").await;
    let cached = "x".repeat(10_000);
    let cache = async || {
        server.set_foreign(&format!("cache:{}", fastrand::u64(..)), &cached, LONG_TTL).await
    };

    crowd_out_locks(&server).await;
    assert_eq!(pay(&other, "running").await, (423, false));

    work.gate.open();
    assert!(running.await.unwrap());

    for number in 0..20 {
        for (app, replayed) in [(&one, false), (&other, true)] {
            cache().await;
            assert_eq!(pay(app, &number.to_string()).await, (201, replayed));
        }
    }

    assert_eq!(work.times(), 21);
}

#[tokio::test]
async fn a_full_cache_of_few_large_values_refuses_no_request() {
    let server = RedisServer::options().maxmemory(8 << 20, "volatile-lru").start().await;
    let records = records(&server).await;
    for number in 1..=2_000 {
        begin(&records, number, attempt(1, u64::MAX)).await;
    }
    let app = Work::ungated().app(layer(&records));
    let page = "x".repeat(50_000);

    for number in 0..200 {
        server.set_foreign(&format!("page:{number}"), &page, LONG_TTL).await;
        assert_eq!(pay(&app, &number.to_string()).await, (201, false), "{number}");
    }
    let stats: String = server.try_run("INFO stats").await.unwrap();

    assert!(!stats.contains("evicted_keys:0"), "{stats}");
}

/// The duplicate is not handled in the default mode, nor with `REDLOCK_CHECKS_EVICTION=warn` under
/// `Policy::Refuse`.
#[tokio::test]
async fn a_request_is_handled_once_if_records_fill_the_server_until_it_evicts_the_lock() {
    for (safety, check, duplicate) in [
        (Safety::Guarded, CheckPolicy::Refuse, [423, 503]),
        (Safety::Guarded, CheckPolicy::Warn, [409; 2]),
        (Safety::Plain, CheckPolicy::Warn, [409; 2]),
    ] {
        let server = RedisServer::options().maxmemory(4 << 20, "volatile-lru").start().await;
        let config = guarded_config([server.url()]).safety(safety);
        let config = config.check(ServerCheck::Eviction, check).build().unwrap();
        let processes = [(); 2].map(|()| Redlock::new(config.clone()));
        if safety == Safety::Guarded {
            redlock_tests::provision(&processes[0]).await;
        }
        for redlock in &processes {
            redlock_tests::all_vote(redlock).await;
        }
        let records = records(&server).await;
        let work = Work::default();

        let [one, other] = processes.map(|redlock| {
            work.app(IdempotencyLayer::new(redlock, records.clone()).shared_between_callers())
        });
        let running = start(&work, &one, "running").await;

        let fingerprint = Fingerprint::from_bytes(FINGERPRINT);
        let body = Some(vec![0; 20_000].into());
        let record = Record::new(fingerprint, StatusCode::OK, HeaderMap::new(), body, u64::MAX);
        let mut number = 1;
        let error = loop {
            match records.begin(&id(number), attempt(1, u64::MAX), Existing::Keep, None).await {
                Ok(_) => records.save(&id(number), record.clone(), None).await.unwrap(),
                Err(error) => break error.to_string(),
            };
            number += 1;
        };
        assert!(error.contains("Redis is full"), "{error}");

        let stats: String = server.try_run("INFO stats").await.unwrap();
        assert!(!stats.contains("evicted_keys:0"), "{stats}");

        server.config_set("maxmemory", "16mb").await;
        let (status, _) = pay(&other, "running").await;
        assert!(duplicate.contains(&status), "{safety:?}, {check:?}: {status}");
        work.gate.open();
        assert!(running.await.unwrap());
        assert_eq!(pay(&other, "running").await, (201, true));
        assert_eq!(work.times(), 1);
    }
}

/// New requests get a 503, and stored responses are still replayed.
#[tokio::test]
async fn allkeys_eviction_is_refused_within_a_second_after_it_is_turned_on() {
    // Without a memory limit, the policy has no effect.
    let server = RedisServer::options().maxmemory(0, "allkeys-lru").start().await;
    let records = records(&server).await;
    let work = Work::default();
    let app = work.app(layer(&records));

    let running = start(&work, &app, "running").await;
    server.config_set("maxmemory", "1gb").await;
    work.gate.open();
    assert!(running.await.unwrap());

    skip(Duration::from_secs(1)).await;
    for policy in ["allkeys-lru", "allkeys-lfu", "allkeys-random"] {
        server.config_set("maxmemory-policy", policy).await;
        assert_eq!(
            [pay(&app, "new").await, pay(&app, "running").await],
            [(503, false), (201, true)]
        );

        let connected = RedisRecords::connect(&server.url(), Persistence::NotRequired)
            .await
            .unwrap_err()
            .to_string();
        let begun = records.begin(&id(1), attempt(1, u64::MAX), Existing::Keep, None).await;
        for error in [connected, begun.unwrap_err().to_string()] {
            assert!(error.contains(&format!("`maxmemory-policy {policy}`")), "{error}");
        }
    }

    server.config_set("maxmemory-policy", "volatile-lfu").await;
    assert_eq!(pay(&app, "new").await, (201, false));
    assert_eq!(work.times(), 2);
}

#[tokio::test]
async fn a_full_server_refuses_new_requests_and_stores_the_responses_of_running_ones() {
    for policy in [Policy::Refuse, Policy::RerunAtOnce, Policy::SafeToRepeat] {
        let server = RedisServer::start().await;
        let records = records(&server).await;
        let work = Work::default();
        let layer = layer(&records).with_policy(policy);
        let app = work.app(layer.clone());

        begin(&records, 1, attempt(1, u64::MAX)).await;
        begin(&records, 2, attempt(1, 2)).await;
        let running = start(&work, &app, "running").await;
        server.config_set("maxmemory", "1").await;
        work.gate.open();

        assert!(running.await.unwrap(), "{policy:?}");
        assert_eq!(
            [pay(&app, "new").await, pay(&app, "running").await],
            [(503, false), (201, true)]
        );
        assert!(refusal(&records).await.contains("Redis is full"));
        assert!(records.begin(&id(3), attempt(1, u64::MAX), Existing::Keep, None).await.is_err());

        let interrupted = layer.recovery().lock(&id(1)).await.unwrap().unwrap();
        assert_eq!(interrupted.abort().await.unwrap(), WriteResult::Stored);
        assert_eq!(records.delete_expired().await.unwrap(), 1);
        server.config_set("maxmemory", "0").await;
        assert_eq!(pay(&app, "new").await, (201, false));
        assert_eq!(work.times(), 2);
    }
}

/// New requests get a 503 until the address leads to the primary.
#[tokio::test]
async fn a_replica_only_replays_and_the_store_follows_the_address_to_the_new_primary() {
    let old = RedisServer::start().await;
    let new = RedisServer::start().await;
    for server in [&old, &new] {
        server.config_set("repl-diskless-sync-delay", "0").await;
    }
    let address = Proxy::in_front_of(&old).await;
    let records = RedisRecords::new(pool(&address.url()), Persistence::NotRequired).await.unwrap();
    let work = Work::ungated();
    let app = work.app(layer(&records).safe_to_repeat());

    assert_eq!(pay(&app, "early").await, (201, false));

    new.follow(old.port()).await;
    new.promote().await;
    old.follow(new.port()).await;

    for is_read_only in ["yes", "no"] {
        old.config_set("replica-read-only", is_read_only).await;
        assert_eq!(
            [pay(&app, "late").await, pay(&app, "early").await],
            [(503, false), (201, true)]
        );
        assert!(refusal(&records).await.contains("is a replica"));
    }

    address.lead_new_connections_to(&[&new]);
    eventually(HANG, "a new connection", async || pay(&app, "late").await == (201, false)).await;
    assert_eq!(work.times(), 2);
}

#[tokio::test]
async fn a_response_is_stored_after_its_connection_and_the_script_were_lost() {
    let server = RedisServer::start().await;
    let address = Proxy::in_front_of(&server).await;
    let records = RedisRecords::connect(&address.url(), Persistence::NotRequired).await.unwrap();
    let work = Work::default();
    // With this policy, the layer does not repeat a save.
    let app = work.app(layer(&records).safe_to_repeat());

    let running = start(&work, &app, "k").await;
    address.cut().await;
    server.flush_scripts().await;
    work.gate.open();
    assert!(running.await.unwrap());

    address.cut().await;
    assert_eq!(pay(&app, "k").await, (201, true));
}

#[tokio::test]
async fn the_documented_permissions_suffice_and_each_warning_is_logged_once() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let docs = include_str!("../../../../../docs/operate/records-in-redis.md");
    let permissions = docs.lines().find_map(|line| line.strip_prefix('~')).unwrap();
    let server = RedisServer::options()
        .config("appendonly", "yes")
        .acl(&format!("user all on >secret ~{permissions}"))
        .acl(&format!("user blind on >secret ~{permissions} -info"))
        .acl(&format!("user few on >secret ~{permissions} -hmget"))
        .start()
        .await;
    let login = |user| pool(&format!("redis://{user}:secret@127.0.0.1:{}", server.port()));
    let warnings = || ["no append-only file", "can't check"].map(|text| log.lines(text).len());

    for (user, expected) in [("all", [0, 0]), ("blind", [1, 1])] {
        server.run(&["FLUSHALL"]).await;
        let records = RedisRecords::new(login(user), Persistence::Required).await.unwrap();

        check_store(&records, id(1), id(2)).await;

        server.run(&["CLIENT", "KILL", "USER", user]).await;
        records.find(&id(1)).await.unwrap();
        begin(&records, 3, attempt(1, 2)).await;
        assert_eq!(records.delete_expired().await.unwrap(), 1);
        assert_eq!(warnings(), expected, "{}", log.text());
    }

    let error =
        refusal(&RedisRecords::new(login("few"), Persistence::NotRequired).await.unwrap()).await;
    assert!(error.contains("lacks a permission"), "{error}");
}

/// The request gets a 503 before its handler runs.
#[tokio::test]
async fn no_request_is_handled_without_a_permission_that_its_end_needs() {
    let server = RedisServer::start().await;
    for command in ["zrem", "del", "hgetall", "hset", "zadd"] {
        server.run(&["FLUSHALL"]).await;
        server
            .run(&["ACL", "SETUSER", command, "on", ">pw", "~*", "+@all", &format!("-{command}")])
            .await;
        let url = format!("redis://{command}:pw@127.0.0.1:{}", server.port());
        let records = RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap();
        let work = Work::ungated();

        let paid = pay(&work.app(layer(&records)), "k").await;
        assert_eq!(paid, (503, false), "{command}");
        assert_eq!(work.times(), 0, "{command}");

        let begun = records.begin(&id(1), attempt(1, u64::MAX), Existing::Keep, None).await;
        let error = records.find(&id(2)).await.and(begun).unwrap_err().to_string();
        assert!(error.contains("lacks a permission"), "{error}");
    }
}

#[tokio::test]
async fn the_shipped_acl_file_has_the_permissions_of_the_store() {
    let users = include_str!("../../../../../deploy/docker/users.acl");
    let server = RedisServer::options().acl_file(users).start().await;
    let url = format!("redis://locker:change-me@127.0.0.1:{}", server.port());
    let records =
        RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap().key_prefix("locks:");

    check_store(&records, id(1), id(2)).await;

    begin(&records, 3, attempt(1, 2)).await;
    assert_eq!(records.delete_expired().await.unwrap(), 1);
}

#[tokio::test]
async fn errors_and_debug_output_contain_no_password() {
    let server = RedisServer::options().password("hunter2").start().await;
    let address = format!("127.0.0.1:{}", server.port());

    for (url, advice) in [
        (format!("redis://:hunter3@{address}"), "authentication failed"),
        (format!("redis://{address}"), "authentication failed"),
        (format!("redis://:hunter2@{address}/one"), "the database is a number"),
        (format!("redis://{address}?pasword=hunter2"), "the only parameters"),
        (format!("hunter2@{address}"), "write redis://"),
        (format!("redis+cluster://:hunter3@{address},{address}"), "authentication failed"),
        (format!("redis+cluster://:hunter2@{address},"), "write redis+cluster://"),
        (format!("redis+cluster://:hunter2@{address}x"), "write redis+cluster://"),
        (format!("redis+cluster://:hunter/2@{address}"), "in a password"),
        (format!("redis+sentinel://:hunter2@{address}/main"), "its Sentinels"),
    ] {
        let error = RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap_err();
        let error = format!("{error} {error:?}");
        assert!(error.contains(advice) && !error.contains("hunter"), "{error}");
    }

    let records = RedisRecords::connect(&format!(" {}\n", server.url()), Persistence::NotRequired)
        .await
        .unwrap();
    assert!(!format!("{records:?}").contains("hunter"));
}

/// The server has `appendfsync always`.
#[tokio::test]
async fn records_survive_a_crash_of_a_server_that_syncs_each_write() {
    needs(Optional::Redis7); // Redis 6.2 has another layout of append-only files
    let options = RedisServer::options().config("appendonly", "yes");
    let server = options.config("appendfsync", "always").start().await;
    let handler = async || fastrand::u64(..).to_string();
    let app = Router::new().route("/", post(handler)).layer(layer(&records(&server).await));

    let first = crate::support::text(send(&app, keyed("k"), "").await).await;
    server.restart_torn(0).await;

    assert_eq!(crate::support::text(send(&app, keyed("k"), "").await).await, first);
}

#[tokio::test]
async fn a_server_that_comes_back_empty_logs_a_warning_and_a_first_start_does_not() {
    own_process!();
    const EMPTY: &str =
        "WARN redlock_core::quarantine::state::events: server has lost all of its data";
    let log = Log::listen(Level::INFO);
    let server = RedisServer::start().await;
    let redlock = Redlock::new(guarded_config([server.url()]).build().unwrap());
    let is_logged = async || !log.lines("server is in quarantine").is_empty();

    eventually(HANG, "the first quarantine", is_logged).await;
    for losses in 0..2 {
        redlock_tests::provision(&redlock).await;
        redlock_tests::all_vote(&redlock).await;

        assert_eq!(log.lines(EMPTY).len(), losses, "{}", log.text());

        match losses {
            0 => server.run(&["FLUSHALL"]).await,
            _ => server.restart().await,
        }

        eventually(HANG, "the warning", async || {
            let _refused = redlock.try_lock("order").await;
            if log.lines(EMPTY).len() > losses { Ok(()) } else { Err(log.text()) }
        })
        .await;
    }
}
