//! The recipe of
//! `docs/once/unknown-outcomes.md#commit-the-work-and-the-response-in-one-transaction`.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use axum::{BoxError, Router, extract::State, routing::post};
use http::StatusCode;
use redlock_core::{LockError, Redlock};
use redlock_tests::{Fleet, HANG, Log, assert_printed, own_process};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions};
use sqlx::{Connection, SqliteConnection, SqlitePool};
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::records::SqlRecords;
use tracing::Level;

use super::status_of;
use crate::keyed;
use crate::support::redlock_on;

// The recipe begins.
async fn order(State(database): State<SqlitePool>, record: PendingRecord) -> Response {
    let commit = async {
        // With a `PgPool`, call `begin()` instead.
        let mut transaction = database.begin_with("BEGIN IMMEDIATE").await?;
        work(&mut transaction).await?; // all of it, and no call to a provider
        let response = StatusCode::CREATED.into_response();
        let response = record.save_in(&mut transaction, response).await?;
        transaction.commit().await?;
        Ok::<_, BoxError>(response)
    };
    match commit.await {
        Ok(response) => response,
        Err(error) => {
            tracing::error!(?error, "the transaction of an order has failed");
            record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response())
        }
    }
}
// The recipe ends.

thread_local! {
    static RUNS: Cell<usize> = const { Cell::new(0) };
    /// A connection that tries to write between the read and the write of the next run.
    static RIVAL: RefCell<Option<SqliteConnection>> = const { RefCell::new(None) };
}

/// Ends virtual time when the work is dropped, because SQLite answers from another thread.
struct ResumeTime;

impl Drop for ResumeTime {
    fn drop(&mut self) {
        tokio::time::resume();
    }
}

/// The number of runs of [`work`] that have a fault.
const FAULTY_RUNS: usize = 3;

/// Reads, and then writes. After its write, the first run fails, the second panics and the third
/// hangs.
async fn work(connection: &mut SqliteConnection) -> Result<(), BoxError> {
    sqlx::query("SELECT item FROM orders").fetch_all(&mut *connection).await?;
    if let Some(mut rival) = RIVAL.take() {
        // The rival gives up at once if this transaction has the turn to write.
        let _ = sqlx::query("CREATE TABLE rival (item INTEGER)").execute(&mut rival).await;
    }
    sqlx::query("INSERT INTO orders VALUES (1)").execute(connection).await?;
    match RUNS.replace(RUNS.get() + 1) {
        0 => Err("a deadlock".into()),
        1 => panic!("this panic is part of the test"),
        2 => {
            tokio::time::pause();
            let _resume = ResumeTime;
            pending().await
        }
        _ => Ok(()),
    }
}

/// Creates the tables of the orders and of the records in one file.
async fn open(file: SqliteConnectOptions) -> (SqlitePool, SqlRecords) {
    let file = file.create_if_missing(true).pragma("synchronous", "OFF");
    let pool = SqlitePoolOptions::new().max_connections(1).acquire_timeout(HANG);
    let database = pool.connect_with(file).await.unwrap();
    sqlx::query("CREATE TABLE orders (item INTEGER)").execute(&database).await.unwrap();
    let records = SqlRecords::from_pool(database.clone());
    records.create_table().await.unwrap();
    (database, records)
}

#[test]
fn the_guide_has_the_transaction_that_is_tested() {
    let guide = include_str!("../../../../../docs/once/unknown-outcomes.md");
    assert_printed(guide, include_str!("transaction.rs"));
}

fn with_printed_settings(once: IdempotencyLayer) -> Result<IdempotencyLayer, LockError> {
    // The recipe begins.
    let once = once
        .safe_to_repeat() // a request without a stored response has done no work
        .finish_within(Duration::from_secs(60))?; // cancel a handler that hangs
    // The recipe ends.
    Ok(once)
}

#[tokio::test]
async fn a_transaction_that_fails_panics_or_hangs_is_repeated_and_commits_once() {
    own_process!();
    let log = Log::listen(Level::ERROR);
    let folder = tempfile::tempdir().unwrap();
    let file = SqliteConnectOptions::new().filename(folder.path().join("shop.db"));
    let (database, records) = open(file).await;
    let once = IdempotencyLayer::new(Redlock::in_memory(), records).shared_between_callers();
    let once = once.lock(|lock| Ok(lock.wait(HANG))).and_then(with_printed_settings).unwrap();
    let app = Router::new().route("/", post(order).layer(once)).with_state(database.clone());

    for status in [Some(503), None, Some(500), Some(201), Some(201)] {
        assert_eq!(status_of(&app, keyed("a"), "").await, status);
    }
    assert_eq!(sqlx::query("SELECT item FROM orders").fetch_all(&database).await.unwrap().len(), 1);
    assert_eq!(log.lines("a deadlock").len(), 1, "{}", log.text());
}

#[tokio::test]
async fn a_transaction_that_reads_first_commits_although_another_connection_writes() {
    let fleet = Fleet::start(1).await;
    RUNS.set(FAULTY_RUNS);
    let folder = tempfile::tempdir().unwrap();
    let file = SqliteConnectOptions::new().filename(folder.path().join("shop.db"));
    let (database, records) = open(file.clone().journal_mode(SqliteJournalMode::Wal)).await;
    let rival = SqliteConnection::connect_with(&file.busy_timeout(Duration::ZERO)).await;
    RIVAL.set(Some(rival.unwrap()));
    let once = IdempotencyLayer::new(redlock_on(&fleet), records).shared_between_callers();
    let once = with_printed_settings(once).unwrap();
    let app = Router::new().route("/", post(order).layer(once)).with_state(database);

    assert_eq!(status_of(&app, keyed("a"), "").await, Some(201));
}
