//! In the quarantine of a single server, the reclaims of a batch share calls of the script. Each
//! reclaim still gets its own answer.

use std::thread;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use redis::InfoDict;
use redlock_core::config::ConfigBuilder;
use redlock_core::locks::Released;
use redlock_core::{Config, Guard, Key, Redlock};
use redlock_tests::{
    HANG, LONG_TTL, Optional, RedisCluster, RedisServer, eventually, needs, provision,
};
use tokio::runtime::{Builder, Runtime};
use tokio::task::coop::unconstrained;

use super::{quarantined, settings};

/// Two full calls and a part of a third.
const LOCKS: usize = 150;

/// The index of the lock that a test treats differently, in the middle of the second call.
const ODD: usize = 100;

fn key(number: usize) -> String {
    if number == ODD { "odd".to_owned() } else { format!("app:{number}") }
}

/// Takes the locks, which only the test extends. Each extension is tried only once, so the deadline
/// is long enough for any stall.
async fn hold(settings: ConfigBuilder) -> (Redlock, Vec<Guard>) {
    hold_renewed(settings.server_deadline(HANG), false).await
}

async fn hold_renewed(settings: ConfigBuilder, renews: bool) -> (Redlock, Vec<Guard>) {
    let redlock = Redlock::new(settings.build().unwrap());
    provision(&redlock).await;
    let lock = async |number| {
        let key = Key::new(key(number)).unwrap();
        redlock.lock(key).renew(renews).wait(HANG).await.unwrap()
    };
    let guards = join_all((0..LOCKS).map(lock)).await;
    (redlock, guards)
}

async fn flush(server: &RedisServer, redlock: &Redlock) {
    server.run(&["FLUSHALL"]).await;
    quarantined(redlock).await;
    server.config_resetstat().await;
}

/// Extends all locks in one batch, and returns the index and the error of each that fails.
async fn reclaim(guards: &[Guard]) -> Vec<(usize, String)> {
    let results = join_all(guards.iter().map(|guard| guard.extend(LONG_TTL))).await;
    let failure = |(number, result): (usize, Result<_, redlock_core::LockError>)| {
        Some((number, result.err()?.to_string()))
    };
    results.into_iter().enumerate().filter_map(failure).collect()
}

/// Returns the indexes of the locks whose keys lack their tokens.
async fn missing(server: &RedisServer, prefix: &str, guards: &[Guard]) -> Vec<usize> {
    let keys: Vec<_> = (0..LOCKS).map(|number| format!("{prefix}{}", key(number))).collect();
    let tokens: Vec<Option<String>> =
        server.try_run(&format!("MGET {}", keys.join(" "))).await.unwrap();
    let has_token =
        |number: usize| tokens[number].as_deref() == Some(guards[number].token().as_str());
    (0..LOCKS).filter(|number| !has_token(*number)).collect()
}

/// Checks that the reclaims since the last reset of the statistics have shared their calls. Reads
/// of the state run the script too.
async fn assert_shared_calls(server: &RedisServer) {
    let calls = server.command_stats().await;
    assert!(calls["hmget"] < calls["get"] / 2, "{calls:?}");
}

#[tokio::test]
async fn reclaims_that_are_sent_together_share_the_script_and_keep_their_own_ttls() {
    let server = RedisServer::start().await;
    let (redlock, guards) = hold(settings(&[server.url()], LONG_TTL)).await;
    flush(&server, &redlock).await;

    let ttl_of = |number| if number == ODD { LONG_TTL } else { LONG_TTL / 2 };
    let extend = async |number: usize| guards[number].extend(ttl_of(number)).await.unwrap();
    join_all((0..LOCKS).map(extend)).await;

    assert_shared_calls(&server).await;
    assert_eq!(missing(&server, "", &guards).await, [0; 0]);
    assert!(server.pttl(&key(ODD)).await.unwrap() > LONG_TTL / 2);
    assert!(server.pttl(&key(ODD + 1)).await.unwrap() <= LONG_TTL / 2);
}

#[tokio::test]
async fn a_key_that_is_taken_or_forbidden_or_of_another_type_fails_no_other_reclaim() {
    for (change, cause) in [
        ("SET odd another-holder", "TRYAGAIN"),
        ("HSET odd of another-program", "WRONGTYPE"),
        ("ACL SETUSER locker resetkeys ~app:* ~{redlock}* ~quarantined", "NOPERM"),
    ] {
        let user = "user locker on >s3cret resetchannels ~* +@all";
        let server = RedisServer::options().acl(user).start().await;
        let url = format!("redis://locker:s3cret@127.0.0.1:{}/", server.port());
        let (redlock, guards) = hold(settings(&[url], LONG_TTL)).await;
        flush(&server, &redlock).await;

        server.try_run::<()>(change).await.unwrap();
        let failures = reclaim(&guards).await;

        let [(ODD, error)] = &failures[..] else { panic!("{change}: {failures:?}") };
        assert!(error.contains(cause), "{error}");
        assert_eq!(missing(&server, "", &guards).await, [ODD], "{change}");
    }
}

