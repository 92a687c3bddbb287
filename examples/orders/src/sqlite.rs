//! The orders in SQLite. Each step is one statement, so it needs no transaction and no lock.

use axum::BoxError;
use sqlx::SqlitePool;

use crate::{Decision, Order, Orders, Payment, User};

const CREATE_TABLE: &str = "
    CREATE TABLE IF NOT EXISTS orders (
        id        INTEGER PRIMARY KEY,
        buyer     TEXT NOT NULL,
        cents     INTEGER NOT NULL,
        is_paid   BOOLEAN NOT NULL DEFAULT FALSE,
        -- The payment that is open or has paid. Both are NULL at first, and after a decline.
        reference TEXT,
        card      TEXT,
        -- An order that was paid in another way needs both too, or the next click would take it for its own payment.
        CHECK (NOT is_paid OR (reference IS NOT NULL AND card IS NOT NULL))
    )";

const OPEN_PAYMENT: &str = "
    UPDATE orders SET reference = coalesce(reference, $3), card = coalesce(card, $4)
    WHERE id = $1 AND buyer = $2
    RETURNING cents, reference, card, is_paid";

const MARK_AS_PAID: &str = "
    UPDATE orders SET is_paid = TRUE
    WHERE id = $1 AND reference = $2";

const REMOVE_PAYMENT: &str = "
    UPDATE orders SET reference = NULL, card = NULL
    WHERE id = $1 AND reference = $2 AND NOT is_paid";

#[derive(Clone)]
pub struct SqliteOrders(SqlitePool);

impl SqliteOrders {
    /// Creates the table if it is missing.
    pub async fn new(pool: SqlitePool) -> Result<Self, sqlx::Error> {
        sqlx::query(CREATE_TABLE).execute(&pool).await?;
        Ok(Self(pool))
    }
}

impl Orders for SqliteOrders {
    async fn open_payment(
        &self,
        id: i64,
        buyer: &User,
        payment: &Payment,
    ) -> Result<Option<Order>, BoxError> {
        let query = sqlx::query_as(OPEN_PAYMENT).bind(id).bind(&buyer.0);
        let query = query.bind(&payment.reference).bind(&payment.card);
        // SQLite commits after the last row, so `fetch_optional` would miss a commit that fails.
        let row = query.fetch_all(&self.0).await?.pop();
        Ok(row.map(|(cents, reference, card, is_paid)| Order {
            cents,
            payment: Payment { reference, card },
            is_paid,
        }))
    }

    async fn close_payment(
        &self,
        id: i64,
        payment: &Payment,
        decision: Decision,
    ) -> Result<(), BoxError> {
        let statement = match decision {
            Decision::Paid => MARK_AS_PAID,
            Decision::Declined => REMOVE_PAYMENT,
        };
        sqlx::query(statement).bind(id).bind(&payment.reference).execute(&self.0).await?;
        Ok(())
    }
}
