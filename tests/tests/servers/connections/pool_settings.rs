//! The database of a pool, and settings beside a pool that do not count.

use std::pin::Pin;

use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::{CustomizeConnection, Pool};
use redis::aio::MultiplexedConnection;
use redis::{RedisError, cmd};
use redlock_core::config::Server;
use redlock_core::{Config, Guard, Redlock};
use redlock_tests::{
    HANG, Log, RedisServer, eventually, guarded_config, own_process, plain_config, provision,
};
use tracing::Level;

#[derive(Debug)]
struct Select(u32);

impl CustomizeConnection<MultiplexedConnection, RedisError> for Select {
    fn on_acquire<'a>(
        &'a self,
        connection: &'a mut MultiplexedConnection,
    ) -> Pin<Box<dyn Future<Output = Result<(), RedisError>> + Send + 'a>> {
        Box::pin(async move { cmd("SELECT").arg(self.0).exec_async(connection).await })
    }
}

/// A pool whose customizer selects a database, if there is one.
fn pool(url: &str, selected: Option<u32>) -> Pool<RedisConnectionManager> {
    let manager = RedisConnectionManager::new(url).unwrap();
    match selected {
        Some(database) => Pool::builder().connection_customizer(Box::new(Select(database))),
        None => Pool::builder(),
    }
    .build_unchecked(manager)
}

fn guarded(server: impl Into<Server>) -> Redlock {
    Redlock::new(guarded_config([server]).build().unwrap())
}

fn plain(server: impl Into<Server>) -> Redlock {
    Redlock::new(plain_config([server]).build().unwrap())
}

async fn locked(redlock: &Redlock) -> Guard {
    eventually(HANG, "a lock", async || redlock.try_lock("order").await).await
}

/// Waits for an error with this text, and returns it.
async fn refusal(redlock: &Redlock, text: &str) -> String {
    eventually(HANG, text, async || {
        let error = redlock.try_lock("order").await.unwrap_err().to_string();
        if error.contains(text) { Ok(error) } else { Err(error) }
    })
    .await
}

/// Checks that a process with the pool and one with the URL of database 2 exclude each other,
/// whichever comes first.
async fn locks_in_database_2(path: &str, selected: Option<u32>, set: Option<u32>) {
    for is_first in [true, false] {
        let server = RedisServer::start().await;
        let pooled = Server::from(pool(&format!("{}{path}", server.url()), selected));
        let pooled = set.into_iter().fold(pooled, Server::database);
        let mut servers = [pooled, Server::from(format!("{}2", server.url()))];
        if !is_first {
            servers.reverse();
        }
        let [first, second] = servers;
        let first = guarded(first);
        provision(&first).await;
        let held = locked(&first).await;
        refusal(&guarded(second), "locked by").await;
        held.release().await;
    }
}

#[tokio::test]
async fn a_pool_locks_in_the_database_of_its_url() {
    locks_in_database_2("2", None, None).await;
}

#[tokio::test]
async fn a_pool_locks_in_the_database_that_its_customizer_selects() {
    locks_in_database_2("", Some(2), None).await;
    locks_in_database_2("1?protocol=resp3", Some(2), None).await;
}

#[tokio::test]
async fn the_database_that_a_customizer_selects_can_be_set() {
    locks_in_database_2("", Some(2), Some(2)).await;
    locks_in_database_2("1?protocol=resp3", Some(2), Some(2)).await;
}

#[tokio::test]
async fn the_database_of_a_customizer_can_be_set_for_a_user_who_may_not_ask_for_it() {
    let users = include_str!("../../../../deploy/docker/users.acl");
    let server = RedisServer::options().acl_file(users).start().await;
    let url = format!("redis://locker:change-me@127.0.0.1:{}/", server.port());
    let redlock =
        |server| Redlock::new(plain_config([server]).key_prefix("locks:").build().unwrap());
    let pooled = redlock(Server::from(pool(&url, Some(2))).database(2));

    let _held = locked(&pooled).await;
    refusal(&redlock(Server::from(format!("{url}2"))), "locked by").await;
}

