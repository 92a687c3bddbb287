//! The recipe "Lock, then load" of the guide to keys, on SQLite and a real lock server.

use axum::{Router, routing::post};
use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_tests::{Fleet, HANG, Log, assert_printed, own_process, plain_config};
use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};
use tempfile::TempDir;
use tower_redlock::RedlockLayer;
use tower_redlock::idempotency::{IdempotencyLayer, MemoryRecords};
use tracing::Level;

use crate::support::{Gate, send};

// The recipe begins.
use axum::RequestPartsExt;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::{StatusCode, request::Parts};
use axum::response::{IntoResponse, Response};
use redlock_core::Key;
use sqlx::SqlitePool;
use tower_redlock::{LockResource, Locked, idempotency::PendingRecord};

#[derive(serde::Deserialize)]
struct AccountId {
    account: i64,
}

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.account))
    }
}

/// A row that was loaded under its lock. The layer holds the lock until the response is ready.
struct Account {
    id: i64,
    spent: i64,
    version: i64,
}

impl FromRequestParts<SqlitePool> for Account {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, pool: &SqlitePool) -> Result<Self, Response> {
        let locked = parts.extract::<Locked<Path<AccountId>>>().await;
        let id = locked.map_err(IntoResponse::into_response)?.account;

        let load = sqlx::query_as(
            "UPDATE accounts SET version = version + 1 WHERE id = $1 RETURNING spent, version",
        );
        match load.bind(id).fetch_optional(pool).await {
            Ok(Some((spent, version))) => Ok(Self { id, spent, version }),
            Ok(None) => Err(StatusCode::NOT_FOUND.into_response()),
            Err(error) => {
                tracing::error!(%error, "the account could not be loaded");
                let record = parts.extract::<Option<PendingRecord>>().await.ok().flatten();
                Err(nothing_done(record, StatusCode::SERVICE_UNAVAILABLE))
            }
        }
    }
}

async fn spend(
    State(pool): State<SqlitePool>,
    record: Option<PendingRecord>,
    Account { id, spent, version }: Account,
) -> Response {
    let write = sqlx::query(
        "UPDATE accounts SET spent = $1, version = version + 1 WHERE id = $2 AND version = $3",
    );
    match write.bind(spent + 1).bind(id).bind(version).execute(&pool).await {
        Ok(written) if written.rows_affected() == 1 => StatusCode::OK.into_response(),
        Ok(_) => {
            tracing::warn!(id, "the write was refused, because the account has another writer");
            nothing_done(record, StatusCode::CONFLICT) // never after another write or a charge
        }
        Err(error) => {
            tracing::error!(%error, id, "the write has failed, but may have been committed");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

/// Lets an `IdempotencyLayer` run the retry of a request that has had no effect anywhere.
fn nothing_done(record: Option<PendingRecord>, status: StatusCode) -> Response {
    match record {
        Some(record) => record.discard(status.into_response()),
        None => status.into_response(),
    }
}
// The recipe ends.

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
        let (before, other) = (self.spent().await, self.redlock());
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
    assert_printed(include_str!("../../../src/guide/keys.md"), include_str!("account.rs"));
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
    let (bank, gate) = (Bank::start().await, Gate::default());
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
    assert_eq!((bank.spent().await, log.lines("the write was refused").len()), (1, 1));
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
    let app = bank.routes().layer(bank.once());
    assert_eq!(status(&app, "/7").await, 500);
    bank.run("DROP TRIGGER fail").await;
    assert_eq!(status(&app, "/7").await, 500);
    assert_eq!(bank.spent().await, 1);
}
