//! Servers that differ from Redis. A relay in front of a real server makes the difference.

use redlock_tests::RedisServer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tower_redlock::records::{Persistence, RecordStore, RedisRecords};

use super::{attempt, begin, id, pool, records, refusal, skip_a_minute};

/// Strings, and their replacements of the same length.
type Changes = &'static [(&'static str, &'static str)];

pub(super) const NO_INFO_IN_SCRIPTS: (&str, &str) = ("'INFO'", "'NOPE'");

/// Returns the URL of a relay that changes requests and replies, and its task.
pub(super) async fn relay(server: &RedisServer, changes: Changes) -> (String, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    let port = server.port();
    let mut task = JoinSet::new();
    task.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            let (requests, to_client) = client.into_split();
            let (replies, to_server) = server.into_split();
            connections.spawn(forward(requests, to_server, changes));
            connections.spawn(forward(replies, to_client, changes));
        }
    });
    (url, task)
}

async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, changes: Changes) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        let bytes = &mut buffer[..length];
        for (old, new) in changes {
            for at in 0..length {
                if bytes[at..].starts_with(old.as_bytes()) {
                    bytes[at..at + old.len()].copy_from_slice(new.as_bytes());
                }
            }
        }
        to.write_all(bytes).await.unwrap();
    }
}

#[tokio::test]
async fn allkeys_eviction_is_refused_if_only_scripts_can_not_run_info() {
    let server = RedisServer::options().maxmemory(1 << 30, "volatile-lru").start().await;
    let (url, _relay) = relay(&server, &[NO_INFO_IN_SCRIPTS]).await;
    let records = RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap();

    assert!(records.find(&id(0)).await.unwrap().is_none());

    server.config_set("maxmemory-policy", "allkeys-lru").await;
    skip_a_minute().await;
    let connected =
        RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap_err().to_string();
    for error in [connected, refusal(&records).await] {
        assert!(error.contains("`maxmemory-policy allkeys-lru`"), "{error}");
    }
}

/// New requests get a 503, and stored responses are still replayed.
#[tokio::test]
async fn an_unknown_eviction_policy_is_refused_with_or_without_a_memory_limit() {
    for limit in [0, 1 << 30] {
        let server = RedisServer::options().maxmemory(limit, "allkeys-random").start().await;
        let changes = &[NO_INFO_IN_SCRIPTS, ("allkeys-random", "optimistic-lru")];
        let (url, _relay) = relay(&server, changes).await;
        let connected =
            RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap_err().to_string();
        for error in [
            connected,
            refusal(&RedisRecords::new(pool(&url), Persistence::NotRequired).await.unwrap()).await,
        ] {
            assert!(error.contains("`maxmemory-policy optimistic-lru`"), "{error}");
        }
    }
}

#[tokio::test]
async fn every_script_declares_a_key() {
    let server = RedisServer::start().await;
    // The server refuses a script that announces more keys than it has arguments.
    let (url, _relay) = relay(&server, &[("\r\n$1\r\n0\r\n", "\r\n$1\r\n9\r\n")]).await;
    for records in [
        RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap(),
        RedisRecords::new(pool(&url), Persistence::NotRequired).await.unwrap(),
    ] {
        assert!(records.find(&id(0)).await.unwrap().is_none());
    }
}

#[tokio::test]
async fn expired_entries_are_deleted_on_a_server_without_the_command_time() {
    let server = RedisServer::options().config("rename-command", "TIME CLOCK").start().await;
    let records = records(&server).await;
    begin(&records, 1, attempt(1, 2)).await;
    begin(&records, 2, attempt(1, u64::MAX)).await;
    assert_eq!(records.delete_expired().await.unwrap(), 1);
}
