//! Pools on which the application has turned off SQLx's cache of prepared statements.

use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_tests::{HANG, Log, Optional, Postgres, needs, own_process};
use sqlx::PgPool;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{Attempt, Existing, Fingerprint, RecordStore, SqlRecords};
use tracing::Level;

use super::distance::{migrated, pooled};
use crate::{Work, is_replayed, keyed, send};

/// Makes each new row show the isolation level of its statement. The store sets a lower level than
/// this default for its own transactions.
fn note_isolation(server: &Postgres) {
    let _ = server.run(
        "ALTER ROLE redlock SET default_transaction_isolation = 'repeatable read';
         ALTER TABLE idempotency_records
           ADD COLUMN isolation text DEFAULT current_setting('transaction_isolation')",
    );
}

/// Returns whether a write after the end of the probe runs in a transaction of the store.
async fn writes_in_a_transaction(server: &Postgres, records: &SqlRecords) -> bool {
    assert!(!records.loses_prepared_statements().await.unwrap());
    let id = "7".repeat(64).parse().unwrap();
    let attempt = Attempt::new(Fingerprint::from_bytes([7; 32]), 1, u64::from(u32::MAX));
    let _ = server.run("DELETE FROM idempotency_records");
    records.begin(&id, attempt, Existing::Keep, None).await.unwrap();
    server.run("SELECT isolation FROM idempotency_records") == "read committed"
}

async fn pool_with_cache(url: &str, capacity: usize) -> PgPool {
    let options: PgConnectOptions = url.parse().unwrap();
    PgPool::connect_with(options.statement_cache_capacity(capacity)).await.unwrap()
}

#[tokio::test]
async fn without_the_cache_each_statement_runs_in_a_transaction() {
    let (server, _) = migrated().await;
    note_isolation(&server);
    let url = server.url("postgres");

    for capacity in ["0", "00", "100&statement-cache-capacity=0"] {
        let url = format!("{url}&statement-cache-capacity={capacity}");
        let records = SqlRecords::connect(&url).await.unwrap();
        assert!(writes_in_a_transaction(&server, &records).await, "{capacity}");
    }
    let records = SqlRecords::from_pool(pool_with_cache(&url, 0).await);
    assert!(writes_in_a_transaction(&server, &records).await);
}

#[tokio::test]
async fn with_the_cache_a_statement_needs_no_transaction() {
    let (server, _) = migrated().await;
    note_isolation(&server);
    let url = server.url("postgres");

    for capacity in ["1", "0&statement-cache-capacity=100"] {
        let url = format!("{url}&statement-cache-capacity={capacity}");
        let records = SqlRecords::connect(&url).await.unwrap();
        assert!(!writes_in_a_transaction(&server, &records).await, "{capacity}");
    }
    let records = SqlRecords::from_pool(pool_with_cache(&url, 1).await);
    assert!(!writes_in_a_transaction(&server, &records).await);
}

#[tokio::test]
async fn the_store_learns_whether_the_cache_is_off_even_if_its_probe_can_not_connect() {
    let (server, proxy) = migrated().await;
    note_isolation(&server);
    let options: PgConnectOptions = proxy.url().parse().unwrap();
    let mut stores = Vec::new();
    for capacity in [0, 100] {
        let options = options.clone().statement_cache_capacity(capacity);
        let pool = PgPoolOptions::new().max_connections(1).connect_with(options);
        stores.push(SqlRecords::from_pool(pool.await.unwrap()));
    }

    proxy.delay_handshakes(HANG);

    assert!(writes_in_a_transaction(&server, &stores[0]).await);
    assert!(!writes_in_a_transaction(&server, &stores[1]).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_cache_a_start_under_load_behind_a_pooler_refuses_nothing_and_warns_of_nothing()
{
    own_process!();
    needs(Optional::PgBouncer);
    let log = Log::listen(Level::WARN);
    let (server, _) = migrated().await;
    let (_pooler, _proxy, url) = pooled(&server, "transaction").await;
    let by_url = SqlRecords::connect(&format!("{url}&statement-cache-capacity=0")).await.unwrap();
    let on_pool = SqlRecords::from_pool(pool_with_cache(&url, 0).await);

    for (name, records) in [("url", by_url), ("pool", on_pool)] {
        let work = Work::ungated();
        let app = work.app(
            IdempotencyLayer::new(Redlock::in_memory(), records.clone()).shared_between_callers(),
        );
        let client = async |client| {
            for payment in 0..8 {
                let key = format!("{name}-{client}-{payment}");
                for replayed in [false, true] {
                    let response = send(&app, keyed(&key), "").await;
                    assert_eq!(response.status(), 201, "{key}: {}", log.text());
                    assert_eq!(is_replayed(&response), replayed, "{key}");
                }
            }
        };

        join_all((0..16).map(client)).await;

        assert_eq!(work.times(), 16 * 8);
        assert!(!records.loses_prepared_statements().await.unwrap());
    }
    assert_eq!(log.lines("pooler"), Vec::<String>::new());
}

#[tokio::test]
async fn without_the_cache_a_pooler_that_forbids_transactions_causes_advice() {
    needs(Optional::PgBouncer);
    let (server, _) = migrated().await;
    let (_pooler, _proxy, url) = pooled(&server, "statement").await;
    let by_url = SqlRecords::connect(&format!("{url}&statement-cache-capacity=0")).await.unwrap();
    let on_pool = SqlRecords::from_pool(pool_with_cache(&url, 0).await);

    for records in [by_url, on_pool] {
        let error = records.create_table().await.unwrap_err().to_string();

        assert!(error.contains("turn the cache on"), "{error}");
        assert!(error.contains("`max_prepared_statements`"), "{error}");
    }
}