/// A server that has granted no lock ends its quarantine sooner. It knows that for each database.
#[tokio::test]
async fn a_pool_leaves_the_trace_of_its_locks_for_the_database_that_it_uses() {
    for (path, selected) in [("2", None), ("", Some(2))] {
        let server = RedisServer::start().await;
        let cached = async || {
            let mut redis = server.connection().await;
            let info: String = cmd("INFO").arg("memory").query_async(&mut redis).await.unwrap();
            info.lines()
                .find(|line| line.starts_with("number_of_cached_scripts"))
                .unwrap()
                .to_owned()
        };

        locked(&plain(pool(&format!("{}{path}", server.url()), selected))).await.release().await;
        let of_pool = cached().await;
        // A process that may not run `CLIENT INFO` misses the `SELECT`, and looks for database 0.
        for database in [2, 0] {
            locked(&plain(format!("{}{database}", server.url()))).await.release().await;
            assert_eq!(cached().await, of_pool, "the trace of database {database}");
        }
    }
}

#[tokio::test]
async fn the_error_for_a_pool_with_another_database_than_the_one_that_is_set_names_both() {
    let server = RedisServer::start().await;
    let on = |path: &str, selected| pool(&format!("{}{path}", server.url()), selected);
    for (pooled, set) in [
        (Server::from(on("2", None)).database(0), 0),
        (Server::from(on("2", None)).database(1), 1),
        (Server::from(on("", Some(2))).database(1), 1),
        (Server::from(server.url()).pool(on("2", None)), 0),
        (Server::from(server.url()).pool(on("", Some(2))), 0),
        (Server::from(on("", Some(2))).database(0), 0),
    ] {
        let text = format!(
            "the pool uses database 2, and {set} is set: give the pool and its `Server` \
             the database of the processes that share these locks"
        );
        refusal(&plain(pooled), &text).await;
    }
}

#[tokio::test]
async fn errors_name_a_pool_in_words_and_no_majority_of_its_server() {
    let server = RedisServer::start().await;

    // Without a history of its commands, a new server has to wait for the whole quarantine.
    server.run(&["SCRIPT", "FLUSH"]).await;
    let pooled = guarded(pool(&server.url(), None));
    let quarantined = refusal(&pooled, "(the Redis pool: quarantined").await;
    let other = guarded_config([server.url()]).max_readers(8).build().unwrap();
    let differs = refusal(&Redlock::new(other), "used by processes with a Redis pool,").await;
    server.kill();
    let down = refusal(&pooled, "the server did not vote").await;

    for error in [quarantined, differs, down] {
        assert!(!error.contains("majority") && !error.contains("pool:0"), "{error}");
    }
}

/// Servers store it, and processes of the last release compare it.
#[tokio::test]
async fn the_stored_name_of_a_pool_never_changes() {
    for (path, set, stored) in [("", None, "pool:0/0"), ("2", Some(2), "pool:0/2")] {
        let server = RedisServer::start().await;
        let url = format!("{}{path}", server.url());
        let pooled = set.into_iter().fold(Server::from(pool(&url, None)), Server::database);
        provision(&guarded(pooled)).await;
        let pool = pool(&url, None);

        let mut redis =
            eventually(HANG, "a connection", async || pool.dedicated_connection().await).await;
        redis.set_response_timeout(HANG);
        let keys: Vec<String> = cmd("KEYS").arg("*node").query_async(&mut redis).await.unwrap();
        let config: String =
            cmd("HGET").arg(&keys).arg("config").query_async(&mut redis).await.unwrap();

        assert_eq!(config, format!("ring xxh3, servers {stored}"));
    }
}

#[tokio::test]
async fn a_login_or_tls_beside_a_pool_logs_a_warning_without_the_secret() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let server = RedisServer::start().await;
    let named = || Server::from(server.url());
    let build = |named: Server| {
        Config::servers([named.pool(pool(&server.url(), None))]).key_prefix("").build().unwrap()
    };

    build(named());
    assert_eq!(log.text(), "");

    for (named, ignored) in [
        (named().auth("s3cret"), "password"),
        (Server::from("redis://s3cret:s3cret@127.0.0.1"), "username, password"),
        (named().password_file("/s3cret"), "password"),
        (named().ssl(true), "TLS"),
        (named().tls_ca("s3cret"), "TLS"),
    ] {
        build(named);
        let lines = log.lines("have no effect");
        let end = format!("ignored={ignored}");
        assert!(lines.last().is_some_and(|line| line.ends_with(&end)), "{lines:?}");
    }

    assert_eq!(log.lines("have no effect").len(), 5);
    assert!(!log.text().contains("s3cret"), "{}", log.text());
}
