//! Commands for a server are sent in batches. The result of one key does not affect the others.
//!
//! The locks are not renewed, because the standby would add its own connections and commands.

use futures_util::future::join_all;
use redlock_core::config::Safety;
use redlock_core::locks::{Released, Token};
use redlock_core::{Guard, LockError, Redlock};
use redlock_tests::{
    FakeServer, Fleet, HANG, RedisServer, Reply, eventually, guarded_config, provision,
};
use tokio::time::timeout;

const LOCKS: usize = 40;

const MODES: [Safety; 2] = [Safety::Plain, Safety::Guarded];

async fn redlock(urls: impl IntoIterator<Item = String>, safety: Safety) -> Redlock {
    let redlock = Redlock::new(guarded_config(urls).pool_size(1).safety(safety).build().unwrap());
    provision(&redlock).await;
    redlock
}

/// Servers that release by script, whatever other command the installed one offers.
fn by_script(fleet: &Fleet) -> Vec<FakeServer> {
    let in_front_of = |server| {
        FakeServer::in_front_of(server, |command| {
            (command.name() == "COMMAND").then(|| Reply::Error("NOPERM no such right".into()))
        })
    };
    fleet.iter().map(in_front_of).collect()
}

/// Locks many keys on every server.
async fn lock_many(redlock: &Redlock, fleet: &Fleet) -> Vec<Guard> {
    let locking = (0..LOCKS)
        .map(|number| redlock.try_lock(format!("app:{number}")).renew(false).into_future());
    let guards: Result<Vec<_>, LockError> = join_all(locking).await.into_iter().collect();
    let all = LOCKS * fleet.len();
    eventually(HANG, "every vote", async || fleet.total_keys().await == all).await;
    fleet.reset_stats().await;
    guards.unwrap()
}

/// Releases all locks, together with a key that was not locked.
async fn release_with(redlock: &Redlock, key: &str, mut guards: Vec<Guard>) {
    let stranger: Token = "stranger:00112233445566778899aabbccddeeff".parse().unwrap();
    let last = guards.pop().unwrap();
    drop(guards);
    let (refused, released) = tokio::join!(redlock.unlock(key, &stranger), last.release());
    assert_eq!(refused.unwrap(), Released::Indeterminate);
    assert_eq!(released, Released::Released);
}

#[tokio::test]
async fn releases_at_the_same_time_are_one_call_to_each_server() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let fakes = by_script(&fleet);
        let redlock = redlock(fakes.iter().map(FakeServer::url), safety).await;

        let guards = lock_many(&redlock, &fleet).await;
        drop(guards);
        fleet.eventually_empty(HANG).await;

        let commands = fleet.commands().await;
        assert_eq!(commands["del"], 3, "{commands:?}");
        assert_eq!(commands["evalsha"], 3, "{commands:?}");
        // Releases are no votes, so they do not read the state of the server.
        assert!(!commands.contains_key("hmget"), "{safety:?}: {commands:?}");
    }
}

/// The first key alone: while it is held, the others stay free for other processes.
#[tokio::test]
async fn several_free_keys_are_locked_by_two_calls_to_each_server() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(fleet.urls(), Safety::Guarded).await;

    drop(lock_many(&redlock, &fleet).await);
    fleet.eventually_empty(HANG).await;

    fleet.reset_stats().await;
    let keys = (0..5).map(|number| format!("app:{number}"));
    let _guards = redlock.lock_all(keys).renew(false).wait(HANG).await.unwrap();
    eventually(HANG, "every vote", async || fleet.total_keys().await == 15).await;
    let commands = fleet.commands().await;

    // The votes of a call share one witness.
    assert_eq!(commands["set"], 15, "{commands:?}");
    assert_eq!(commands["zadd"], 6, "{commands:?}");
}

#[tokio::test]
async fn a_key_is_free_for_an_acquisition_that_follows_its_release() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(fleet.urls(), safety).await;
        let guards = lock_many(&redlock, &fleet).await;
        drop(guards);
        let again = lock_many(&redlock, &fleet).await;
        assert_eq!(again.len(), LOCKS, "{safety:?}");
    }
}

#[tokio::test]
async fn a_release_is_sent_again_after_a_server_forgot_the_script() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(fleet.urls(), safety).await;
        let guards = lock_many(&redlock, &fleet).await;
        for server in &fleet {
            server.flush_scripts().await;
        }
        drop(guards);
        fleet.eventually_empty(HANG).await;
    }
}

#[tokio::test]
async fn a_key_of_another_program_does_not_block_other_releases_of_its_batch() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let fakes = by_script(&fleet);
        let redlock = redlock(fakes.iter().map(FakeServer::url), safety).await;

        let guards = lock_many(&redlock, &fleet).await;
        for server in &fleet {
            let mut push = redis::cmd("RPUSH");
            push.arg("list").arg("of-another-program");
            push.exec_async(&mut server.connection().await).await.unwrap();
        }
        release_with(&redlock, "list", guards).await;
        eventually(HANG, "the list is left", async || fleet.total_keys().await == 3).await;
        let commands = fleet.commands().await;

        assert_eq!(commands["evalsha"], 3, "{commands:?}");
        assert_eq!(commands.get("eval"), None, "{commands:?}");
    }
}

#[tokio::test]
async fn a_key_without_permission_does_not_block_other_releases_of_its_batch() {
    let acl = "user locker on >s3cret resetchannels ~app:* ~{redlock}:* +@all";
    let url = |server: &RedisServer| format!("redis://locker:s3cret@127.0.0.1:{}/", server.port());
    for safety in MODES {
        let fleet = Fleet::start_with(3, RedisServer::options().acl(acl)).await;
        let redlock = redlock(fleet.iter().map(url), safety).await;
        let guards = lock_many(&redlock, &fleet).await;
        release_with(&redlock, "forbidden", guards).await;
        fleet.eventually_empty(HANG).await;
    }
}

#[tokio::test]
async fn a_release_ends_even_if_a_server_forgets_the_script_every_time() {
    let fleet = Fleet::start(3).await;
    let forgetful = |server| {
        FakeServer::in_front_of(server, |command| match &*command.name() {
            "EVAL" | "EVALSHA" => Some(Reply::Error("NOSCRIPT No matching script".into())),
            "COMMAND" => Some(Reply::Error("NOPERM no such right".into())),
            _ => None,
        })
    };
    let fakes: Vec<_> = fleet.iter().map(forgetful).collect();
    let redlock = redlock(fakes.iter().map(FakeServer::url), Safety::Plain).await;

    let guard = redlock.lock("order").renew(false).await.unwrap();

    assert_eq!(timeout(HANG, guard.release()).await.unwrap(), Released::Indeterminate);
}
