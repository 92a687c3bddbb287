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

use crate::support::send;

// The recipe begins.
use axum::RequestPartsExt;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::{StatusCode, request::Parts};
use axum::response::{IntoResponse, Response};
use redlock_core::Key;
use sqlx::SqlitePool;
use tower_redlock::{LockResource, Locked, idempotency::PendingRecord};

#[derive(serde::Deserialize)]
struct AccountId(i64);

impl LockResource for AccountId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

/// A row that was loaded under its lock. The layer holds the lock until the response is ready.
struct Account {
    id: i64,
    spent: i64,
}

impl FromRequestParts<SqlitePool> for Account {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, pool: &SqlitePool) -> Result<Self, Response> {
        let locked = parts.extract::<Locked<Path<AccountId>>>().await;
        let Path(AccountId(id)) = locked.map_err(IntoResponse::into_response)?.into_inner();

        let load = sqlx::query_scalar("SELECT spent FROM accounts WHERE id = $1").bind(id);
        match load.fetch_optional(pool).await {
            Ok(Some(spent)) => Ok(Self { id, spent }),
            Ok(None) => Err(StatusCode::NOT_FOUND.into_response()),
            Err(error) => {
                tracing::error!(%error, "the account could not be loaded");
                let response = StatusCode::SERVICE_UNAVAILABLE.into_response();
                match parts.extract::<Option<PendingRecord>>().await {
                    Ok(Some(record)) => Err(record.discard(response)), // let a retry run
                    _ => Err(response),
                }
            }
        }
    }
}

async fn spend(State(pool): State<SqlitePool>, account: Account) -> StatusCode {
    let update = sqlx::query("UPDATE accounts SET spent = $1 WHERE id = $2");
    match update.bind(account.spent + 1).bind(account.id).execute(&pool).await {
        Ok(_) => StatusCode::OK,
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR,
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
        bank.run("CREATE TABLE accounts AS SELECT 7 AS id, 0 AS spent").await;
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
        Router::new().route("/{id}", post(spend)).with_state(self.pool.clone())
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
