//! How many rows PostgreSQL reads for the store's statements in a large table.

use redlock_tests::{HANG, Postgres, eventually};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, PgPool, query, query_scalar, raw_sql};
use tower_redlock::records::{
    Attempt, Existing, Fingerprint, RecordId, RecordStore, SqlRecords, WriteResult,
};

const KEPT_FOREVER: i64 = 100_000;
const EXPIRED: i64 = 300;

/// Adds responses that expire at this time.
async fn insert(pool: &PgPool, rows: i64, expires_at: i64) {
    let insert = "INSERT INTO idempotency_records
        SELECT md5(number::text) || md5($2::text), '', 201, '', '', '', 1, 1, NULL, $2
        FROM generate_series(1, $1) AS number";
    query(insert).bind(rows).bind(expires_at).execute(pool).await.unwrap();
}

/// The number of rows that the open transaction has read.
async fn rows_read(pool: &PgPool) -> i64 {
    let count = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables";
    query_scalar(count).fetch_one(pool).await.unwrap()
}

/// Returns a store whose table was analyzed when it had only responses that never expire. So the
/// planner expects no expired row and no unfinished one.
async fn large_table(server: &Postgres) -> (SqlRecords, PgPool) {
    let url = server.url("postgres");
    // With one connection, the store's statements run in the transaction of the test.
    let connect = async || PgPoolOptions::new().max_connections(1).connect(&url).await;
    let pool = eventually(HANG, "PostgreSQL accepts connections", connect).await;
    let records = SqlRecords::from_pool(pool.clone());
    records.create_table().await.unwrap();
    insert(&pool, KEPT_FOREVER, i64::MAX).await;
    raw_sql("ANALYZE idempotency_records").execute(&pool).await.unwrap();
    (records, pool)
}

#[tokio::test]
async fn an_abort_reads_no_other_unfinished_request() {
    let server = Postgres::start();
    let (records, pool) = large_table(&server).await;
    let id = |number: u64| format!("{number:064x}").parse::<RecordId>().unwrap();
    raw_sql("BEGIN").execute(&pool).await.unwrap();
    for number in 0..50 {
        let attempt = Attempt::new(Fingerprint::from_bytes([7; 32]), 1, u64::MAX);
        records.begin(&id(number), attempt, Existing::Keep, None).await.unwrap();
    }
    let before = rows_read(&pool).await;

    let aborted = records.abort(&id(7), None).await.unwrap();

    assert_eq!(aborted, WriteResult::Stored);
    assert_eq!(rows_read(&pool).await - before, 1);
}

#[tokio::test]
async fn the_purge_reads_few_rows_beside_records_that_are_kept_forever() {
    let server = Postgres::start();
    let (records, pool) = large_table(&server).await;

    for plans in ["force_custom_plan", "force_generic_plan", "auto"] {
        let begin = format!("BEGIN; SET LOCAL plan_cache_mode = {plans}");
        raw_sql(AssertSqlSafe(begin)).execute(&pool).await.unwrap();
        // PostgreSQL may cache a plan after five runs.
        for _ in 0..6 {
            assert_eq!(records.delete_expired().await.unwrap(), 0);
        }
        insert(&pool, EXPIRED, 1).await;
        let before = rows_read(&pool).await;

        let deleted = records.delete_expired().await.unwrap();

        let read = rows_read(&pool).await - before;
        assert_eq!(deleted, EXPIRED as u64);
        assert!((EXPIRED..=4 * EXPIRED).contains(&read), "{read} rows were read with {plans}");
        raw_sql("ROLLBACK").execute(&pool).await.unwrap();
    }
}
