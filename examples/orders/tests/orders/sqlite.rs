//! The example with its real SQL, and with its records in the same SQLite file.

use std::sync::{Arc, Mutex};

use axum::middleware::{Next, from_fn};
use axum::{BoxError, Router, body::Body, http::Request};
use orders::{Decision, Job, Orders, Payment, Provider, SqliteOrders, User, app_with_job};
use redlock_core::Redlock;
use redlock_tests::{HANG, Log, assert_printed, eventually, own_process};
use sqlx::{AssertSqlSafe, Row, SqlitePool};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tower::ServiceExt;
use tower_redlock::records::{RecordStore, SqlRecords};
use tracing::Level;

use crate::statements::{CREATE_TABLE, OPEN_ORDERS};

/// Remembers each key, and its search shows nothing. A card `…bad` is declined, the first answer
/// for `slow…` is lost, and `pending` is never decided.
#[derive(Clone, Default)]
struct Bank(Arc<Mutex<Vec<(Payment, i64)>>>);

impl Provider for Bank {
    async fn charge(&self, payment: &Payment, cents: i64) -> Result<Decision, BoxError> {
        let mut charges = self.0.lock().unwrap();
        if !charges.iter().any(|(old, _)| old.reference == payment.reference) {
            charges.push((payment.clone(), cents));
            if payment.card.starts_with("slow") {
                return Err("timeout".into());
            }
        }
        let (first, _) =
            charges.iter().find(|(old, _)| old.reference == payment.reference).unwrap();
        match first.card.as_str() {
            "pending" => Err("pending".into()),
            card if card.ends_with("bad") => Ok(Decision::Declined),
            _ => Ok(Decision::Paid),
        }
    }

    async fn find(&self, _: &str) -> Result<Option<Decision>, BoxError> {
        Ok(None)
    }
}

/// A service in which Alice has the orders 7 and 8.
struct Service {
    app: Router,
    job: Job<SqliteOrders, Bank>,
    records: SqlRecords,
    orders: SqliteOrders,
    pool: SqlitePool,
    bank: Bank,
    _folder: TempDir,
}

