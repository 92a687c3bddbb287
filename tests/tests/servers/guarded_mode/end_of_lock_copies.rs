//! The end of entries: ended ones leave the record, and a server that can't evict any more stops
//! keeping them.

use std::time::Duration;

use redlock_core::__private::KeyReader;
use redlock_core::Redlock;
use redlock_core::locks::Released;
use redlock_tests::{
    HANG, LONG_TTL, RedisServer, ServerOptions, all_vote, eventually, keep_copies, provision,
};

use super::{SHORT, quarantined, settings};

/// The permissions that version 0.2.3 documents.
const WITHOUT_HDEL: &str = "+eval +evalsha +script|load +info +time +get +set +del +pexpire +pttl +hmget +hset +zadd \
    +zscore +zrevrange +hello +auth +ping +select +client|id +client|kill +client|tracking";

/// Adds an ended line with a key of `ARGV[1]` bytes to every 32nd field, and to that of the key
/// `lock`.
const LEAVE_ENDED: &str = "redis.call('DEL', 'lets the script pass the memory limit') \
    local function leave(number) \
      local field = string.format('entries:%04x', number) \
      local lines = redis.call('HGET', KEYS[1], field) or '' \
      redis.call('HSET', KEYS[1], field, '1 crashed:1 ' .. string.rep('k', ARGV[1]) .. '\\n' .. lines) \
    end \
    for number = 0, 65535, 32 do leave(number) end \
    leave(0xe117)";

const COUNT_ENDED: &str = "local count = 0 \
    for _, lines in ipairs(redis.call('HVALS', KEYS[1])) do \
      if string.find(lines, ' crashed:', 1, true) then count = count + 1 end \
    end \
    return count";

const RECORD: &str = "{redlock}:node";

async fn ended_copies(server: &RedisServer) -> u64 {
    let mut count = redis::cmd("EVAL");
    count.arg(COUNT_ENDED).arg(1).arg(RECORD);
    count.query_async(&mut server.connection().await).await.unwrap()
}

async fn field(server: &RedisServer, name: &str) -> String {
    server.try_run(&format!("HGET {RECORD} {name}")).await.unwrap()
}

fn persistent() -> ServerOptions {
    RedisServer::options().config("appendonly", "yes").config("appendfsync", "always")
}

fn process(url: &str, ttl: Duration) -> Redlock {
    Redlock::new(settings(&[url], ttl).build().unwrap())
}

async fn with_copies(server: &RedisServer, redlock: Redlock) -> Redlock {
    provision(&redlock).await;
    keep_copies([server], &redlock).await;
    redlock
}

/// Checks that another process holds the key `lock`.
async fn is_denied(rival: &Redlock) {
    eventually(HANG, "a denial", async || {
        let error = rival.try_lock("lock").await.expect_err("a second holder");
        if error.is_contended() { Ok(()) } else { Err(error) }
    })
    .await;
}

#[tokio::test]
async fn ended_entries_leave_the_record_and_held_ones_stay_with_or_without_the_permission_hdel() {
    let fields_left = async |more: &str| {
        let user = format!("user locker on >s3cret resetchannels ~* -@all {WITHOUT_HDEL}{more}");
        let server = RedisServer::options().acl(&user).start().await;
        let url = format!("redis://locker:s3cret@127.0.0.1:{}/", server.port());
        let holder = with_copies(&server, process(&url, LONG_TTL)).await;
        let _guard = holder.lock("lock").renew(false).wait(HANG).await.unwrap();
        server.run(&["EVAL", LEAVE_ENDED, "1", RECORD, "200"]).await;
        server.evict_all().await;
        // It only stays connected, and reads the state each second.
        let idle = process(&url, SHORT);
        all_vote(&idle).await;
        eventually(HANG, "a record without ended entries", async || {
            ended_copies(&server).await == 0
        })
        .await;
        is_denied(&idle).await;
        server.try_run::<u64>(&format!("HLEN {RECORD}")).await.unwrap()
    };

    let (deleted, blanked) = tokio::join!(fields_left(" +hdel"), fields_left(""));

    assert!(deleted < 32, "{deleted} and {blanked} fields");
    assert!(blanked > 2048, "{deleted} and {blanked} fields");
}

#[tokio::test]
async fn a_server_that_ended_entries_have_filled_grants_locks_again_even_after_a_restart() {
    let recovers = async |restarts: bool| {
        let server = persistent().maxmemory(8 << 20, "volatile-lru").start().await;
        with_copies(&server, process(&server.url(), SHORT)).await.shutdown(HANG).await;
        server.run(&["EVAL", LEAVE_ENDED, "1", RECORD, "4000"]).await;
        if restarts {
            server.restart().await;
        }
        assert!(server.try_run::<()>("SET page 1").await.is_err(), "the server has room");
        let redlock = process(&server.url(), SHORT);
        let _guard = eventually(HANG, "a lock", async || redlock.try_lock("lock").await).await;
        eventually(HANG, "a small record", async || ended_copies(&server).await == 0).await;
    };
    tokio::join!(recovers(false), recovers(true));
}

