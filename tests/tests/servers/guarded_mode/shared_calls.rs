//! With entries, the locks of a batch share calls of the script. Each lock still gets its own
//! answer.

use futures_util::future::join_all;
use redlock_core::locks::Released;
use redlock_core::{Key, Redlock};
use redlock_tests::{HANG, LONG_TTL, RedisServer, all_vote, eventually, keep_copies, provision};

use super::settings;

/// The entries of the first two keys are in the same field, and the next two have characters that a
/// line can't.
fn keys() -> Vec<String> {
    let special = ["app:0", "app:155085", "app:a\nb", "app:a%0Ab"].map(String::from);
    special.into_iter().chain((1..=36).map(|number| format!("app:{number}"))).collect()
}

async fn with_copies(server: &RedisServer, url: &str) -> Redlock {
    let redlock = Redlock::new(settings(&[url], LONG_TTL).build().unwrap());
    provision(&redlock).await;
    keep_copies([server], &redlock).await;
    // The server learns the script.
    redlock.lock("app:first").renew(false).wait(HANG).await.unwrap().release().await;
    redlock
}

#[tokio::test]
async fn locks_that_are_taken_together_share_a_script_and_outlast_their_eviction() {
    let server = RedisServer::start().await;
    let holder = with_copies(&server, &server.url()).await;
    let keys = keys();
    let rival = Redlock::new(settings(&[server.url()], LONG_TTL).build().unwrap());
    all_vote(&rival).await;

    for evicts in [false, true] {
        server.run(&["CONFIG", "RESETSTAT"]).await;
        let guards =
            join_all(keys.iter().map(async |key| holder.try_lock(key).await.unwrap())).await;
        let calls = server.command_stats().await;
        assert!(calls["evalsha"] < 20 && calls["hset"] < 20, "{calls:?}");

        if evicts {
            server.evict_all().await;
        }

        for error in
            join_all(keys.iter().map(async |key| rival.try_lock(key).await.unwrap_err())).await
        {
            assert!(error.is_contended(), "{error}");
        }

        server.run(&["CONFIG", "RESETSTAT"]).await;
        let released = join_all(guards.into_iter().map(async |guard| guard.release().await)).await;
        assert!(released.iter().all(|one| *one == Released::Released), "{released:?}");

        let calls = server.command_stats().await;
        assert!(calls["evalsha"] < 20, "{calls:?}");
    }

    for key in &keys {
        rival.try_lock(key).await.unwrap().release().await;
    }
}

#[tokio::test]
async fn a_key_that_is_forbidden_or_taken_denies_no_other_lock_of_its_batch() {
    let user = "user locker on >s3cret resetchannels ~app:* ~{redlock}* +@all";
    let server = RedisServer::options().acl(user).start().await;
    let url = format!("redis://locker:s3cret@127.0.0.1:{}/", server.port());
    let redlock = with_copies(&server, &url).await;

    server.run(&["HSET", "app:hash", "of", "another program"]).await;
    for odd in ["other:forbidden", "app:hash"] {
        let mut keys = keys();
        keys.insert(20, odd.into());
        // The ACL allows no hashes, so the keys have no aliases.
        let lock = async |key| redlock.try_lock(Key::new(key).unwrap()).await;
        let locks = join_all(keys.iter().map(lock)).await;
        for (key, lock) in keys.iter().zip(locks) {
            assert_eq!(lock.is_ok(), key != odd, "{key}: {lock:?}");
            if let Ok(guard) = lock {
                guard.release().await;
            }
        }
    }
}

#[tokio::test]
async fn a_full_server_grants_no_lock_of_a_batch() {
    let server = RedisServer::start().await;
    let redlock = with_copies(&server, &server.url()).await;
    let keys = keys();

    server.config_set("maxmemory", "1").await;
    server.run(&["CONFIG", "RESETSTAT"]).await;
    let locks = join_all(keys.iter().map(async |key| redlock.try_lock(key).await)).await;
    assert!(locks.iter().all(Result::is_err));

    let calls = server.command_stats().await;
    assert_eq!(calls.get("set").copied().unwrap_or(0), 0, "{calls:?}");

    server.config_set("maxmemory", "0").await;
    for key in &keys {
        let _guard = eventually(HANG, "a lock", async || redlock.try_lock(key).await).await;
    }
}