impl Service {
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("sqlite://{}?mode=rwc", folder.path().join("shop.db").display());
        let records = SqlRecords::connect(&url).await.unwrap();
        records.create_table().await.unwrap();
        let pool = SqlitePool::connect(&url).await.unwrap();
        let orders = SqliteOrders::new(pool.clone()).await.unwrap();
        let bank = Bank::default();
        let insert =
            "INSERT INTO orders (id, buyer, cents) VALUES (7, 'alice', 500), (8, 'alice', 900)";
        sqlx::query(insert).execute(&pool).await.unwrap();
        let app = app_with_job(Redlock::in_memory(), records.clone(), orders.clone(), bank.clone());
        let (app, job) = app.unwrap();
        Self { app, job, records, orders, pool, bank, _folder: folder }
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
    assert!(service.records.unfinished(10).await.unwrap().is_empty());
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

#[tokio::test]
async fn an_interrupted_key_with_another_card_does_not_inherit_the_decline() {
    let service = Service::start().await;
    assert_eq!(service.pay("alice", 7, 1, "slow-bad").await, 502);
    assert_eq!(service.pay("alice", 7, 1, "good").await, 201);
    assert_eq!(service.charges(), ["slow-bad 500", "good 500"]);
}

#[tokio::test]
async fn no_other_card_is_charged_while_a_charge_is_pending() {
    let mut service = Service::start().await;
    assert_eq!(service.pay("alice", 7, 1, "pending").await, 502);
    service.job.run_once().await.unwrap();
    assert_eq!(service.pay("alice", 7, 1, "good").await, 502);
    assert_eq!(service.pay("alice", 7, 2, "good").await, 502);
    assert_eq!(service.charges(), ["pending 500"]);
}

#[tokio::test]
async fn a_stored_payment_with_another_form_of_reference_is_finished_and_not_charged_again() {
    let service = Service::start().await;
    let reference = "0123456789abcdef0123456789abcdef";
    let payment = Payment { reference: reference.into(), card: "slow".into() };
    let open = sqlx::query("UPDATE orders SET reference = $1, card = 'slow' WHERE id = 7");
    open.bind(reference).execute(&service.pool).await.unwrap();
    assert!(service.bank.charge(&payment, 500).await.is_err(), "the answer is lost");

    assert_eq!(service.pay("alice", 7, 1, "slow").await, 200);

    assert_eq!(service.charges(), ["slow 500"]);
    assert_eq!(service.paid_orders().await, [7]);
}

#[tokio::test]
async fn the_job_books_a_paid_charge_and_frees_the_order_of_a_declined_one() {
    let mut service = Service::start().await;

    assert_eq!(service.pay("alice", 7, 1, "slow").await, 502);
    assert_eq!(service.pay("alice", 8, 1, "slow-bad").await, 502);

    service.job.run_once().await.unwrap();
    assert_eq!(service.paid_orders().await, [7]);
    assert!(service.orders.open_orders().await.unwrap().is_empty());
    assert_eq!(service.charges(), ["slow 500", "slow-bad 900"]);
}

#[tokio::test]
async fn a_webhook_and_a_click_mark_an_order_as_paid_once() {
    let service = Service::start().await;
    let trigger = "CREATE TABLE changes (id);
        CREATE TRIGGER paid AFTER UPDATE OF is_paid ON orders BEGIN INSERT INTO changes VALUES (new.id); END";

    sqlx::raw_sql(trigger).execute(&service.pool).await.unwrap();
    assert_eq!(service.pay("alice", 7, 1, "slow").await, 502);

    let (_, order) = service.orders.open_orders().await.unwrap().remove(0);
    let webhook = service.orders.close_payment(7, &order.payment, Decision::Paid);
    let (webhook, click) = tokio::join!(webhook, service.pay("alice", 7, 2, "good"));
    webhook.unwrap();
    assert_eq!(click, 200);

    let changes = sqlx::query_scalar::<_, i64>("SELECT id FROM changes");
    assert_eq!(changes.fetch_all(&service.pool).await.unwrap(), [7]);
}

#[tokio::test]
async fn a_paid_charge_that_no_order_holds_is_an_error_and_a_repetition_is_not() {
    own_process!();
    let service = Service::start().await;
    let log = Log::listen(Level::ERROR);
    assert_eq!(service.pay("alice", 7, 1, "good").await, 201);
    assert_eq!(service.pay("alice", 7, 2, "good").await, 200);
    assert_eq!(log.text(), "");

    // One order is paid by another charge, one has no payment, and one does not exist.
    let stray = Payment { reference: "stray".into(), card: "secret".into() };
    for id in [7, 8, 9] {
        service.orders.close_payment(id, &stray, Decision::Declined).await.unwrap();
        service.orders.close_payment(id, &stray, Decision::Paid).await.unwrap();
    }
    assert_eq!(log.lines("no order holds a paid charge").len(), 3);
    assert!(!format!("{} {stray:?}", log.text()).contains("secret"));
}

#[tokio::test]
async fn only_the_open_payment_is_closed() {
    let service = Service::start().await;
    let orders = &service.orders;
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

#[tokio::test]
async fn the_service_of_the_readme_finishes_an_open_payment_at_its_start() {
    // `serve` takes over the signals of the process.
    own_process!();
    assert_printed(include_str!("../../README.md"), include_str!("sqlite.rs"));
    let service = Service::start().await;
    assert_eq!(service.pay("alice", 7, 1, "slow").await, 502);

    let redlock = Redlock::in_memory();
    let records = service.records.clone();
    let pool = service.pool.clone();
    let provider = service.bank.clone();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let authenticate = |request: Request<Body>, next: Next| next.run(request);
    let serve = async {
        // The recipe begins.
        let orders = SqliteOrders::new(pool).await?;
        let (app, job) = app_with_job(redlock.clone(), records, orders, provider)?;
        tokio::spawn(job.run());
        let app = app.route_layer(from_fn(authenticate)); // inserts the `User`
        tower_redlock::serve(listener, app, redlock).await?;
        // The recipe ends.
        Ok::<_, BoxError>(())
    };
    let paid = async || service.paid_orders().await.pop().ok_or("no order is paid");
    tokio::select! {
        result = serve => panic!("the service has ended: {result:?}"),
        order = eventually(HANG, "the job", paid) => assert_eq!(order, 7),
    }

    assert_eq!(service.charges(), ["slow 500"]);
}

#[tokio::test]
async fn an_existing_table_gets_an_index_from_which_the_job_reads_the_open_orders() {
    let pool = SqlitePool::connect("sqlite::memory:").await.unwrap();
    sqlx::query(CREATE_TABLE).execute(&pool).await.unwrap();

    for _start in 0..2 {
        SqliteOrders::new(pool.clone()).await.unwrap();
    }

    let explain = AssertSqlSafe(format!("EXPLAIN QUERY PLAN {OPEN_ORDERS}"));
    let plan: String = sqlx::query(explain).fetch_one(&pool).await.unwrap().get("detail");
    assert!(plan.contains("USING INDEX orders_open"), "{plan}");
}
