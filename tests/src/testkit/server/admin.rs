//! Inspects and changes a server, whatever password or ACL the test configured.

use std::collections::BTreeMap;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, Cmd, FromRedisValue, RedisResult, TlsCertificates, cmd,
};
use redlock_core::Key;

use super::{Address, Admin, RedisServer, ServerOptions};
use crate::{HANG, eventually};

/// The user of the test kit. Tests may change the default user freely.
pub(super) const ACL: &str = "redlock-harness on >redlock-harness ~* &* +@all";
/// The name of that user, which is also its password.
pub(crate) const HARNESS: &str = "redlock-harness";
const CREDENTIALS: &str = "redlock-harness:redlock-harness";

/// Commands that run as a user with all rights.
impl RedisServer {
    /// Opens a connection with all rights.
    pub async fn connection(&self) -> MultiplexedConnection {
        connect(&self.options, &self.address).await.expect("the server accepts the harness")
    }

    /// The number of connections of all clients except the test kit.
    pub async fn connections(&self) -> usize {
        let list: String = self.ask(cmd("CLIENT").arg("LIST")).await;
        list.lines().filter(|line| line.contains(" user=default ")).count()
    }

    /// The names of all keys in database 0, sorted. Expired keys and the bookkeeping of the guarded
    /// mode are left out.
    pub async fn keys(&self) -> Vec<String> {
        self.try_keys().await.unwrap_or_else(|error| panic!("KEYS: {error}"))
    }

    /// Like [`keys`](Self::keys), for a server that may not answer.
    ///
    /// # Errors
    ///
    /// When the server does not answer.
    pub async fn try_keys(&self) -> RedisResult<Vec<String>> {
        let mut keys: Vec<String> = self.try_ask(cmd("KEYS").arg("*")).await?;
        keys.retain(|key| !key.contains(Key::RESERVED));
        keys.sort();
        Ok(keys)
    }

    /// The value of a key.
    pub async fn get(&self, key: &str) -> Option<String> {
        self.ask(cmd("GET").arg(key)).await
    }

    /// The time to live of a key. `None` if there is no key, [`Duration::MAX`] if it never expires.
    pub async fn pttl(&self, key: &str) -> Option<Duration> {
        match self.ask::<i64>(cmd("PTTL").arg(key)).await {
            -2 => None,
            left => Some(u64::try_from(left).map_or(Duration::MAX, Duration::from_millis)),
        }
    }

    /// Sets a key as another program would.
    pub async fn set_foreign(&self, key: &str, value: &str, ttl: Duration) {
        let millis = u64::try_from(ttl.as_millis()).expect("a sensible time");
        self.ask::<()>(cmd("SET").arg(key).arg(value).arg("PX").arg(millis)).await;
    }

    /// Runs a command as another program would.
    pub async fn run(&self, command: &[&str]) {
        self.ask::<redis::Value>(cmd(command[0]).arg(&command[1..])).await;
    }

    /// Makes the server a replica of the one on this port of 127.0.0.1, and waits until it has its
    /// data.
    pub async fn follow(&self, port: u16) {
        self.run(&["REPLICAOF", "127.0.0.1", &port.to_string()]).await;
        eventually(HANG, "the replica to follow", async || {
            let replication: String = self.ask(cmd("INFO").arg("replication")).await;
            replication.contains("master_link_status:up")
        })
        .await;
    }

    /// Makes a replica a primary.
    pub async fn promote(&self) {
        self.run(&["REPLICAOF", "NO", "ONE"]).await;
    }

    /// Deletes a key.
    pub async fn delete(&self, key: &str) {
        self.ask::<i64>(cmd("DEL").arg(key)).await;
    }

    /// The calls of each command, by its lower-case name, with subcommands as `config|get`.
    /// Commands that scripts run are counted too.
    pub async fn command_stats(&self) -> BTreeMap<String, u64> {
        self.try_command_stats().await.unwrap_or_else(|error| panic!("INFO: {error}"))
    }

    pub(crate) async fn try_command_stats(&self) -> RedisResult<BTreeMap<String, u64>> {
        let info: String = self.try_ask(cmd("INFO").arg("commandstats")).await?;
        Ok(info
            .lines()
            .filter_map(|line| {
                let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
                Some((name.to_owned(), rest.split(',').next()?.parse().ok()?))
            })
            .collect())
    }

    /// The number of reads from connections. A single read may receive many commands. This call
    /// adds one read.
    pub async fn reads_processed(&self) -> u64 {
        let info: String = self.ask(cmd("INFO").arg("stats")).await;
        let field = info.lines().find_map(|line| line.strip_prefix("total_reads_processed:"));
        field.expect("Redis 6 or newer").trim().parse().expect("a number")
    }

