//! Requests that only read write nothing: neither to locks, nor to foreign keys, nor to unused
//! servers.

use std::time::Duration;

use futures_util::future::join_all;
use redis::cmd;
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, LONG_TTL, RedisServer, provision};

/// Possible values of other programs: an empty one, as from `SET key ""` in a shell script, and
/// invalid tokens.
const VALUES: [&str; 3] = ["", "1", ":"];

fn redlock(fleet: &Fleet, safety: Safety) -> Redlock {
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .ttl(LONG_TTL)
        .max_ttl(LONG_TTL)
        .server_deadline(Duration::from_secs(2))
        .safety(safety);
    Redlock::new(config.build().unwrap())
}

/// All keys with their values, except for the bookkeeping of the library.
async fn content(server: &RedisServer) -> Vec<(String, Vec<u8>)> {
    let mut connection = server.connection().await;
    let mut keys: Vec<String> = cmd("KEYS").arg("*").query_async(&mut connection).await.unwrap();
    // The library keeps data about the server under reserved names.
    keys.retain(|key| !key.starts_with("{redlock}:"));
    keys.sort();
    let mut content = Vec::new();
    for key in keys {
        let dump = cmd("DUMP").arg(&key).query_async(&mut connection).await.unwrap();
        content.push((key, dump));
    }
    content
}

async fn contents(fleet: &Fleet) -> Vec<Vec<(String, Vec<u8>)>> {
    join_all(fleet.iter().map(content)).await
}

#[tokio::test]
async fn inspections_and_health_checks_do_not_change_keys_of_other_programs() {
    for safety in [Safety::Guarded, Safety::Plain] {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(&fleet, safety);
        provision(&redlock).await;

        redlock.lock("mine").await.unwrap().release().await;
        for server in &fleet {
            for value in VALUES {
                server
                    .set_foreign(&format!("theirs:{value}"), value, Duration::from_secs(600))
                    .await;
            }
        }
        let before = contents(&fleet).await;

        for value in VALUES {
            let inspection = redlock.inspect(format!("theirs:{value}")).await.unwrap();
            assert!(inspection.held, "{value:?} in the mode {safety:?}");
            assert_eq!(inspection.holder, None);
        }

        redlock.ready().await.unwrap();
        redlock.health().await.unwrap();
        provision(&redlock).await;
        assert_eq!(contents(&fleet).await, before, "in the mode {safety:?}");
    }
}

#[tokio::test]
async fn readiness_checks_in_the_plain_mode_delete_no_key() {
    let fleet = Fleet::start(3).await;
    for server in &fleet {
        for name in ["redlock:ready", "ready"] {
            server.set_foreign(name, "", Duration::from_secs(600)).await;
        }
    }
    let before = contents(&fleet).await;
    let redlock = redlock(&fleet, Safety::Plain);

    redlock.ready().await.unwrap();
    redlock.health().await.unwrap();

    assert_eq!(contents(&fleet).await, before);
}

#[tokio::test]
async fn concurrent_inspections_set_no_key() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet, Safety::Guarded);
    let inspections = (0..64).map(|number| redlock.inspect(format!("key:{}", number % 4)));
    for inspection in join_all(inspections).await {
        assert!(!inspection.unwrap().held);
    }
    assert!(contents(&fleet).await.iter().all(Vec::is_empty));
}
