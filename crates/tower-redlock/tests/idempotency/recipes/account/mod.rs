//! The recipe "Lock, then load" of the guide to keys, on SQLite and a real lock server.

use axum::{Router, routing::post};
use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_tests::{Fleet, HANG, Log, assert_printed, own_process, plain_config};
use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};
use tempfile::TempDir;
use tower_redlock::RedlockLayer;
use tower_redlock::idempotency::{IdempotencyLayer, MemoryRecords, Unfinished};
use tracing::Level;

use crate::support::{Gate, send};

include!("printed.rs");

/// A lock server, and a database with the account 7.
struct Bank {
    fleet: Fleet,
    pool: SqlitePool,
    _folder: TempDir,
}

impl Bank {
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let file = SqliteConnectOptions::new().filename(folder.path().join("bank.db"));
        let file = file.create_if_missing(true).busy_timeout(HANG).pragma("synchronous", "OFF");
        let pool = SqlitePoolOptions::new().acquire_timeout(HANG).connect_with(file).await.unwrap();
        let bank = Self { fleet: Fleet::start(1).await, pool, _folder: folder };
        bank.run("CREATE TABLE accounts AS SELECT 7 AS id, 0 AS spent, 0 AS version").await;
        bank
    }

    async fn run(&self, statement: &'static str) {
        sqlx::query(statement).execute(&self.pool).await.unwrap();
    }

    async fn spent(&self) -> i64 {
        sqlx::query_scalar("SELECT spent FROM accounts").fetch_one(&self.pool).await.unwrap()
    }

    fn redlock(&self) -> Redlock {
        Redlock::new(plain_config(self.fleet.urls()).server_deadline(HANG).build().unwrap())
    }

    fn routes(&self) -> Router {
        Router::new().route("/{account}", post(spend)).with_state(self.pool.clone())
    }

    fn locks(&self) -> RedlockLayer {
        RedlockLayer::scope_only(self.redlock())
    }

    fn once(&self) -> IdempotencyLayer<MemoryRecords> {
        IdempotencyLayer::new(self.redlock(), MemoryRecords::new()).shared_between_callers()
    }

    /// Asserts that a request books once, after a held key and a failed load have refused it.
    async fn assert_retries_run(&self, app: &Router) {
        let before = self.spent().await;
        let other = self.redlock();
        let held = other.lock("account:7").await.unwrap();
        assert_eq!(status(app, "/7").await, 423);
        held.release().await;
        self.run("ALTER TABLE accounts RENAME TO gone").await;
        assert_eq!(status(app, "/7").await, 503);
        self.run("ALTER TABLE gone RENAME TO accounts").await;
        assert_eq!(status(app, "/7").await, 200);
        assert_eq!(status(app, "/8").await, 404);
        assert_eq!(status(app, "/seven").await, 400);
        assert_eq!(self.spent().await, before + 1);
    }
}

async fn status(app: &Router, path: &str) -> StatusCode {
    send(app.clone(), http::Request::post(path).header("idempotency-key", path)).await.status()
}

#[test]
fn the_guide_has_the_account_that_is_tested() {
    assert_printed(include_str!("../../../../src/guide/keys.md"), include_str!("printed.rs"));
}

#[tokio::test]
async fn an_account_that_locks_and_then_loads_books_every_request_of_two_instances() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let bank = Bank::start().await;
    let instances = [(); 2].map(|()| bank.routes().layer(bank.locks().wait(HANG)));

    let requests = instances.iter().cycle().take(20).map(|app| status(app, "/7"));

    assert_eq!(join_all(requests).await, [200; 20]);
    assert_eq!(bank.spent().await, 20);
    assert_eq!(log.lines("may be stale"), [""; 0]);
    assert_eq!(log.lines("in two ways"), [""; 0]);
}

#[tokio::test]
async fn an_account_that_is_held_unreadable_or_missing_books_nothing() {
    let bank = Bank::start().await;
    bank.assert_retries_run(&bank.routes().layer(bank.locks())).await;
}

