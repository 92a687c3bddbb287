//! The rights that a user needs in the guarded mode.

use std::future::IntoFuture;

use redlock_core::Redlock;
use redlock_core::locks::Released;
use redlock_core::status::Provisioned;
use redlock_tests::{Fleet, HANG, LONG_TTL, RedisServer, eventually, provision};

use super::settings;

/// The ACL line in the documentation.
const DOCUMENTED: &str = include_str!("../../../../docs/operate/security.md");

fn rights() -> Vec<&'static str> {
    let line = DOCUMENTED.lines().find(|line| line.starts_with("user locker")).unwrap();
    // Only a cluster needs `cluster|nodes`.
    let is_right = |word: &&str| word.starts_with('+') && *word != "+cluster|nodes";
    let rights: Vec<_> = line.split(' ').filter(is_right).collect();
    assert_eq!(rights.len(), 23, "{line}");
    rights
}

/// Optional rights: without them a lock needs another round trip, lacks a defense, or leaves an
/// empty field.
const OPTIONAL: [&str; 9] = [
    "+hdel",
    "+script|load",
    "+hello",
    "+auth",
    "+ping",
    "+select",
    "+client|id",
    "+client|kill",
    "+client|tracking",
];

async fn fleet(rights: &[&str]) -> Fleet {
    let line = format!("user locker on >s3cret resetchannels ~app:* -@all {}", rights.join(" "));
    Fleet::start_with(3, RedisServer::options().acl(&line)).await
}

fn redlock(fleet: &Fleet) -> Redlock {
    let url = |server: &RedisServer| format!("redis://locker:s3cret@127.0.0.1:{}/", server.port());
    let urls: Vec<String> = fleet.iter().map(url).collect();
    Redlock::new(settings(&urls, LONG_TTL).key_prefix("app:").build().unwrap())
}

#[tokio::test]
async fn the_documented_rights_are_sufficient_in_the_guarded_mode() {
    let fleet = fleet(&rights()).await;
    let redlock = redlock(&fleet);

    assert_eq!(provision(&redlock).await, Provisioned::New);

    let guard = redlock.lock("order").await.unwrap();
    assert!(guard.fencing_token().is_some());
    assert!(guard.extend(LONG_TTL).await.is_ok());
    assert!(redlock.inspect("order").await.unwrap().held);

    let rival = self::redlock(&fleet);
    assert!(rival.try_lock("order").await.unwrap_err().is_contended());

    let waiting = tokio::spawn(rival.lock("order").wait(HANG).into_future());
    eventually(HANG, "a server with key notifications", async || {
        let mut clients = Vec::new();
        for server in &fleet {
            let mut redis = server.connection().await;
            clients.push(redis::cmd("INFO").arg("clients").query_async(&mut redis).await.unwrap());
        }
        clients.iter().any(|info: &String| info.contains("tracking_clients:1"))
    })
    .await;
    for server in &fleet {
        server.flush_scripts().await;
    }

    assert_eq!(guard.release().await, Released::Released);
    assert_eq!(waiting.await.unwrap().unwrap().release().await, Released::Released);

    // A lost connection leaves pending releases, which are sent on the next one.
    let guard = redlock.lock("order").await.unwrap();
    for server in &fleet {
        let mut kill = redis::cmd("CLIENT");
        kill.arg("KILL").arg("USER").arg("locker");
        kill.query_async::<i64>(&mut server.connection().await).await.unwrap();
    }
    drop(guard);
    fleet.eventually_empty(HANG).await;

    for server in &fleet {
        let log: Vec<redis::Value> =
            redis::cmd("ACL").arg("LOG").query_async(&mut server.connection().await).await.unwrap();
        let log = format!("{log:?}");
        assert!(!log.contains("\"key\"") && !log.contains("command|info"), "{log}");
    }
}

#[tokio::test]
async fn the_error_names_a_missing_right_in_the_guarded_mode() {
    for missing in rights().into_iter().filter(|right| !OPTIONAL.contains(right)) {
        let rights: Vec<_> = rights().into_iter().filter(|right| *right != missing).collect();
        let fleet = fleet(&rights).await;
        let redlock = redlock(&fleet);

        let error =
            redlock.provision().await.err().unwrap_or_else(|| panic!("{missing} is not needed"));
        assert!(error.is_unavailable(), "{missing}: {error}");

        let right = missing.trim_start_matches('+');
        let error = eventually(HANG, "the right to be named", async || {
            let error = redlock.provision().await.err().ok_or("it is not needed")?.to_string();
            if error.contains(right) { Ok(error) } else { Err(format!("{missing}: {error}")) }
        })
        .await;

        assert!(error.contains("refuses a command that locks need"), "{missing}: {error}");
        assert_eq!(error.contains("grant +info"), missing == "+info", "{error}");
        assert_eq!(error.contains("REDLOCK_SAFETY=plain"), missing == "+info", "{error}");
    }
}
