//! A Redis server, a provider and the processes of workers.

use std::fs;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, UNIX_EPOCH};

use redlock_tests::{HANG, RedisServer, clean_command, eventually, provision};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tower_redlock::{Config, Redlock};

use crate::provider::Provider;

/// The key of a crashed or failed run stays locked for this time, which is 30 seconds by default.
const MAX_TTL: Duration = Duration::from_secs(10);

pub struct Shop {
    /// The settings `SHOP` and `FIRST_DAY` of the workers that start from now on.
    pub name: &'static str,
    pub first_day: u64,
    pub redis: RedisServer,
    pub provider: Provider,
    provider_url: String,
}

impl Shop {
    pub async fn start() -> Self {
        let redis = RedisServer::options().config("appendonly", "yes").start().await;
        let config = Config::servers([redis.url()]).key_prefix("locks:").max_ttl(MAX_TTL);
        provision(&Redlock::new(config.server_deadline(Duration::from_secs(4)).build().unwrap()))
            .await;
        let provider = Provider::default();
        let provider_url = provider.serve().await;
        let today = UNIX_EPOCH.elapsed().unwrap().as_secs() / (24 * 60 * 60);
        provider.books().today = today;
        Self { name: "shop", first_day: today, redis, provider, provider_url }
    }

    pub fn two_workers(&self) -> [Worker; 2] {
        [0, 1].map(|number| self.worker(number))
    }

    pub fn worker(&self, number: usize) -> Worker {
        let mut command = command();
        command.env("SHOP", self.name);
        command.env("FIRST_DAY", self.first_day.to_string());
        command.env("REDIS_URL", self.redis.url());
        command.env("PROVIDER_URL", format!("{}/{number}", self.provider_url));
        command.env("PROVIDER_LAG_SECONDS", "0");
        command.env("REDLOCK_SERVERS", self.redis.url());
        command.env("REDLOCK_KEY_PREFIX", "locks:");
        command.env("REDLOCK_SERVER_DEADLINE", "4s");
        command.env("REDLOCK_MAX_TTL", format!("{}s", MAX_TTL.as_secs()));
        Worker::start(&mut command)
    }

    pub async fn send(&self, id: &str, cents: u64) {
        self.send_json(json!({ "id": id, "customer": "alice", "cents": cents })).await;
    }

    pub async fn send_json(&self, invoice: Value) {
        self.redis.run(&["XADD", "invoices", "*", "invoice", &invoice.to_string()]).await;
    }

    /// Returns the keys of the messages that are postponed.
    pub async fn postponed(&self) -> Vec<String> {
        self.redis.try_run("KEYS invoices:postponed:*").await.unwrap()
    }

    /// Keeps delivering all messages without their delays, until `has_happened`.
    pub async fn redeliver_until(&self, what: &str, has_happened: impl AsyncFn() -> bool) {
        eventually(HANG, what, async || {
            for key in self.postponed().await {
                self.redis.run(&["DEL", &key]).await;
                self.redis.run(&["XGROUP", "SETID", "invoices", "workers", "0"]).await;
            }
            has_happened().await
        })
        .await;
    }

    /// Returns the number of messages that are not acknowledged.
    pub async fn queued(&self) -> usize {
        self.redis.try_run("XLEN invoices").await.unwrap()
    }

    pub async fn dead_letters(&self) -> usize {
        self.redis.try_run("XLEN invoices:dead").await.unwrap()
    }

    pub async fn all_acknowledged(&self) {
        eventually(HANG, "all messages to be acknowledged", async || self.queued().await == 0)
            .await;
    }
}

pub fn command() -> Command {
    let mut command = clean_command(env!("CARGO_BIN_EXE_worker"));
    command.env("NO_COLOR", "1");
    command
}

/// A process that is killed when it is dropped.
pub struct Worker {
    process: Child,
    log: NamedTempFile,
}

impl Worker {
    pub fn start(command: &mut Command) -> Self {
        let log = NamedTempFile::new().unwrap();
        let process = command.stdout(log.reopen().unwrap()).spawn().unwrap();
        Self { process, log }
    }

    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap()).into_owned()
    }

    pub async fn logged(&self, text: &str) {
        eventually(HANG, text, async || self.log().contains(text)).await;
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    pub async fn exit_status(&mut self) -> ExitStatus {
        eventually(HANG, "the worker to exit", async || self.process.try_wait().unwrap()).await
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        if std::thread::panicking() {
            eprintln!("the log of a worker:\n{}", self.log());
        }
    }
}
