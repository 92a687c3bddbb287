//! The orders in SQLite.

use axum::BoxError;
use sqlx::SqlitePool;

use crate::statements::{
    CREATE_INDEX, CREATE_TABLE, IS_PAID_BY, MARK_AS_PAID, OPEN_ORDERS, OPEN_PAYMENT, REMOVE_PAYMENT,
};
use crate::{Decision, Order, Orders, Payment, User};

#[derive(Clone)]
pub struct SqliteOrders(SqlitePool);

impl SqliteOrders {
    /// Creates the table and its index if they are missing.
    pub async fn new(pool: SqlitePool) -> Result<Self, sqlx::Error> {
        sqlx::query(CREATE_TABLE).execute(&pool).await?;
        sqlx::query(CREATE_INDEX).execute(&pool).await?;
        Ok(Self(pool))
    }

    async fn mark_as_paid(&self, id: i64, reference: &str) -> Result<(), sqlx::Error> {
        let mut transaction = self.0.begin().await?;
        let update = sqlx::query(MARK_AS_PAID).bind(id).bind(reference);
        if update.execute(&mut *transaction).await?.rows_affected() == 1 {
            // This branch runs only once for each order. Record the order's shipment here, in this
            // transaction, and ship the order after the commit.
            return transaction.commit().await;
        }
        let is_repetition = sqlx::query_scalar::<_, bool>(IS_PAID_BY).bind(id).bind(reference);
        if !is_repetition.fetch_one(&mut *transaction).await? {
            tracing::error!(
                order = id,
                reference,
                "no order holds a paid charge; book it or refund it"
            );
        }
        transaction.rollback().await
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
        // Use `fetch_all`, because SQLite commits the statement only after its last row was read.
        // `fetch_optional` stops at the first row, and would not report a commit that fails.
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
        match decision {
            Decision::Paid => self.mark_as_paid(id, &payment.reference).await?,
            Decision::Declined => {
                let update = sqlx::query(REMOVE_PAYMENT).bind(id).bind(&payment.reference);
                update.execute(&self.0).await?;
            }
        }
        Ok(())
    }

    async fn open_orders(&self) -> Result<Vec<(i64, Order)>, BoxError> {
        let rows = sqlx::query_as(OPEN_ORDERS).fetch_all(&self.0).await?;
        let order = |(id, cents, reference, card)| {
            (id, Order { cents, payment: Payment { reference, card }, is_paid: false })
        };
        Ok(rows.into_iter().map(order).collect())
    }
}
