//! The recipe "Write the record together with the work" of the guide to interrupted requests.

use std::cell::Cell;
use std::future::pending;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use axum::{BoxError, Router, extract::State, routing::post};
use http::StatusCode;
use redlock_core::{LockError, Redlock};
use redlock_tests::{HANG, assert_printed};
use sqlx::{AnyConnection, AnyPool, any::AnyPoolOptions};
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord, SqlRecords, Unfinished};

use super::status_of;
use crate::keyed;

// The recipe begins.
async fn order(State(database): State<AnyPool>, record: PendingRecord) -> Response {
    let commit = async {
        let mut transaction = database.begin().await?;
        work(&mut transaction).await?; // all of it in this transaction: no call to a payment provider
        let response = StatusCode::CREATED.into_response();
        let response = record.save_in(&mut transaction, response).await?;
        transaction.commit().await?;
        Ok::<_, BoxError>(response)
    };
    commit.await.unwrap_or_else(|_| record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response()))
}
// The recipe ends.

thread_local! {
    static RUNS: Cell<usize> = const { Cell::new(0) };
}

/// Ends virtual time when the work is dropped, because SQLite answers from another thread.
struct ResumeTime;

impl Drop for ResumeTime {
    fn drop(&mut self) {
        tokio::time::resume();
    }
}

/// After its write, the first run fails, the second panics and the third hangs.
async fn work(connection: &mut AnyConnection) -> Result<(), BoxError> {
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

#[test]
fn the_guide_has_the_transaction_that_is_tested() {
    let guide = include_str!("../../../src/guide/interrupted_requests.md");
    assert_printed(guide, include_str!("transaction.rs"));
}

#[tokio::test]
async fn a_transaction_that_fails_panics_or_hangs_is_repeated_and_commits_once()
-> Result<(), LockError> {
    sqlx::any::install_default_drivers();
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/shop.db?mode=rwc", folder.path().display());
    let database = AnyPoolOptions::new().max_connections(1).connect(&url).await.unwrap();
    sqlx::query("CREATE TABLE orders (item INTEGER)").execute(&database).await.unwrap();
    let records = SqlRecords::new(database.clone());
    records.create_table().await.unwrap();
    let once = IdempotencyLayer::new(Redlock::in_memory(), records).shared_between_callers();
    let once = once.lock(|lock| Ok(lock.wait(HANG)))?;
    // The recipe begins.
    let once = once
        .on_unfinished(Unfinished::Rerun) // a request without a stored response has done no work
        .lock(|lock| lock.finish_within(Duration::from_secs(60)))?; // stop a handler that hangs
    // The recipe ends.
    let app = Router::new().route("/", post(order).layer(once)).with_state(database.clone());
    for status in [Some(503), None, Some(500), Some(201), Some(201)] {
        assert_eq!(status_of(&app, keyed("a"), "").await, status);
    }
    assert_eq!(sqlx::query("SELECT item FROM orders").fetch_all(&database).await.unwrap().len(), 1);
    Ok(())
}
