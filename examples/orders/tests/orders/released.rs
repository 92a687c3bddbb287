//! The tables that released versions of the example stored, with their records.
//!
//! In both samples, Ann has paid order 1, her card for order 2 was declined, the payments of the
//! orders 3 and 4 are open, and order 5 is new. Her keys were `order-1` to `order-4`.

use std::sync::{Arc, Mutex};

use axum::{BoxError, Router, body::Body, http::Request};
use orders::{Decision, Payment, Provider, SqliteOrders, User, app_with_job};
use redlock_core::Redlock;
use sqlx::SqlitePool;
use tower::ServiceExt;
use tower_redlock::idempotency::REPLAYED;
use tower_redlock::records::SqlRecords;

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data");

/// Accepts each charge, and notes its reference, its card and its amount.
#[derive(Clone, Default)]
struct Bank(Arc<Mutex<Vec<(String, String, i64)>>>);

impl Provider for Bank {
    async fn charge(&self, payment: &Payment, cents: i64) -> Result<Decision, BoxError> {
        self.0.lock().unwrap().push((payment.reference.clone(), payment.card.clone(), cents));
        Ok(Decision::Paid)
    }

    async fn find(&self, _: &str) -> Result<Option<Decision>, BoxError> {
        Ok(None)
    }
}

/// Returns the status of the response, and whether it is a replay.
async fn pay(app: &Router, order: i64, key: &str, card: &'static str) -> (u16, bool) {
    let request = Request::post(format!("/orders/{order}/pay"))
        .header("idempotency-key", key)
        .extension(User("ann".into()));
    let response = app.clone().oneshot(request.body(Body::from(card)).unwrap()).await.unwrap();
    (response.status().as_u16(), response.headers().contains_key(REPLAYED))
}

/// `references` are those of the open payments, and `retried` is the status of the retry of one.
async fn opens_whole(version: &str, references: [&str; 2], retried: u16) {
    let folder = tempfile::tempdir().unwrap();
    let copy = folder.path().join("orders.db");
    std::fs::copy(format!("{DATA}/released-{version}/orders.db"), &copy).unwrap();
    let url = format!("sqlite://{}", copy.display());
    let records = SqlRecords::connect(&url).await.unwrap();
    records.create_table().await.unwrap();
    let pool = SqlitePool::connect(&url).await.unwrap();
    let orders = SqliteOrders::new(pool.clone()).await.unwrap();
    let bank = Bank::default();
    let (app, mut job) = app_with_job(Redlock::in_memory(), records, orders, bank.clone()).unwrap();

    assert_eq!(pay(&app, 1, "order-1", "tok_good").await, (201, true));
    assert_eq!(pay(&app, 1, "another-click", "tok_other").await, (200, false));
    assert_eq!(pay(&app, 2, "order-2", "tok_bad").await, (402, true));
    assert_eq!(pay(&app, 3, "order-3", "tok_slow").await, (retried, false));
    job.run_once().await.unwrap();

    let charge = |reference: &str, cents| (reference.to_owned(), "tok_slow".to_owned(), cents);
    let expected = [charge(references[0], 5_000_000_000), charge(references[1], 1_100)];
    assert_eq!(*bank.0.lock().unwrap(), expected);
    let unpaid = sqlx::query_as("SELECT id, cents FROM orders WHERE NOT is_paid ORDER BY id");
    let unpaid: Vec<(i64, i64)> = unpaid.fetch_all(&pool).await.unwrap();
    assert_eq!(unpaid, [(2, 700), (5, 1_300)]);
}

/// Its references do not depend on the card, so a retry finishes its payment as another click does.
#[tokio::test]
async fn the_first_table_keeps_its_orders_and_their_references() {
    let references = ["830c5f92024030660d6372073371f8a3", "6da8c234d8fccb89243704f2cea9ccf7"];
    opens_whole("0.2.5", references, 200).await;
}

#[tokio::test]
async fn the_second_table_keeps_its_orders_and_their_references() {
    let references = ["2c5da93680bd6a0926106714df162690", "a736a7f4c8803180f109d7f07e9a685d"];
    opens_whole("0.2.6", references, 201).await;
}