    /// The allocated memory in bytes.
    pub async fn used_memory(&self) -> u64 {
        let info: String = self.ask(cmd("INFO").arg("memory")).await;
        let field = info.lines().find_map(|line| line.strip_prefix("used_memory:"));
        field.expect("a Redis server").trim().parse().expect("a number")
    }

    /// Resets all statistics.
    pub async fn config_resetstat(&self) {
        self.ask::<()>(cmd("CONFIG").arg("RESETSTAT")).await;
    }

    /// Changes a setting at run time.
    pub async fn config_set(&self, name: &str, value: &str) {
        self.ask::<()>(cmd("CONFIG").arg("SET").arg(name).arg(value)).await;
    }

    /// Makes the server evict every key that has a time to live. It keeps its memory limit and its
    /// policy.
    pub async fn evict_all(&self) {
        let before: BTreeMap<String, String> =
            self.ask(cmd("CONFIG").arg("GET").arg("maxmemory*")).await;
        self.config_set("maxmemory-policy", "volatile-lru").await;
        self.config_set("maxmemory", "1").await;
        eventually(HANG, "the keys to be evicted", async || {
            let databases: String = self.ask(cmd("INFO").arg("keyspace")).await;
            databases.matches(",expires=").count() == databases.matches(",expires=0,").count()
        })
        .await;
        for name in ["maxmemory", "maxmemory-policy"] {
            self.config_set(name, &before[name]).await;
        }
    }

    /// Flushes all scripts, as a restart or a failover would.
    pub async fn flush_scripts(&self) {
        self.ask::<()>(cmd("SCRIPT").arg("FLUSH")).await;
    }

    /// The command that releases a single lock on this server, in lower case: its own command to
    /// compare and delete if it has one, and otherwise `evalsha`.
    pub async fn release_command(&self) -> &'static str {
        for name in ["delex", "delifeq"] {
            let (known,): (redis::Value,) = self.ask(cmd("COMMAND").arg("INFO").arg(name)).await;
            if known != redis::Value::Nil {
                return name;
            }
        }
        "evalsha"
    }

    async fn ask<T: FromRedisValue>(&self, command: &Cmd) -> T {
        let answer = self.try_ask(command).await;
        answer.unwrap_or_else(|error| panic!("the Redis server on port {}: {error}", self.port()))
    }

    /// Runs a command on a server that may not answer. Its words have one space between them.
    ///
    /// # Errors
    ///
    /// When the server does not answer, or with an error.
    pub async fn try_run<T: FromRedisValue>(&self, command: &str) -> RedisResult<T> {
        let mut words = command.split(' ');
        let name = words.next().unwrap_or_default();
        self.try_ask(cmd(name).arg(words.collect::<Vec<_>>())).await
    }

    /// A single connection serves all calls, so that inspection changes the counters little.
    pub(crate) async fn try_ask<T: FromRedisValue>(&self, command: &Cmd) -> RedisResult<T> {
        if !self.is_running() {
            let problem = (redis::ErrorKind::Io, "the server is killed or paused");
            return Err(problem.into());
        }
        let kept = self.state.lock().admin.clone();
        if let Some(Admin(mut connection)) = kept {
            match command.query_async(&mut connection).await {
                // The connection has ended: the test ran CLIENT KILL, or continues in another
                // runtime.
                Err(error) if error.is_io_error() && !error.is_timeout() => {}
                answer => return answer,
            }
        }
        let mut connection = connect(&self.options, &self.address).await?;
        let answer = command.query_async(&mut connection).await;
        self.state.lock().admin = Some(Admin(connection));
        answer
    }
}

pub(super) async fn connect(
    options: &ServerOptions,
    address: &Address,
) -> RedisResult<MultiplexedConnection> {
    let client = match &address.certificates {
        Some(certificates) if options.is_tls_only() => {
            let port = address.tls_port.unwrap_or_default();
            let trust = TlsCertificates {
                client_tls: None,
                root_cert: Some(certificates.ca_pem().as_bytes().to_vec()),
            };
            Client::build_with_tls(format!("rediss://{CREDENTIALS}@127.0.0.1:{port}/"), trust)?
        }
        _ => Client::open(format!("redis://{CREDENTIALS}@127.0.0.1:{}/", address.port))?,
    };
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(HANG))
        .set_response_timeout(Some(HANG));
    client.get_multiplexed_async_connection_with_config(&config).await
}

/// Fails while the server loads its data.
pub(super) async fn has_loaded(admin: &mut MultiplexedConnection) -> RedisResult<()> {
    cmd("DBSIZE").exec_async(admin).await
}

/// The process id of the server behind a connection, because another server may have taken the
/// port.
pub(super) async fn process_id(connection: &mut MultiplexedConnection) -> RedisResult<u32> {
    let info: String = cmd("INFO").arg("server").query_async(connection).await?;
    let field = info.lines().find_map(|line| line.strip_prefix("process_id:"));
    Ok(field.and_then(|pid| pid.trim().parse().ok()).unwrap_or_default())
}
