//! The delay with records in SQLite, PostgreSQL and Redis. Instead of waiting, each retry goes to
//! an instance whose clock is further ahead.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::response::IntoResponse;
use axum::routing::post;
use http::StatusCode;
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, LONG_TTL, Postgres, RedisServer, eventually};
use sqlx::SqlitePool;
use tower_redlock::IdempotencyLayer;
use tower_redlock::idempotency::PendingRecord;
use tower_redlock::records::{Persistence, RecordStore, RedisRecords, SqlRecords};

use super::store_view::StoreView;
use super::{BOTH_MODES, Fault, Shop, delayed, fail, minutes_left, retry};
use crate::is_replayed;

/// Returns a function that builds the layer of an instance, whose clock is ahead by some minutes.
fn instances<T: RecordStore>(store: &Arc<T>, safety: Safety) -> impl Fn(i64) -> IdempotencyLayer {
    let config = Config::memory().safety(safety).max_ttl(LONG_TTL).ttl(LONG_TTL);
    let redlock = Redlock::new(config.build().unwrap());
    move |minutes| {
        let layer = delayed(&redlock, StoreView::ahead(store, minutes));
        layer.service(format!("{safety:?}")).wait(HANG)
    }
}

async fn assert_delayed(store: impl RecordStore) {
    let store = Arc::new(store);
    for safety in BOTH_MODES {
        let shop = Shop { search_lag: Duration::ZERO, ..Shop::new() };
        let layer = instances(&store, safety);
        let at_minute = |minute| shop.app(layer(minute));
        assert_eq!(fail(&at_minute(0), Fault::Error(502)).await, Some(502));

        assert_eq!(minutes_left(&at_minute(100)).await, 70, "{safety:?}");
        // A slow machine adds real minutes.
        assert!((30..=40).contains(&minutes_left(&at_minute(130)).await), "{safety:?}");

        assert_eq!(fail(&at_minute(171), Fault::Discard).await, Some(503));
        assert_eq!(fail(&at_minute(171), Fault::Unreachable).await, Some(502));
        assert_eq!(minutes_left(&at_minute(200)).await, 70, "{safety:?}");

        assert_eq!(retry(&at_minute(271)).await.status(), StatusCode::CREATED);
        assert!(is_replayed(&retry(&at_minute(271)).await));
        assert_eq!(shop.runs(), [false, true, true, true]);
        assert_eq!(shop.charges(), 1);
    }
}

async fn sql_records(url: &str) -> SqlRecords {
    let connect = async || SqlRecords::connect(url).await;
    let records = eventually(HANG, "the database accepts connections", connect).await;
    records.create_table().await.unwrap();
    records
}

fn sqlite_url(folder: &tempfile::TempDir) -> String {
    format!("sqlite://{}/records.db?mode=rwc", folder.path().display())
}

#[tokio::test]
async fn sqlite_keeps_the_start_of_the_delay_in_both_modes() {
    let folder = tempfile::tempdir().unwrap();
    assert_delayed(sql_records(&sqlite_url(&folder)).await).await;
}

#[tokio::test]
async fn postgresql_keeps_the_start_of_the_delay_in_both_modes() {
    let server = Postgres::start();
    assert_delayed(sql_records(&server.url("postgres")).await).await;
}

#[tokio::test]
async fn redis_keeps_the_start_of_the_delay_in_both_modes() {
    let server = RedisServer::start().await;
    let records = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap();
    assert_delayed(records).await;
}

#[tokio::test]
async fn a_rerun_saves_its_response_in_its_own_transaction() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(sql_records(&sqlite_url(&folder)).await);
    let pool = SqlitePool::connect(&sqlite_url(&folder)).await.unwrap();
    let pay = async move |record: PendingRecord| {
        let mut transaction = pool.begin().await.unwrap();
        let response = StatusCode::CREATED.into_response();
        let response = record.save_in(&mut transaction, response).await.unwrap();
        if !record.is_rerun() {
            transaction.rollback().await.unwrap();
            return StatusCode::BAD_GATEWAY.into_response();
        }
        transaction.commit().await.unwrap();
        response
    };
    let layer = instances(&store, Safety::Guarded);
    let at_minute = |minute| Router::new().route("/", post(pay.clone())).layer(layer(minute));
    assert_eq!(retry(&at_minute(0)).await.status(), StatusCode::BAD_GATEWAY);
    assert_eq!(minutes_left(&at_minute(0)).await, 70);

    assert_eq!(retry(&at_minute(71)).await.status(), StatusCode::CREATED);

    let again = retry(&at_minute(71)).await;
    assert!(is_replayed(&again));
    assert_eq!(again.status(), StatusCode::CREATED);
}
