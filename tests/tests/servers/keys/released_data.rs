//! Locks that version 0.2.0 left on its servers. The files are in `data/released-0.2.0`. Their
//! locks end in the year 2100.

use std::path::Path;
use std::time::Duration;

use redlock_core::locks::{Released, Token};
use redlock_core::{Config, Key, Redlock};
use redlock_tests::{HANG, Optional, RedisServer, eventually, needs};

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/released-0.2.0");

/// A lock that was left, as the released version printed it.
struct Left {
    key: String,
    slot: Option<u64>,
    fencing_token: u64,
    token: Token,
}

fn number(text: &str) -> Option<u64> {
    text.split_once("Some(")?.1.split_once(')')?.0.parse().ok()
}

fn read(name: &str) -> Vec<Left> {
    let text = std::fs::read_to_string(Path::new(DATA).join(format!("{name}.txt"))).unwrap();
    let left = text.lines().filter_map(|line| {
        let [key, slot, fencing_token, token] = line.split('\t').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Left {
            key: key.to_owned(),
            slot: number(slot),
            fencing_token: number(fencing_token).unwrap(),
            token: token.parse().unwrap(),
        })
    });
    left.collect()
}

async fn finds_all_locks(name: &str, fleet: &str, files: &[&str]) {
    let mut servers = Vec::new();
    for file in files {
        servers.push(RedisServer::options().data(Path::new(DATA).join(file)).start().await);
    }
    let config = Config::servers(servers.iter().map(RedisServer::url)).key_prefix("");
    let config = config.key_prefix("app:").fleet(fleet).server_deadline(Duration::from_secs(1));
    let redlock = Redlock::new(config.build().unwrap());
    let left = read(name);
    let largest = left.iter().map(|lock| lock.fencing_token).max().unwrap();

    let next = eventually(HANG, "a lock", async || redlock.try_lock("counted").await).await;
    assert!(next.fencing_token().unwrap().get() > largest);
    next.release().await;
    for (key, label) in [
        (Key::new("order:42").unwrap(), "web-1"),
        (Key::new("naïve/ключ 1").unwrap(), "web-1"),
        (Key::new("nightly-report").unwrap(), "cron-1"),
        (Key::new("account:7").unwrap(), "web-2"),
        (Key::new("account:8").unwrap(), "web-2"),
        (Key::hashed("x".repeat(1_000)), "web-3"),
    ] {
        let error = redlock.try_lock(key).await.unwrap_err();
        assert!(error.is_contended() && error.holder() == Some(label), "{label}: {error}");
    }

    let permit = || redlock.try_lock("provider:acme").permits(3);
    let last = permit().await.unwrap();
    assert!(permit().await.unwrap_err().is_contended());
    last.release().await;
    redlock.try_lock("catalog:7").read().await.unwrap().release().await;
    assert!(redlock.try_lock("catalog:7").write().await.unwrap_err().is_contended());
    assert!(redlock.try_lock("catalog:8").read().await.unwrap_err().is_contended());

    // Each token still releases its lock.
    for Left { key, token, .. } in left.iter().filter(|lock| lock.slot.is_none()) {
        let is_held = || redlock.is_held_by(key.clone(), token);
        if is_held().await.unwrap() {
            assert_eq!(redlock.unlock(key.clone(), token).await.unwrap(), Released::Released);
            assert!(!is_held().await.unwrap());
        } else {
            // A writer holds the places of the readers.
            assert_eq!(key, "catalog:8");
        }
    }
}

#[tokio::test]
async fn one_server_keeps_the_locks_of_the_released_version() {
    needs(Optional::Redis7); // Redis 6.2 can't load the snapshot
    finds_all_locks("one-server", "released-1", &["one-server.rdb"]).await;
}

#[tokio::test]
async fn three_servers_keep_the_locks_of_the_released_version() {
    needs(Optional::Redis7); // Redis 6.2 can't load the snapshots
    let files = ["three-servers-1.rdb", "three-servers-2.rdb", "three-servers-3.rdb"];
    finds_all_locks("three-servers", "released-3", &files).await;
}
