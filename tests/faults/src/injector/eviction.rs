//! A cache that shares a server with the locks, and fills it until the server evicts them.
//!
//! The cache has its own database. A server evicts from all databases, and the checks see only
//! that of the locks.

use std::time::Duration;

use futures_util::future::join_all;
use redis::aio::MultiplexedConnection;
use redis::{RedisResult, cmd, pipe};
use redlock_core::Redlock;
use redlock_tests::{RedisServer, ServerOptions, Stamp};
use tokio::time::{Instant, sleep};

use super::{BRIEF, Scene, until};
use crate::Fault;

/// The memory limit of servers that may evict, in bytes.
const LIMIT: u64 = 8 << 20;

/// The policy of these servers after their start, which is the default of most managed services.
const POLICY: &str = "volatile-lru";

const CACHE_DATABASE: u8 = 1;

/// The size of a value in the cache, and the number of values that are written at once.
const VALUE: u64 = 32 << 10;
const BATCH: u64 = 32;

/// The pause between two batches after the server has begun to evict locks.
const PAUSE: Duration = Duration::from_millis(20);

/// A record without a held lock has at most this many bytes. The sweep hurries only while it finds
/// many ended entries.
pub(crate) const SMALL_RECORD: usize = 512 << 10;

/// The time limit for a record to become small. The sweep takes 64 steps, at least one in a second.
const SWEEP: Duration = Duration::from_secs(90);

/// Gives a server a memory limit and an eviction policy.
pub(crate) fn evicting(server: ServerOptions, policy: Option<&str>) -> ServerOptions {
    server.maxmemory(LIMIT, policy.unwrap_or(POLICY))
}

impl Scene {
    /// Keeps all servers full for a time. Returns the number of evicted keys that were not of the
    /// cache.
    pub(crate) async fn keep_full(&self, lasts: Duration) -> u64 {
        let end = Instant::now() + lasts;
        let fill = async |server| {
            let mut cache = Cache::on(server).await?;
            cache.write_until(end).await?;
            cache.other_evictions().await
        };
        let evicted = join_all(self.fleet.iter().map(fill)).await;
        evicted.into_iter().map(|evicted| evicted.expect("the cache can be written")).sum()
    }

    /// Keeps an `idle` process connected until all records are small. Returns the bytes of the
    /// largest one.
    pub(crate) async fn record_afterwards(&self, idle: Redlock) -> usize {
        let deadline = Instant::now() + SWEEP;
        loop {
            let _connects = idle.health().await;
            let sizes = self.fleet.iter().map(async |server| {
                let size = server.try_run::<Option<usize>>("MEMORY USAGE {redlock}:node SAMPLES 0");
                size.await.expect("the server answers").unwrap_or_default()
            });
            let largest = join_all(sizes).await.into_iter().max().unwrap_or_default();
            if largest <= SMALL_RECORD || Instant::now() >= deadline {
                return largest;
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Fills a server while it has locks, and empties the cache afterwards.
    pub(super) async fn evict(&self, fault: &Fault) -> RedisResult<()> {
        let server = &self.fleet[fault.server];
        let is_locked = || async { server.try_keys().await.is_ok_and(|keys| !keys.is_empty()) };
        until(BRIEF, is_locked, "no lock was held").await?;
        let policy = if fault.to_server { "allkeys-lru" } else { POLICY };
        server.try_run::<()>(&format!("CONFIG SET maxmemory-policy {policy}")).await?;
        let mut cache = Cache::on(server).await?;
        let pressure = async {
            let pressed = cache.press(fault.lasts / 2).await;
            cache.empty().await.and(pressed)
        };
        let from = Stamp::now();
        let evicted = match policy {
            // The counters have no time to live. So they stay, and still have to order the tokens.
            POLICY => pressure.await,
            _ => self.losing(fault.server, pressure).await,
        };
        self.counter_losses.votes_again(fault.server, from, self.ttl);
        evicted
    }

    /// Lets a server refuse writes for a while, without evicting anything.
    pub(super) async fn run_out_of_memory(&self, fault: &Fault) -> RedisResult<()> {
        let set = async |setting: &str| {
            self.fleet[fault.server].try_run::<()>(&format!("CONFIG SET {setting}")).await
        };
        set("maxmemory-policy noeviction").await?;
        set("maxmemory 1").await?;
        sleep(fault.lasts).await;
        if !self.may_evict {
            return set("maxmemory 0").await;
        }
        set(&format!("maxmemory {LIMIT}")).await?;
        set(&format!("maxmemory-policy {POLICY}")).await
    }

    /// Deletes the cache that a server may have copied from another one. Otherwise the server would
    /// stay full.
    pub(super) async fn delete_copied_cache(&self, server: &RedisServer) -> RedisResult<()> {
        if self.may_evict { Cache::on(server).await?.empty().await } else { Ok(()) }
    }
}

struct Cache {
    connection: MultiplexedConnection,
    written: u64,
}

impl Cache {
    async fn on(server: &RedisServer) -> RedisResult<Self> {
        let mut connection = server.connection().await;
        cmd("SELECT").arg(CACHE_DATABASE).exec_async(&mut connection).await?;
        Ok(Self { connection, written: 0 })
    }

    /// Writes until the server has evicted a key that is not of the cache, and then for `lasts`.
    async fn press(&mut self, lasts: Duration) -> RedisResult<()> {
        let before = self.other_evictions().await?;
        let deadline = Instant::now() + BRIEF;
        while self.other_evictions().await? <= before {
            if Instant::now() >= deadline {
                return Err((redis::ErrorKind::Io, "no lock was evicted").into());
            }
            self.write().await?;
        }
        self.write_until(Instant::now() + lasts).await
    }

    async fn write_until(&mut self, end: Instant) -> RedisResult<()> {
        while Instant::now() < end {
            self.write().await?;
            sleep(PAUSE).await;
        }
        Ok(())
    }

    async fn write(&mut self) -> RedisResult<()> {
        let mut batch = pipe();
        for number in self.written..self.written + BATCH {
            // This makes a large value without sending it.
            batch.cmd("SETRANGE").arg(number).arg(VALUE - 1).arg("x");
            batch.cmd("EXPIRE").arg(number).arg(3600);
        }
        self.written += BATCH;
        batch.exec_async(&mut self.connection).await
    }

    /// The number of evicted keys, less those that are missing in the cache.
    async fn other_evictions(&mut self) -> RedisResult<u64> {
        let mut read = pipe();
        read.atomic().cmd("INFO").arg("stats").cmd("DBSIZE");
        let (info, left): (String, u64) = read.query_async(&mut self.connection).await?;
        let field = info.lines().find_map(|line| line.strip_prefix("evicted_keys:"));
        let evicted: u64 = field.and_then(|count| count.parse().ok()).expect("a count");
        Ok((evicted + left).saturating_sub(self.written))
    }

    async fn empty(&mut self) -> RedisResult<()> {
        cmd("FLUSHDB").arg("SYNC").exec_async(&mut self.connection).await
    }
}
