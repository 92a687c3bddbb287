//! The CLI and a queue worker of the last release, on the records of this version.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, Postgres, RedisServer, clean_command, eventually, provision};
use serde_json::json;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tower_redlock::IdempotencyLayer;
use tower_redlock::once::{ErrorKind, Once, Status};
use tower_redlock::records::{Persistence, RecordStore, RedisRecords};

use super::runs::{FIRST_RUN, crash};
use super::{CENTS, call, interrupt, invoices, settle_as_not_done};
use crate::records::{HOUR, PREFIX, Shop, pay, table};
use crate::{ended, program_started_by, with_servers};

fn released(name: &str) -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    let program = target.join("released/debug").join(name);
    assert!(program.exists(), "{} is missing: run scripts/build-released", program.display());
    program
}

async fn check_the_released_cli(shop: &Shop, store: impl RecordStore + Clone, url: &str) {
    let cli = async |arguments: &[&str]| {
        let arguments = [&["records"], arguments].concat();
        let mut command =
            program_started_by(&released("redlock"), &["env"], &shop.fleet, &arguments);
        command.env("REDLOCK_KEY_PREFIX", PREFIX).env("IDEMPOTENCY_STORE", url);
        ended(command).await
    };
    let invoices = invoices(shop, store.clone());
    let layer = IdempotencyLayer::new(shop.redlock.clone(), store.clone());
    let app = shop.app(layer.shared_between_callers().rerun_after(Duration::from_mins(70)));
    let begin_delay = async |key| {
        shop.handle(&app, key, 504).await;
        shop.handle(&app, key, 409).await
    };
    let done = [
        interrupt(shop, &invoices, "paid").await,
        crash(&store, "crashed", HOUR, FIRST_RUN).await.to_string(),
        begin_delay("charged").await,
    ];
    let not_done = [interrupt(shop, &invoices, "unpaid").await, begin_delay("lost").await];

    let listed = cli(&["list"]).await;
    assert_eq!(listed.code, Some(0), "{listed:?}");
    assert!(listed.stdout.contains("label: \"invoices paid\""), "{listed:?}");
    for id in done.iter().chain(&not_done) {
        assert!(listed.stdout.contains(id), "{listed:?}");
        assert_eq!(cli(&["show", "--json", id]).await.json()["state"], "unfinished");
    }

    for id in &done {
        let settled = cli(&["settle", "--done", id]).await;
        assert_eq!(settled.code, Some(0), "{settled:?}");
    }
    for id in &not_done {
        settle_as_not_done(async |settle| cli(&[settle, &[id]].concat()).await).await;
    }

    assert_eq!(call(&invoices, "paid").await, Err(ErrorKind::AlreadyDone));
    assert_eq!(call(&invoices, "crashed").await, Err(ErrorKind::AlreadyDone));
    assert_eq!(call(&invoices, "unpaid").await, Ok(7));
    assert_eq!(pay(&app, "charged").await, 410);
    assert_eq!(pay(&app, "lost").await, 504);
    assert_eq!(cli(&["show", "--json", &not_done[0]]).await.json()["state"], "finished");
}

#[tokio::test]
#[ignore = "needs the programs of scripts/build-released: run by .ci/run"]
async fn the_released_cli_lists_shows_and_settles_calls_and_requests_whose_delay_has_begun() {
    let shop = Shop::start(Safety::Guarded).await;
    let postgres = Postgres::start();
    let url = postgres.url("postgres");

    Box::pin(check_the_released_cli(&shop, shop.store.clone(), "")).await;
    Box::pin(check_the_released_cli(&shop, table(&url).await, &url)).await;
}

/// A `faults --client worker` of the last release, and a `Once` of this version with its settings.
///
/// The worker fails at random, and its queue redelivers a message until a call has returned a
/// receipt. `tests/faults/src/workers/backend.rs` describes the keys of the queue and the provider.
struct Workers {
    locks: Fleet,
    backend: RedisServer,
    current: Once,
    released: Child,
    _folder: TempDir,
}

impl Workers {
    const TTL: Duration = Duration::from_secs(4);

