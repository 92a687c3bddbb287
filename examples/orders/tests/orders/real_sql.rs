//! The example under the crash test, with its real SQL on a temporary SQLite file.

use std::sync::Arc;

use axum::{BoxError, Router, http::Request};
use orders::{Decision, Order, Orders, Payment, SqliteOrders, User};
use redlock_core::Redlock;
use sqlx::SqlitePool;
use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};
use tempfile::TempDir;
use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{self as crash_test, Service, block_on, call_async};

use crate::crashes::FakeProvider;

#[test]
fn the_sql_pays_once_through_each_single_fault() {
    let shop = Shop::create();
    crash_test::retries(|| shop.reset());
}

#[test]
#[should_panic(expected = "The buyer was charged 4 times")]
fn sql_that_changes_the_open_reference_charges_again() {
    let shop = Shop::create();
    let mistake = "CREATE TRIGGER forget AFTER UPDATE OF card ON orders WHEN old.card <> ''
        BEGIN UPDATE orders SET reference = reference || 'x'; END";
    block_on(sqlx::query(mistake).execute(&shop.pool)).unwrap();
    crash_test::pending_charges(|| shop.reset());
}

mod long_runs {
    use super::*;

    #[test]
    fn the_sql_pays_once_through_a_second_click() {
        let shop = Shop::create();
        crash_test::second_clicks(|| shop.reset());
    }

    /// This also runs the job's SQL. `abandoned_payments` takes ten times as many runs, so it is in
    /// `crashes.rs`.
    #[test]
    fn the_sql_waits_for_a_pending_charge() {
        let shop = Shop::create();
        crash_test::pending_charges(|| shop.reset());
    }
}

#[derive(Clone)]
struct Shop {
    pool: SqlitePool,
    orders: SqliteOrders,
    _folder: Arc<TempDir>,
}

impl Shop {
    /// Each test creates its own database, because each run deletes all orders.
    fn create() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let file = SqliteConnectOptions::new().filename(folder.path().join("shop.db"));
        // Thousands of runs need not wait for the disk.
        let file = file
            .create_if_missing(true)
            .pragma("synchronous", "OFF")
            .pragma("journal_mode", "MEMORY");
        let pool = SqlitePoolOptions::new().max_connections(1).test_before_acquire(false);
        let pool = block_on(pool.connect_with(file)).unwrap();
        let orders = block_on(SqliteOrders::new(pool.clone())).unwrap();
        Self { pool, orders, _folder: Arc::new(folder) }
    }

    fn reset(&self) -> Self {
        let reset =
            "DELETE FROM orders; INSERT INTO orders (id, buyer, cents) VALUES (7, 'alice', 500)";
        block_on(sqlx::raw_sql(reset).execute(&self.pool)).unwrap();
        self.clone()
    }
}

impl Service for Shop {
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
        orders::app_with_job(redlock, records, self.clone(), FakeProvider).unwrap().0
    }

    fn request(&self, card: &str) -> Request<String> {
        let request = Request::post("/orders/7/pay").extension(User("alice".into()));
        request.body(card.to_owned()).unwrap()
    }

    fn booked_payments(&self) -> Option<usize> {
        let paid = sqlx::query("SELECT id FROM orders WHERE is_paid");
        Some(block_on(paid.fetch_all(&self.pool)).unwrap().len())
    }

    async fn job(&self, redlock: Redlock, records: MemoryRecords) -> Result<(), BoxError> {
        orders::app_with_job(redlock, records, self.clone(), FakeProvider)?.1.run_once().await
    }

    /// `crashes.rs` tries two faults in `retries`. Leave this method out if you have no such test.
    fn max_faults(&self) -> Option<usize> {
        Some(1)
    }
}

/// Each method is one statement or one transaction, so it is one call.
impl Orders for Shop {
    async fn open_payment(
        &self,
        id: i64,
        buyer: &User,
        payment: &Payment,
    ) -> Result<Option<Order>, BoxError> {
        let orders = self.orders.clone();
        let buyer = buyer.clone();
        let payment = payment.clone();
        let open = async move { orders.open_payment(id, &buyer, &payment).await };
        call_async("open_payment", open).await?
    }

    async fn close_payment(
        &self,
        id: i64,
        payment: &Payment,
        decision: Decision,
    ) -> Result<(), BoxError> {
        let orders = self.orders.clone();
        let payment = payment.clone();
        let close = async move { orders.close_payment(id, &payment, decision).await };
        call_async("close_payment", close).await?
    }

    async fn open_orders(&self) -> Result<Vec<(i64, Order)>, BoxError> {
        let orders = self.orders.clone();
        call_async("open_orders", async move { orders.open_orders().await }).await?
    }
}
