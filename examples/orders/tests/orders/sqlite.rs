//! The example with its real SQL, and with its records in the same SQLite file.

use std::sync::{Arc, Mutex};

use axum::{BoxError, Router, http::Request};
use orders::{Decision, Orders, Payment, Provider, SqliteOrders, User};
use redlock_core::Redlock;
use sqlx::SqlitePool;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tower::ServiceExt;
use tower_redlock::idempotency::SqlRecords;

use crate::crashes::Shop;

/// Remembers each key, and its search shows nothing. The card `bad` is declined, and the first answer for `slow` is lost.
#[derive(Clone, Default)]
struct Bank(Arc<Mutex<Vec<(Payment, i64)>>>);

impl Provider for Bank {
    async fn charge(&self, payment: &Payment, cents: i64) -> Result<Decision, BoxError> {
        let mut charges = self.0.lock().unwrap();
        if !charges.iter().any(|(old, _)| old.reference == payment.reference) {
            charges.push((payment.clone(), cents));
            if payment.card == "slow" {
                return Err("timeout".into());
            }
        }
        Ok(if payment.card == "bad" { Decision::Declined } else { Decision::Paid })
    }

    async fn find(&self, _: &str) -> Result<Option<Decision>, BoxError> {
        Ok(None)
    }
}

/// A service in which Alice has the orders 7 and 8.
struct Service {
    app: Router,
    orders: SqliteOrders,
    pool: SqlitePool,
    bank: Bank,
    _folder: TempDir,
}

impl Service {
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("sqlite://{}", folder.path().join("shop.db").display());
        let records = SqlRecords::connect(&url).await.unwrap();
        records.create_table().await.unwrap();
        let pool = SqlitePool::connect(&url).await.unwrap();
        let (orders, bank) = (SqliteOrders::new(pool.clone()).await.unwrap(), Bank::default());
        let insert =
            "INSERT INTO orders (id, buyer, cents) VALUES (7, 'alice', 500), (8, 'alice', 900)";
        sqlx::query(insert).execute(&pool).await.unwrap();
        let app = orders::app(Redlock::in_memory(), records, orders.clone(), bank.clone()).unwrap();
        Self { app, orders, pool, bank, _folder: folder }
    }

    async fn pay(&self, user: &str, order: i64, key: u32, card: &str) -> u16 {
        let request = Request::post(format!("/orders/{order}/pay")).extension(User(user.into()));
        let request = request.header("idempotency-key", key).body(card.to_owned()).unwrap();
        self.app.clone().oneshot(request).await.unwrap().status().as_u16()
    }

    fn charges(&self) -> Vec<String> {
        let charges = self.bank.0.lock().unwrap();
        charges.iter().map(|(payment, cents)| format!("{} {cents}", payment.card)).collect()
    }

    async fn paid_orders(&self) -> Vec<i64> {
        let query = sqlx::query_scalar("SELECT id FROM orders WHERE is_paid ORDER BY id");
        query.fetch_all(&self.pool).await.unwrap()
    }
}

#[tokio::test]
async fn another_card_pays_after_a_decline_and_a_third_is_not_charged() {
    let service = Service::start().await;
    assert_eq!(service.pay("alice", 7, 1, "bad").await, 402);
    assert_eq!(service.pay("alice", 7, 2, "good").await, 201);
    assert_eq!(service.pay("alice", 7, 3, "third").await, 200);
    assert_eq!(service.charges(), ["bad 500", "good 500"]);
    assert_eq!(service.paid_orders().await, [7]);
}

#[tokio::test]
async fn a_second_click_after_a_timeout_finishes_the_payment_of_the_first() {
    let service = Service::start().await;
    assert_eq!(service.pay("alice", 7, 1, "slow").await, 502);
    assert_eq!(service.pay("alice", 7, 2, "good").await, 200);
    assert_eq!(service.paid_orders().await, [7]);
    assert_eq!(service.pay("alice", 7, 1, "slow").await, 201);
    assert_eq!(service.charges(), ["slow 500"]);
}

#[tokio::test]
async fn one_of_ten_simultaneous_clicks_pays() {
    let service = Arc::new(Service::start().await);
    let clicks = JoinSet::from_iter((0..10).map(|key| {
        let service = Arc::clone(&service);
        async move { service.pay("alice", 7, key, "good").await }
    }));
    let mut statuses = clicks.join_all().await;
    statuses.sort();
    assert_eq!(statuses, [200, 200, 200, 200, 200, 200, 200, 200, 200, 201]);
    assert_eq!(service.charges(), ["good 500"]);
}

#[tokio::test]
async fn a_buyer_pays_each_own_order_and_no_other() {
    let service = Service::start().await;
    assert_eq!(service.pay("bob", 7, 1, "bobs").await, 404);
    assert_eq!(service.pay("alice", 9, 1, "good").await, 404);
    assert_eq!(service.pay("alice", 7, 1, "good").await, 201);
    assert_eq!(service.pay("alice", 8, 1, "good").await, 201);
    assert_eq!(service.charges(), ["good 500", "good 900"]);
    assert_eq!(service.paid_orders().await, [7, 8]);
}

/// The crash test is only worth as much as its fake resembles the SQL.
#[tokio::test]
async fn the_sql_and_the_fake_close_only_the_open_payment() {
    close_only_the_open_payment(&Service::start().await.orders).await;
    close_only_the_open_payment(&Shop::default()).await;
}

async fn close_only_the_open_payment(orders: &impl Orders) {
    let payment = |name: &str| Payment { reference: name.into(), card: format!("card {name}") };
    let open = async |name| {
        let order = orders.open_payment(7, &User("alice".into()), &payment(name)).await;
        let order = order.unwrap().unwrap();
        format!("{}, {}, paid: {}", order.payment.reference, order.payment.card, order.is_paid)
    };
    let close =
        async |name, decision| orders.close_payment(7, &payment(name), decision).await.unwrap();

    assert_eq!(open("a").await, "a, card a, paid: false");
    close("b", Decision::Paid).await;
    close("b", Decision::Declined).await;
    assert_eq!(open("b").await, "a, card a, paid: false");
    close("a", Decision::Declined).await;
    assert_eq!(open("b").await, "b, card b, paid: false");
    close("b", Decision::Paid).await;
    close("b", Decision::Declined).await;
    assert_eq!(open("c").await, "b, card b, paid: true");
}
