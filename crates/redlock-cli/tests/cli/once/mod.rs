//! `redlock once`.

mod arguments;
#[cfg(target_os = "linux")]
mod machines;
mod outages;
mod outcomes;
#[cfg(feature = "sql")]
mod printed;
mod settling;
mod stores;

use std::fs;
use std::time::Duration;

use redlock_core::Redlock;
use redlock_tests::{Fleet, HANG, RedisServer, clean_command, eventually, guarded_config};
use tempfile::TempDir;
use tokio::process::Command;
use tower_redlock::once::{Once, Status};
use tower_redlock::records::{Persistence, RedisRecords};

use super::{Ended, Running, answered, ended, with_servers};

/// A job that prints a line, and then waits for [`Site::open_gate`].
const GATED: &str = "echo started; until [ -e gate ]; do sleep 0.05; done";

/// Starts servers that `redlock once` accepts as its store.
pub(crate) async fn durable_fleet(servers: usize) -> Fleet {
    Fleet::start_with(servers, RedisServer::options().config("appendonly", "yes")).await
}

/// What the machines of a test share: a lock server, a store, and the folder in which jobs run.
struct Site {
    fleet: Fleet,
    /// The value of `IDEMPOTENCY_STORE`. If it is empty, the records are on the lock server.
    store: String,
    max_ttl: &'static str,
    folder: TempDir,
}

impl Site {
    /// Its locks outlast a slow test.
    async fn start() -> Self {
        Self::with_max_ttl("5m").await
    }

    async fn with_max_ttl(max_ttl: &'static str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let site = Self { fleet: durable_fleet(1).await, store: String::new(), max_ttl, folder };
        assert_eq!(answered(|| site.redlock(&["provision"])).await.code, Some(0));
        site
    }

    fn redlock(&self, arguments: &[&str]) -> Command {
        let mut command = with_servers(&self.fleet, arguments);
        command.env("REDLOCK_MAX_TTL", self.max_ttl).env("IDEMPOTENCY_STORE", &self.store);
        command.current_dir(&self.folder);
        command
    }

    /// `redlock once` with these words before the `--`, and a script as its job.
    fn once(&self, words: &str, script: &str) -> Command {
        let mut command = self.redlock(&["once"]);
        command.args(words.split(' ')).args(["--", "sh", "-c", script]);
        command
    }

    /// Starts a job, and waits for its first line.
    async fn running(&self, words: &str, script: &str) -> Running {
        let mut running = Running::start(self.once(words, script));
        assert_eq!(running.line().await, "started");
        running
    }

    fn open_gate(&self) {
        fs::write(self.folder.path().join("gate"), "").unwrap();
    }

    /// The `Once` with which a Rust program shares the records in Redis.
    async fn in_rust(&self, name: &str) -> Once {
        let max_ttl = humantime::parse_duration(self.max_ttl).unwrap();
        let config = guarded_config(self.fleet.urls()).ttl(max_ttl).max_ttl(max_ttl);
        let redlock = Redlock::new(config.server_deadline(max_ttl / 4).build().unwrap());
        let url = if self.store.is_empty() { self.fleet[0].url() } else { self.store.clone() };
        let connect = async || RedisRecords::connect(&url, Persistence::Required).await;
        Once::new(name, redlock, eventually(HANG, "the store", connect).await, Duration::MAX)
    }

    async fn status(&self, name: &str, key: &str) -> Status {
        let once = self.in_rust(name).await;
        eventually(HANG, "the status", async || once.status(key).await).await
    }
}

/// The end of a start whose key is done.
fn silent_success() -> Ended {
    Ended { code: Some(0), stdout: String::new(), stderr: String::new() }
}

/// The printed `records settle` with this option, in a shell that has no settings.
fn pasted(message: &str, option: &str) -> Command {
    let line = message.lines().find(|line| line.contains(&format!(" settle {option} ")));
    let mut shell = Command::from(clean_command("sh"));
    shell.args(["-c", line.expect(message)]).kill_on_drop(true);
    shell
}

/// Runs a pasted command. It is repeated while the record is locked or recent, because a test is
/// faster than an operator.
async fn settle(command: impl Fn() -> Command) {
    eventually(HANG, "the record to be settled", async || {
        let settled = ended(command()).await;
        assert!(matches!(settled.code, Some(0 | 69 | 75)), "{settled:?}");
        if settled.code == Some(0) { Ok(()) } else { Err(format!("{settled:?}")) }
    })
    .await;
}