    async fn start() -> Self {
        let locks = Fleet::start(1).await;
        let backend = RedisServer::start().await;
        let config = Config::servers(locks.urls()).key_prefix("").fleet("faults").max_readers(2);
        let config = config.ttl(Self::TTL).max_ttl(Self::TTL).server_deadline(Self::TTL / 4);
        let redlock = Redlock::new(config.build().unwrap());
        provision(&redlock).await;
        let store = RedisRecords::connect(&backend.url(), Persistence::NotRequired).await.unwrap();
        let current = Once::new("invoices", redlock, store, Duration::from_hours(24));

        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("backend-url"), format!("{0} {0}", backend.url())).unwrap();
        let mut worker = Command::from(clean_command(released("faults")));
        worker.args(["client", &Self::job(&locks, folder.path())]);
        worker.stdin(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true);
        Self { locks, backend, current, released: worker.spawn().unwrap(), _folder: folder }
    }

    /// The `Job` of the released program.
    fn job(locks: &Fleet, folder: &Path) -> String {
        let ttl = json!({ "secs": Self::TTL.as_secs(), "nanos": 0 });
        let options = json!({
            "client": "Worker", "tasks": 1, "ttl": ttl, "guard": "On", "lookup": "On",
            "lock": "On", "eviction_check": "On", "default_deadline": false, "growth": false,
            "cluster": false, "name": false, "reshard": false, "servers": 1, "clients": 1,
            "seconds": 0, "keys": 1, "only": [], "every": ttl, "spacing": ttl, "skew": ttl,
            "seed": 1, "cpu": 100, "max_ttl": ttl, "expect_kept_locks": false, "monitor": false,
            "early_release": false, "lose_releases": false, "repeat_clock": false,
        });
        let job = json!({
            "options": options, "name": "released", "urls": locks.urls(), "epoch": 0,
            "groups": "One", "clock_ahead": 0.0, "seed": 1, "port": 0, "folder": folder,
        });
        job.to_string()
    }

    async fn send(&self, invoice: &str) {
        self.backend.run(&["ZADD", "queue", "0", &format!("{invoice}:1")]).await;
    }

    /// Returns the value that a call of the released worker gets for this invoice.
    async fn call_released(&self, invoice: &str) -> u64 {
        self.send(invoice).await;
        let receipt = format!("HGET acknowledged {invoice}:1");
        eventually(HANG, "the acknowledgment", async || {
            self.backend.try_run::<Option<u64>>(&receipt).await.unwrap()
        })
        .await
    }

    /// Returns the value that a call of this version gets, whose work returns `receipt`.
    async fn call_current(&self, invoice: &str, receipt: u64) -> u64 {
        let call = async || self.current.run(invoice, CENTS, async |_| Ok(receipt)).await;
        eventually(HANG, "a value", call).await
    }

    async fn interrupt_current(&self, invoice: &str) {
        eventually(HANG, "an interrupted run", async || {
            let call = self.current.run::<u64, _>(invoice, CENTS, async |_| Err("lost".into()));
            call.await.unwrap_err().kind() == ErrorKind::OutcomeUnknown
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs the programs of scripts/build-released: run by .ci/run"]
async fn each_version_replays_the_calls_of_the_other() {
    let workers = Workers::start().await;

    workers.call_current("1", 7001).await;
    let receipt = workers.call_released("2").await;

    assert_eq!(workers.call_released("1").await, 7001);
    assert_eq!(workers.call_current("2", 7002).await, receipt);
}

#[tokio::test]
#[ignore = "needs the programs of scripts/build-released: run by .ci/run"]
async fn the_last_release_reruns_an_interrupted_call_and_finds_its_charge() {
    let workers = Workers::start().await;
    workers.interrupt_current("1").await;
    let search = format!("search:{}", workers.current.reference("1"));
    workers.backend.run(&["ZADD", &search, "0", "7001"]).await;

    assert_eq!(workers.call_released("1").await, 7001);
    assert_eq!(workers.call_current("1", 7002).await, 7001);
}

#[tokio::test]
#[ignore = "needs the programs of scripts/build-released: run by .ci/run"]
async fn an_interrupted_call_of_the_last_release_is_rerun() {
    let mut workers = Workers::start().await;
    // The provider can't count up from this, so each charge fails.
    workers.backend.run(&["SET", "receipts", "down"]).await;
    workers.send("1").await;
    let is_interrupted = async || workers.current.status("1").await.unwrap() == Status::Interrupted;
    eventually(HANG, "an interrupted run", is_interrupted).await;
    workers.released.kill().await.unwrap();
    let current = workers.current.clone().rerun_after(Duration::ZERO);

    let call = async || current.run("1", CENTS, async |cx| Ok(cx.is_rerun())).await;

    assert!(eventually(HANG, "the rerun", call).await);
}

#[tokio::test]
#[ignore = "needs the programs of scripts/build-released: run by .ci/run"]
async fn the_last_release_reads_a_value_of_settle() {
    let workers = Workers::start().await;
    workers.interrupt_current("1").await;
    let settle = "records settle --done --once invoices 1 --value 7001 \
                  --fleet faults --max-ttl 4s --server-deadline 1s";
    let settle: Vec<_> = settle.split(' ').collect();

    eventually(HANG, "the lock", async || {
        let mut command = with_servers(&workers.locks, &settle);
        command.env("IDEMPOTENCY_STORE", workers.backend.url()).env("REDLOCK_MAX_READERS", "2");
        let settled = ended(command).await;
        assert_ne!(settled.code, Some(64), "{settled:?}");
        if settled.code == Some(0) { Ok(()) } else { Err(format!("{settled:?}")) }
    })
    .await;

    assert_eq!(workers.call_released("1").await, 7001);
}