#[tokio::test]
async fn a_full_server_or_a_forbidden_command_fails_all_reclaims_without_a_resend() {
    for (change, undo) in [
        ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
        ("ACL SETUSER default -set", "ACL SETUSER default +set"),
    ] {
        let server = RedisServer::start().await;
        let (redlock, guards) = hold(settings(&[server.url()], LONG_TTL)).await;
        flush(&server, &redlock).await;

        server.try_run::<()>(change).await.unwrap();
        assert_eq!(reclaim(&guards).await.len(), LOCKS, "{change}");
        assert_eq!(missing(&server, "", &guards).await.len(), LOCKS, "{change}");
        assert_shared_calls(&server).await;

        server.try_run::<()>(undo).await.unwrap();
        assert_eq!(reclaim(&guards).await, [], "{undo}");
    }
}

/// Without the script, the reclaims are sent again, and the releases have to follow them again.
#[tokio::test]
async fn a_release_in_the_batch_of_its_reclaim_leaves_no_key() {
    for forgets_scripts in [false, true] {
        let server = RedisServer::start().await;
        let (redlock, guards) = hold(settings(&[server.url()], LONG_TTL)).await;
        flush(&server, &redlock).await;
        if forgets_scripts {
            server.flush_scripts().await;
        }

        let reclaim_and_release = async |guard: Guard| {
            {
                // Otherwise tokio may make the extension yield before it is enqueued.
                let mut extension = Box::pin(unconstrained(guard.extend(LONG_TTL)));
                assert!(extension.as_mut().now_or_never().is_none());
            }
            guard.release().await
        };
        let released = join_all(guards.into_iter().map(reclaim_and_release)).await;

        assert_eq!(released, [Released::Released; LOCKS], "the reclaims have set the keys");
        assert_eq!(server.keys().await, [""; 0]);
    }
}

/// The locks of `app:0` and `app:155085` have their copies in the same field.
#[tokio::test]
async fn reclaims_after_an_eviction_write_all_copies_even_on_a_full_server() {
    let server = RedisServer::start().await;
    let (redlock, mut guards) = hold(settings(&[server.url()], LONG_TTL)).await;
    guards.push(redlock.lock("app:155085").renew(false).await.unwrap());
    server.evict_all().await;
    quarantined(&redlock).await;

    server.config_set("maxmemory-policy", "noeviction").await;
    server.config_set("maxmemory", "1").await;
    assert_eq!(reclaim(&guards).await, []);

    let record: Vec<String> = server.try_run("HVALS {redlock}:node").await.unwrap();
    let record = record.concat();
    for guard in &guards {
        assert!(record.contains(guard.token().as_str()), "{:?} has no copy", guard.key());
    }
}

#[tokio::test]
async fn reclaims_share_the_script_in_a_cluster() {
    const PREFIX: &str = "{app}:";
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let owner = &cluster[cluster.owner(PREFIX).await];
    let settings = Config::servers([cluster.url()]).key_prefix(PREFIX).ttl(LONG_TTL);
    let (redlock, mut guards) = hold(settings.max_ttl(LONG_TTL)).await;
    guards.push(redlock.lock("has an alias").renew(false).await.unwrap());
    flush(owner, &redlock).await;

    assert_eq!(reclaim(&guards).await, []);

    assert_shared_calls(owner).await;
    assert_eq!(missing(owner, PREFIX, &guards).await, [0; 0]);
}

#[test]
fn the_watchdog_thread_reclaims_all_locks_of_a_blocked_runtime() {
    // The watchdog thread begins after half of this time, and has the other half to succeed.
    const TTL: Duration = Duration::from_secs(14);
    let other_runtime = Runtime::new().unwrap();
    let server = other_runtime.block_on(RedisServer::start());

    Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let (redlock, guards) = hold_renewed(settings(&[server.url()], TTL), true).await;
        let flush_and_wait = async || {
            server.run(&["FLUSHALL"]).await;
            let have_keys = async || missing(&server, "", &guards).await.is_empty();
            eventually(HANG, "all keys", have_keys).await;
        };
        thread::scope(|scope| {
            scope.spawn(|| other_runtime.block_on(flush_and_wait()));
        });

        assert!(!guards.iter().any(|guard| guard.is_lost()));
        drop(guards);
        assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
        assert_eq!(server.keys().await, [""; 0]);
    });
}

/// Most versions load the transactions of their append-only file with the permissions of the user
/// `default`. The rewrite of that file lets the quarantine go on after the restart.
#[tokio::test]
async fn a_durable_server_whose_default_user_has_no_rights_keeps_its_reclaimed_locks() {
    needs(Optional::Redis7);
    let options = RedisServer::options().acl("user locker on >locker ~* &* +@all");
    let options = options.acl("user default off resetchannels -@all");
    let server = options.config("appendonly", "yes").config("appendfsync", "always").start().await;
    let url = server.url().replace("redis://", "redis://locker:locker@");
    let (redlock, guards) = hold(settings(&[url], LONG_TTL).durable(true)).await;
    flush(&server, &redlock).await;
    server.run(&["BGREWRITEAOF"]).await;
    eventually(HANG, "the end of the rewrite", async || {
        let info: InfoDict = server.try_run("INFO persistence").await.unwrap();
        info.get::<u8>("aof_rewrite_in_progress") == Some(0)
    })
    .await;

    assert_eq!(reclaim(&guards).await, []);
    server.restart().await;

    assert_eq!(missing(&server, "", &guards).await, [0; 0]);
}
