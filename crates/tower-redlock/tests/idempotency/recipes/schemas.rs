//! The advice for a pool whose `search_path` changes with the tenant, on PostgreSQL.

use redlock_tests::{Fleet, HANG, Postgres, eventually};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, raw_sql};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::SqlRecords;

use crate::support::{redlock_on, text};
use crate::{Work, keyed, send};

/// The printed statements that move the records of the schema `acme` to `public`.
fn printed_merge() -> String {
    let page = include_str!("../../../src/records/store/sql/mod.rs");
    let mut blocks = page.split("```").filter_map(|block| block.strip_prefix("sql"));
    blocks.find(|block| block.contains("acme.idempotency_records")).unwrap().replace("///", "")
}

#[tokio::test]
async fn retries_run_again_with_a_table_in_each_schema_and_not_after_the_tables_are_merged() {
    let fleet = Fleet::start(1).await;
    let server = Postgres::start();
    // With one connection, the store always gets the path that the test has set last.
    let pool = eventually(HANG, "PostgreSQL accepts connections", async || {
        let options = PgPoolOptions::new().max_connections(1).acquire_timeout(HANG);
        options.connect(&server.url("postgres")).await
    })
    .await;
    let run = async |sql: String| raw_sql(AssertSqlSafe(sql)).execute(&pool).await.unwrap();
    let create_table = SqlRecords::POSTGRES;
    for schema in ["acme", "globex"] {
        run(format!("CREATE SCHEMA {schema}; SET search_path = {schema}; {create_table}")).await;
    }
    let once = IdempotencyLayer::new(redlock_on(&fleet), SqlRecords::from_pool(pool.clone()))
        .shared_between_callers();
    let app = Work::ungated().app(once.shared_between_callers());
    let receipt = async |schema: &str, key: &str| {
        run(format!("SET search_path = {schema}, public")).await;
        text(send(&app, keyed(key), "").await).await
    };

    assert_eq!(receipt("acme", "repeated").await, "1");
    assert_eq!(receipt("globex", "repeated").await, "2");
    assert_eq!(receipt("globex", "earlier").await, "3");

    run(format!("SET search_path = public; {create_table}")).await;
    for schema in ["acme", "globex"] {
        run(printed_merge().replace("acme", schema)).await;
    }
    for schema in ["acme", "globex"] {
        assert_eq!(receipt(schema, "repeated").await, "1");
        assert_eq!(receipt(schema, "earlier").await, "3");
        assert_eq!(receipt(schema, "later").await, "4");
    }
}
