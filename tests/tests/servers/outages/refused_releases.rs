//! A release that a server refuses for a while is sent again, so that no key is left behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use redis::cmd;
use redlock_core::config::Safety;
use redlock_core::locks::Released;
use redlock_core::{Config, Guard, Redlock};
use redlock_tests::{
    FakeServer, Fleet, HANG, LONG_TTL, Optional, RedisServer, Reply, all_answer, eventually, needs,
    provision,
};

async fn connected<S: AsRef<str>>(urls: &[S], safety: Safety) -> Redlock {
    let config = Config::servers(urls.iter().map(AsRef::as_ref))
        .key_prefix("")
        .safety(safety)
        .ttl(LONG_TTL)
        .max_ttl(LONG_TTL)
        .server_deadline(Duration::from_secs(4))
        .reconnection_interval(Duration::from_millis(5), Duration::from_millis(20));
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    all_answer(&redlock).await;
    redlock
}

/// Acquires a lock whose key is on all servers.
async fn locked(redlock: &Redlock, fleet: &Fleet, key: &str) -> Guard {
    let guard = redlock.lock(key).await.unwrap();
    eventually(HANG, "all three keys", async || fleet.total_keys().await == 3).await;
    guard
}

async fn tell(server: &RedisServer, words: &[&str]) {
    let mut command = cmd(words[0]);
    words[1..].iter().for_each(|word| {
        command.arg(word);
    });
    command.exec_async(&mut server.connection().await).await.unwrap();
}

/// Releases a lock while one of three servers refuses it.
async fn released_while(refusing: &[&str], healing: &[&str]) {
    for safety in [Safety::Plain, Safety::Guarded] {
        let fleet = Fleet::start(3).await;
        let redlock = connected(&fleet.urls(), safety).await;
        let guard = locked(&redlock, &fleet, "order").await;
        tell(&fleet[1], refusing).await;
        assert_eq!(guard.release().await, Released::Released);
        eventually(HANG, "two servers to be free", async || fleet.total_keys().await == 1).await;
        tell(&fleet[1], healing).await;
        fleet.eventually_empty(HANG).await;
        assert_eq!(redlock.shutdown(HANG).await.unreleased, 0, "{safety:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_is_sent_again_after_a_server_forbade_its_command() {
    let release = RedisServer::start().await.release_command().await;
    let forbid = format!("-{release}");
    let allow = format!("+{release}");
    let user = |scripts, release| ["ACL", "SETUSER", "default", scripts, release];
    released_while(&user("-@scripting", &forbid), &user("+@scripting", &allow)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_is_sent_again_after_a_server_lacked_replicas() {
    needs(Optional::Redis7); // Redis 6.2 ignores this setting in scripts before 6.2.7
    let replicas = |count| ["CONFIG", "SET", "min-replicas-to-write", count];
    released_while(&replicas("1"), &replicas("0")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_is_sent_again_after_a_server_was_a_replica() {
    // Nothing listens on port 1, so the data does not change.
    released_while(&["REPLICAOF", "127.0.0.1", "1"], &["REPLICAOF", "NO", "ONE"]).await;
}

/// A server that answers the next `calls` scripts with an error.
fn refusing(server: &RedisServer, error: &'static str, calls: &Arc<AtomicUsize>) -> FakeServer {
    let calls = Arc::clone(calls);
    FakeServer::in_front_of(server, move |command| {
        let refuses = command.name().starts_with("EVAL")
            && calls
                .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1))
                .is_ok();
        refuses.then(|| Reply::Error(error.into()))
    })
}

/// The release is repeated until the key expires.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_is_sent_again_after_any_error() {
    for error in [
        "MISCONF Redis is configured to save RDB snapshots, but it is unable to persist to disk",
        "BUSY Redis is busy running a script",
        "LOADING Redis is loading the dataset in memory",
        "ERR something that this library has never heard of",
    ] {
        for safety in [Safety::Plain, Safety::Guarded] {
            let fleet = Fleet::start(3).await;
            let calls = Arc::new(AtomicUsize::new(0));
            let fake = refusing(&fleet[1], error, &calls);
            let urls = [fleet[0].url(), fake.url(), fleet[2].url()];
            let redlock = connected(&urls, safety).await;

            let guard = locked(&redlock, &fleet, "order").await;
            calls.store(4, Ordering::SeqCst);

            assert_eq!(guard.release().await, Released::Released);
            fleet.eventually_empty(HANG).await;
            assert_eq!(redlock.shutdown(HANG).await.unreleased, 0, "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_release_of_one_key_does_not_block_locks_of_other_keys() {
    for safety in [Safety::Plain, Safety::Guarded] {
        let fleet = Fleet::start(3).await;
        let redlock = connected(&fleet.urls(), safety).await;
        let guard = locked(&redlock, &fleet, "order:1").await;
        let rights = ["resetkeys", "~{redlock}:*", "~order:2"];

        tell(&fleet[1], &[&["ACL", "SETUSER", "default"], &rights[..]].concat()).await;
        assert_eq!(guard.release().await, Released::Released);

        eventually(HANG, "two servers to be free", async || fleet.total_keys().await == 1).await;
        // With one of the other servers suspended, its vote is required.
        fleet.pause(2);
        for _ in 0..20 {
            redlock.lock("order:2").wait(HANG).await.unwrap().release().await;
        }
        fleet.resume(2);
        tell(&fleet[1], &["ACL", "SETUSER", "default", "allkeys"]).await;

        fleet.eventually_empty(HANG).await;
        assert_eq!(redlock.shutdown(HANG).await.unreleased, 0, "{safety:?}");
    }
}