#[tokio::test]
async fn only_a_record_that_may_have_entries_is_swept() {
    let server = persistent().start().await;
    let redlock = process(&server.url(), LONG_TTL);
    let is_swept = async || {
        let _reads_the_state = redlock.health().await;
        field(&server, "swept").await == format!("#{}", field(&server, "number").await)
    };
    provision(&redlock).await;
    server.restart().await;
    quarantined(&redlock).await;
    assert!(is_swept().await);

    // As if an earlier version had begun this quarantine, and had removed a notice.
    server.run(&["HDEL", RECORD, "swept"]).await;
    eventually(HANG, "a step", async || {
        let _reads_the_state = redlock.health().await;
        server.try_run::<bool>(&format!("HEXISTS {RECORD} swept")).await.unwrap()
    })
    .await;
    assert!(!is_swept().await);
    // The last step of a round that has found no entry.
    server.run(&["HSET", RECORD, "swept", "63 0 63"]).await;
    eventually(HANG, "the end of the sweep", is_swept).await;
}

#[tokio::test]
async fn a_server_that_no_longer_keeps_entries_drops_that_of_a_long_hold() {
    let server = RedisServer::start().await;
    // With this `max_ttl`, it reads the state each second, which sweeps the record.
    let redlock = process(&server.url(), SHORT);
    provision(&redlock).await;
    let copy = "9999999999999 finished:1 job\n";

    server.run(&["HSET", RECORD, "entries:0000", copy, "swept", "0 0 0"]).await;

    eventually(HANG, "a record without the entry", async || {
        !server.try_run::<bool>(&format!("HEXISTS {RECORD} entries:0000")).await.unwrap()
    })
    .await;
}

/// The server has entries, and restarts with `noeviction`. Renewed locks outlast the quarantine,
/// and entries end with it.
#[tokio::test]
async fn a_durable_server_that_can_no_longer_evict_pauses_at_one_restart_and_keeps_its_locks() {
    let server = persistent().start().await;
    let process = |ttl| Redlock::new(settings(&[server.url()], ttl).durable(true).build().unwrap());
    let holder = with_copies(&server, process(SHORT)).await;
    let guard = holder.lock("lock").wait(HANG).await.unwrap();
    server.evict_all().await;
    server.restart().await;
    let rival = process(SHORT);
    quarantined(&rival).await;
    is_denied(&rival).await;
    assert_eq!(field(&server, "evicted").await, "");

    server.restart().await;
    is_denied(&rival).await;
    assert_eq!(field(&server, "evicted").await, "");
    assert!(!guard.is_lost(), "{:?}", guard.state());
}

/// A replica that has the entry of the finished job takes over. That protects a `min_hold` of up to
/// `max_ttl`.
#[tokio::test]
async fn a_job_whose_key_was_evicted_is_not_repeated_after_a_failover() {
    let options = RedisServer::options().config("repl-diskless-sync-delay", "0");
    let (primary, replica) = tokio::join!(options.clone().start(), options.start());
    let first = with_copies(&primary, process(&primary.url(), LONG_TTL)).await;
    let run = async |redlock: &Redlock, job: &str| {
        redlock.lock(job).min_hold(LONG_TTL).server_wait(SHORT / 2).run(async |_| ()).await
    };

    first.lock("job").min_hold(LONG_TTL).wait(HANG).run(async |_| ()).await.unwrap();
    let token = first.lock("order").wait(HANG).await.unwrap().into_token();
    first.shutdown(HANG).await;
    primary.evict_all().await;
    replica.follow(primary.port()).await;
    replica.promote().await;

    let second = process(&replica.url(), LONG_TTL);
    quarantined(&second).await;
    let error = run(&second, "job").await.unwrap_err();
    assert!(error.is_contended(), "{error}");
    let mut reader = KeyReader::connect(second.config()).await.remove(0).remove(0).unwrap();
    assert_eq!(reader.token(b"order").await.unwrap().as_ref(), Some(&token));

    // A job waits for the end of the quarantine if its lock was released meanwhile.
    assert_eq!(second.unlock("order", &token).await.unwrap(), Released::Released);
    let error = run(&second, "order").await.unwrap_err();
    assert!(error.is_quarantined(), "{error}");
}
