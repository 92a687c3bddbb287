//! The schedule and the log of the job, in virtual time.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::BoxError;
use orders::{Decision, Job, OpenOrders, Order, Orders, Payment, Provider, User};
use redlock_core::Redlock;
use redlock_tests::{Log, own_process};
use tokio::time::sleep;
use tower_redlock::idempotency::MemoryRecords;
use tracing::Level;

const MINUTE: Duration = Duration::from_secs(60);

/// Open orders, and a provider that does what the name of a card says.
#[derive(Clone, Default)]
struct Shop {
    open: Arc<Mutex<Vec<(i64, Order)>>>,
    passes: Arc<AtomicUsize>,
    first_list_hangs: bool,
}

impl Shop {
    fn with(cards: &[&str]) -> Self {
        let open = (0..).zip(cards).map(|(id, card)| {
            let payment = Payment { reference: format!("r{id}"), card: card.to_string() };
            (id, Order { cents: 500, payment, is_paid: false })
        });
        Self { open: Arc::new(Mutex::new(open.collect())), ..Self::default() }
    }

    fn job(&self, redlock: Redlock) -> Job<Self, Self> {
        orders::app_with_job(redlock, MemoryRecords::new(), self.clone(), self.clone()).unwrap().1
    }

    fn open_cards(&self) -> Vec<String> {
        self.open.lock().unwrap().iter().map(|(_, order)| order.payment.card.clone()).collect()
    }
}

impl Orders for Shop {
    async fn open_payment(&self, _: i64, _: &User, _: &Payment) -> Result<Option<Order>, BoxError> {
        Err("the job opens no payment".into())
    }

    async fn close_payment(&self, id: i64, _: &Payment, _: Decision) -> Result<(), BoxError> {
        self.open.lock().unwrap().retain(|(other, _)| *other != id);
        Ok(())
    }
}

impl OpenOrders for Shop {
    async fn open_orders(&self) -> Result<Vec<(i64, Order)>, BoxError> {
        if self.passes.fetch_add(1, Relaxed) == 0 && self.first_list_hangs {
            return std::future::pending().await;
        }
        Ok(self.open.lock().unwrap().clone())
    }
}

impl Provider for Shop {
    async fn charge(&self, payment: &Payment, _: i64) -> Result<Decision, BoxError> {
        match payment.card.as_str() {
            "fails" => Err("timeout".into()),
            "hangs" => std::future::pending().await,
            "panics" => panic!("an unexpected answer"),
            _ => Ok(Decision::Paid),
        }
    }

    async fn find(&self, _: &str) -> Result<Option<Decision>, BoxError> {
        Ok(None)
    }
}

#[tokio::test(start_paused = true)]
async fn payments_that_fail_hang_or_panic_are_logged_and_the_others_get_their_turn() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let stuck = [&["fails", "panics"][..], &["hangs"; 20]].concat();
    let shop = Shop::with(&[&stuck[..], &["good"]].concat());
    shop.job(Redlock::in_memory()).run_once().await.unwrap();
    assert_eq!(shop.open_cards(), stuck);
    assert_eq!(log.lines("a payment is not finished").len(), stuck.len());
}

#[tokio::test(start_paused = true)]
async fn three_instances_make_one_pass_in_five_minutes() {
    let (shop, redlock) = (Shop::default(), Redlock::in_memory());
    for _ in 0..3 {
        tokio::spawn(shop.job(redlock.clone()).run());
        sleep(MINUTE).await;
    }
    sleep(11 * MINUTE).await;
    assert_eq!(shop.passes.load(Relaxed), 3);
}

#[tokio::test(start_paused = true)]
async fn the_job_goes_on_after_a_database_that_hangs() {
    let shop = Shop { first_list_hangs: true, ..Shop::with(&["good"]) };
    tokio::spawn(shop.job(Redlock::in_memory()).run());
    sleep(7 * MINUTE).await;
    assert!(shop.open_cards().is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_job_warns_of_a_payment_that_is_open_for_an_hour() {
    own_process!();
    let log = Log::listen(Level::WARN);
    tokio::spawn(Shop::with(&["good", "fails"]).job(Redlock::in_memory()).run());
    sleep(59 * MINUTE).await;
    assert!(log.lines("stays open").is_empty());
    sleep(3 * MINUTE).await;
    let warnings = log.lines("stays open");
    assert!(warnings.len() == 1 && warnings[0].contains("order=1"), "{warnings:?}");
}