#[tokio::test]
async fn an_idempotent_request_runs_once_after_its_account_was_held_and_unreadable() {
    let bank = Bank::start().await;
    for app in [
        bank.routes().layer(bank.once()),
        bank.routes().layer(bank.locks()).layer(bank.once()),
        bank.routes().layer(bank.once()).layer(bank.locks()),
    ] {
        bank.assert_retries_run(&app).await;
        assert_eq!(status(&app, "/7").await, 200);
    }
    assert_eq!(bank.spent().await, 3);
}

#[tokio::test]
async fn a_refused_write_is_logged_and_its_retry_books_once() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let bank = Bank::start().await;
    let gate = Gate::default();
    let pass = gate.handler();
    let slow = async move |pool, record, account| {
        pass().await;
        spend(pool, record, account).await
    };
    let app = Router::new().route("/{account}", post(slow)).with_state(bank.pool.clone());
    let app = app.layer(bank.once());
    let with_another_key = bank.routes().layer(bank.locks().tenant(|_: &Parts| "acme"));

    let overtake = async {
        gate.entered().await;
        assert_eq!(status(&with_another_key, "/7").await, 200);
        gate.open();
    };

    assert_eq!(tokio::join!(status(&app, "/7"), overtake).0, 409);
    assert_eq!(bank.spent().await, 1);
    assert_eq!(log.lines("the write was refused").len(), 1);
    assert_eq!([status(&app, "/7").await, status(&app, "/7").await], [200; 2]);
    assert_eq!(bank.spent().await, 2);
}

#[tokio::test]
async fn a_write_that_is_committed_but_ends_in_an_error_is_not_repeated() {
    let bank = Bank::start().await;
    // `FAIL` keeps the changes that the statement has made.
    bank.run(
        "CREATE TRIGGER fail AFTER UPDATE OF spent ON accounts
         BEGIN SELECT RAISE(FAIL, 'the reply is lost'); END",
    )
    .await;
    let app = bank.routes().layer(bank.once().on_unfinished(Unfinished::PassToHandler));
    assert_eq!(status(&app, "/7").await, 500);
    bank.run("DROP TRIGGER fail").await;
    assert_eq!(status(&app, "/7").await, 409);

    // No refusal of a retry makes the layer forget the first attempt.
    let other = bank.redlock();
    let held = other.lock("account:7").wait(HANG).await.unwrap();
    assert_eq!(status(&app, "/7").await, 423);

    held.release().await;
    for (damage, refusal, repair) in [
        ("ALTER TABLE accounts RENAME TO gone", 503, "ALTER TABLE gone RENAME TO accounts"),
        ("UPDATE accounts SET id = 8", 404, "UPDATE accounts SET id = 7"),
    ] {
        bank.run(damage).await;
        assert_eq!(status(&app, "/7").await, refusal);
        bank.run(repair).await;
        assert_eq!(status(&app, "/7").await, 409);
    }

    assert_eq!(bank.spent().await, 1);
}

/// The version of such a load was never stored, so the next writer raises the row to that version.
#[tokio::test]
async fn a_load_whose_commit_fails_overwrites_no_update() {
    let bank = Bank::start().await;
    let gate = Gate::default();
    // A deferred constraint fails in the commit, after the statement has returned its row.
    bank.run(
        "CREATE TABLE orphans
             (id PRIMARY KEY, parent REFERENCES orphans DEFERRABLE INITIALLY DEFERRED);
         CREATE TRIGGER fail AFTER UPDATE ON accounts BEGIN INSERT INTO orphans VALUES (1, 2); END",
    )
    .await;
    let pass = gate.handler();
    let slow = async move |pool, record, account: Result<Account, Response>| {
        pass().await;
        match account {
            Ok(account) => spend(pool, record, account).await,
            Err(response) => response,
        }
    };
    let app = Router::new().route("/{account}", post(slow)).with_state(bank.pool.clone());
    let app = app.layer(bank.once());

    let overtake = async {
        gate.entered().await;
        bank.run("DROP TRIGGER fail").await;
        bank.run("UPDATE accounts SET spent = spent + 10, version = version + 1").await;
        gate.open();
    };
    let first = tokio::join!(status(&app, "/7"), overtake).0;
    let retry = status(&app, "/7").await;

    assert_eq!(first, 503);
    assert_eq!(retry, 200);
    assert_eq!(bank.spent().await, 11);
}
