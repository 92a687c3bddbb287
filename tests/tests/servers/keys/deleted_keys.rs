//! A release warns if other code has deleted or overwritten the key of its lock.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_core::config::Safety;
use redlock_core::locks::Released;
use redlock_tests::{
    Fleet, HANG, Log, all_answer, eventually, guarded_config, own_process, provision,
};
use tracing::Level;

const WARNING: &str = "a lock was gone when it was released";

const SETUPS: [(Safety, usize); 4] =
    [(Safety::Plain, 1), (Safety::Plain, 3), (Safety::Guarded, 1), (Safety::Guarded, 3)];

const DELETE: &[&str] = &["DEL", "account:42"];
const OVERWRITE: &[&str] = &["SET", "account:42", "s3cr3t"];
const WRITE_HASH: &[&str] = &["HSET", "account:42", "balance", "s3cr3t"];

async fn connect(fleet: &Fleet, safety: Safety, prefix: &str) -> Redlock {
    let config = guarded_config(fleet.urls()).safety(safety).key_prefix(prefix);
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    all_answer(&redlock).await;
    redlock
}

#[tokio::test]
async fn a_release_warns_if_a_cache_has_used_the_key_of_its_lock() {
    own_process!();
    for (safety, servers) in SETUPS {
        for (commands, result) in [
            (&[DELETE][..], Released::AlreadyExpired),
            (&[OVERWRITE], Released::AlreadyExpired),
            (&[DELETE, WRITE_HASH], Released::Indeterminate),
        ] {
            let log = Log::listen(Level::WARN);
            let fleet = Fleet::start(servers).await;
            // `DELEX` answers a value of another type with an error that has no code of its own.
            if commands.contains(&WRITE_HASH) && fleet[0].release_command().await == "delex" {
                continue;
            }
            let redlock = connect(&fleet, safety, "").await;
            let guard = redlock.lock("account:42").name("balance").await.unwrap();

            for server in &fleet {
                eventually(HANG, "the key", async || server.get("account:42").await).await;
                for command in commands {
                    server.run(command).await;
                }
            }
            let released = guard.release().await;

            let case = format!("{safety:?}, {servers} servers, {commands:?}: {}", log.text());
            let lines = log.lines(WARNING);
            assert_eq!(released, result, "{case}");
            assert_eq!(lines.len(), 1, "{case}");
            for part in [" lock=", " name=\"balance\"", " token=", " reason=its key is gone"] {
                assert!(lines[0].contains(part), "{case}");
            }
            assert!(lines[0].contains("a restart or a failover"), "{case}");
            assert!(lines[0].contains("rename its keys, and do not change `key_prefix`"), "{case}");
            assert!(!lines[0].contains("account") && !lines[0].contains("s3cr3t"), "{case}");
        }
    }
}

#[tokio::test]
async fn a_cache_causes_no_warning_if_the_locks_have_a_prefix() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let fleet = Fleet::start(1).await;
    let redlock = connect(&fleet, Safety::Guarded, "locks:").await;
    let guard = redlock.lock("account:42").await.unwrap();

    fleet[0].run(DELETE).await;
    fleet[0].run(OVERWRITE).await;

    assert_eq!(guard.release().await, Released::Released);
    assert_eq!(log.lines(WARNING), [""; 0]);
}

/// Acquires and releases each kind of lock. Its rivals make most of these releases hand-offs.
async fn use_each_kind_of_lock(redlock: &Redlock) {
    let lock = |key| redlock.lock(key).wait(HANG);
    for _ in 0..5 {
        lock("order").await.unwrap().release().await;
        lock("export").permits(3).await.unwrap().release().await;
        lock("catalog").read().await.unwrap().release().await;
        lock("job").min_hold(Duration::from_millis(1)).await.unwrap().release().await;
        redlock.lock_all(["from", "to"]).wait(HANG).await.unwrap().release().await;
    }
    lock("catalog").write().await.unwrap().release().await;
    lock("catalog").write().await.unwrap().downgrade().release().await;
}

#[tokio::test]
async fn healthy_servers_cause_no_warning_under_load_or_after_closing() {
    own_process!();
    let log = Log::listen(Level::WARN);
    for (safety, servers) in SETUPS {
        let fleet = Fleet::start(servers).await;
        let instances = [connect(&fleet, safety, "").await, connect(&fleet, safety, "").await];

        join_all(instances.iter().cycle().take(8).map(use_each_kind_of_lock)).await;
        let guard = instances[0].lock("last").await.unwrap();
        instances[0].shutdown(Duration::ZERO).await;
        guard.release().await;

        assert_eq!(log.lines(WARNING), [""; 0], "{safety:?}, {servers} servers");
    }
}
