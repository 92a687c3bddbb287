//! The SQL of `open` and `fail`, as the docs of `Recovery` print it.
#![cfg(all(feature = "postgres", feature = "sqlite"))]

use redlock_tests::{HANG, Postgres, assert_printed, eventually};
use sqlx::{AnyConnection, Connection, query, query_scalar};

const DOCS: &str = include_str!("../../../../src/idempotency/recovery.rs");

const TABLE: &str = "CREATE TABLE payments (
    reference TEXT PRIMARY KEY, cents BIGINT, state TEXT, openings BIGINT NOT NULL DEFAULT 0
)";

const OPEN: &str = "
    INSERT INTO payments AS p (reference, cents, state) VALUES ($1, $2, 'open')
    ON CONFLICT (reference) DO UPDATE SET
        state = CASE WHEN p.state IN ('failed', 'declined') THEN 'open' ELSE p.state END,
        cents = CASE WHEN p.state IN ('failed', 'declined') THEN $2 ELSE p.cents END,
        openings = p.openings + CASE WHEN p.state IN ('failed', 'declined') OR p.cents = $2 THEN 1 ELSE 0 END
    RETURNING cents;";

const FAIL: &str = "UPDATE payments SET state = 'failed' WHERE reference = $1 AND state = 'open' AND openings = $2;";

struct Payment(AnyConnection);

impl Payment {
    async fn open(&mut self, cents: i64) -> i64 {
        query_scalar(OPEN).bind("order-1").bind(cents).fetch_one(&mut self.0).await.unwrap()
    }

    async fn openings(&mut self) -> i64 {
        query_scalar("SELECT openings FROM payments").fetch_one(&mut self.0).await.unwrap()
    }

    /// Returns whether the payment was changed.
    async fn fail(&mut self, openings: i64) -> bool {
        let failed = query(FAIL).bind("order-1").bind(openings).execute(&mut self.0).await;
        failed.unwrap().rows_affected() == 1
    }
}

#[tokio::test]
async fn the_printed_sql_fails_a_payment_only_if_no_retry_has_opened_it() {
    assert_printed(DOCS, OPEN);
    assert_printed(DOCS, FAIL);
    sqlx::any::install_default_drivers();
    let server = Postgres::start();

    for url in ["sqlite::memory:", &server.url("postgres")] {
        let connect = async || AnyConnection::connect(url).await;
        let mut payment = Payment(eventually(HANG, "the database starts", connect).await);
        query(TABLE).execute(&mut payment.0).await.unwrap();
        assert_eq!(payment.open(500).await, 500);

        let before_retry = payment.openings().await;
        assert_eq!(payment.open(500).await, 500);
        assert!(!payment.fail(before_retry).await);

        let before_refusal = payment.openings().await;
        assert_eq!(payment.open(900).await, 500);
        assert!(payment.fail(before_refusal).await);

        assert_eq!(payment.open(900).await, 900);
        assert!(!payment.fail(before_refusal).await, "a repeated call spares the new amount");
    }
}
