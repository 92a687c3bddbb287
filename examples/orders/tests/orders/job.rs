//! The schedule and the log of the job, in virtual time.

use std::assert_matches;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::BoxError;
use orders::{Decision, Job, Order, Orders, Payment, Provider, User};
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use redlock_tests::{Log, own_process};
use tokio::time::{Instant, sleep, timeout};
use tower_redlock::records::MemoryRecords;
use tracing::Level;

const MINUTE: Duration = Duration::from_secs(60);

/// Open orders, and a provider that does what the name of a card says.
#[derive(Clone, Default)]
struct Shop {
    open: Arc<Mutex<Vec<(i64, Order)>>>,
    passes: Arc<AtomicUsize>,
    first_list_hangs: bool,
    /// How this instance's searches go wrong.
    fault: Option<Fault>,
    searches: Arc<Mutex<Vec<Instant>>>,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Unreachable,
    Hangs,
    QuotaPerSecond(usize),
}

impl Shop {
    fn with(cards: &[&str]) -> Self {
        let open = (0..).zip(cards).map(|(id, card)| {
            let payment = Payment { reference: format!("r{id}"), card: card.to_string() };
            (id, Order { cents: 500, payment, is_paid: false })
        });
        Self { open: Arc::new(Mutex::new(open.collect())), ..Self::default() }
    }

    fn with_fault(&self, fault: Fault) -> Self {
        Self { fault: Some(fault), ..self.clone() }
    }

    /// Notes a search, and returns the number of searches in the last second.
    fn count_search(&self) -> usize {
        let mut searches = self.searches.lock().unwrap();
        searches.push(Instant::now());
        searches.iter().filter(|time| time.elapsed() < Duration::from_secs(1)).count()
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
            card if card.starts_with("quoted") => Err(card.into()),
            "hangs" => std::future::pending().await,
            "panics" => panic!("an unexpected answer"),
            _ => Ok(Decision::Paid),
        }
    }

    async fn find(&self, _: &str) -> Result<Option<Decision>, BoxError> {
        match (self.fault, self.count_search()) {
            (Some(Fault::Unreachable), _) => Err("connection refused".into()),
            (Some(Fault::Hangs), _) => std::future::pending().await,
            (Some(Fault::QuotaPerSecond(quota)), count) if count > quota => Err("429".into()),
            _ => Ok(None),
        }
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
async fn any_number_of_instances_makes_a_pass_every_four_to_six_minutes() {
    for instances in [1, 3, 6] {
        let shop = Shop::default();
        let redlock = Redlock::in_memory();
        for _ in 0..instances {
            tokio::spawn(shop.job(redlock.clone()).run());
            sleep(MINUTE).await;
        }
        sleep((119 - instances) * MINUTE).await;
        let passes = shop.passes.load(Relaxed);
        assert!((20..=30).contains(&passes), "{instances} instances: {passes}");
    }
}

#[tokio::test(start_paused = true)]
async fn pending_charges_that_use_up_the_quota_do_not_starve_the_other_orders() {
    let pending = ["fails"; 30];
    for position in [0, 20, 30] {
        let cards = [&pending[..position], &["good"; 10], &pending[position..]].concat();
        let shop = Shop::with(&cards).with_fault(Fault::QuotaPerSecond(20));
        // A new job for each pass, as under an external scheduler.
        for seed in 0..12 {
            let redlock = Redlock::in_memory();
            fastrand::seed(seed);
            shop.job(redlock).run_once().await.unwrap();
            sleep(5 * MINUTE).await;
        }
        assert_eq!(shop.open_cards(), pending);
    }
}

#[tokio::test(start_paused = true)]
async fn an_instance_that_cannot_reach_the_provider_leaves_the_next_pass_to_another() {
    for (fault, orders, minutes) in
        [(Fault::Unreachable, 1, 5), (Fault::Hangs, 1, 5), (Fault::Hangs, 200, 30)]
    {
        let shop = Shop::with(&vec!["good"; orders]);
        let redlock = Redlock::in_memory();
        for instance in [&shop.with_fault(fault), &shop, &shop] {
            tokio::spawn(instance.job(redlock.clone()).run());
            sleep(MINUTE / 2).await;
        }
        assert_eq!(shop.open_cards().len(), orders);
        sleep(minutes * MINUTE).await;
        assert!(shop.open_cards().is_empty(), "{fault:?}, {orders} orders");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pass_that_hangs_does_not_delay_the_shutdown() {
    // `serve` takes over the signals of the process.
    own_process!();
    let log = Log::listen(Level::ERROR);
    let shop = Shop::with(&["hangs"; 200]);
    let redlock = Redlock::in_memory();
    tokio::spawn(shop.job(redlock.clone()).run());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let serve = tower_redlock::serve(listener, axum::Router::new(), redlock);

    timeout(MINUTE, serve.with_graceful_shutdown(sleep(MINUTE / 2))).await.unwrap().unwrap();
    sleep(10 * MINUTE).await;

    assert_eq!(shop.searches.lock().unwrap().len(), 8, "only the first payments were tried");
    assert_eq!(log.text(), "");
}

#[tokio::test(start_paused = true)]
async fn a_pass_that_is_canceled_by_a_shutdown_is_no_error() {
    let shop = Shop::with(&["hangs"; 200]);
    let redlock = Cluster::new(3).redlock();
    let mut job = shop.job(redlock.clone());

    let pass = tokio::spawn(async move { job.run_once().await });
    sleep(MINUTE / 2).await;
    assert!(!pass.is_finished());

    redlock.shutdown(MINUTE).await;
    pass.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_pass_that_loses_its_lock_logs_an_error() {
    own_process!();
    let log = Log::listen(Level::ERROR);
    let cluster = Cluster::new(1);

    tokio::spawn(Shop::with(&["hangs"; 200]).job(cluster.redlock()).run());
    sleep(MINUTE / 2).await;
    cluster.server(0).pause();
    sleep(MINUTE).await;

    let errors = log.lines("the job for open payments has failed");
    assert_matches!(&errors[..], [error] if error.contains("the lock was lost"));
}

#[tokio::test(start_paused = true)]
async fn a_pass_that_outlasts_the_hold_runs_alone_and_tries_each_payment() {
    let shop = Shop::with(&["hangs"; 200]);
    let redlock = Redlock::in_memory();
    for _ in 0..3 {
        tokio::spawn(shop.job(redlock.clone()).run());
    }
    sleep(24 * MINUTE + MINUTE / 2).await;
    assert_eq!(shop.passes.load(Relaxed), 1);
    assert_eq!(shop.searches.lock().unwrap().len(), 200);
}

#[tokio::test(start_paused = true)]
async fn the_job_takes_turns_with_that_of_version_0_2_6() {
    let shop = Shop::default();
    let redlock = Redlock::in_memory();
    let old_turn = || redlock.lock("open-payments").min_hold(4 * MINUTE).server_wait(MINUTE);
    let old_pass = old_turn().run(|_lease| async {
        sleep(10 * MINUTE).await;
        shop.job(redlock.clone()).run_once().await.unwrap();
    });
    old_pass.await.unwrap();
    assert_eq!(shop.passes.load(Relaxed), 0);

    tokio::spawn(shop.job(redlock.clone()).run());
    sleep(MINUTE / 2).await;
    assert!(old_turn().await.unwrap_err().is_contended());
    // The old job asks exactly every five minutes.
    let mut old_turns = 0;
    for _ in 0..3 {
        sleep(5 * MINUTE).await;
        old_turns += usize::from(old_turn().await.is_ok());
    }
    assert!(old_turns > 0);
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

    sleep(7 * MINUTE).await;
    let warnings = log.lines("stays open");
    assert_matches!(warnings.len(), 1 | 2, "one for each pass: {warnings:?}");
    assert!(warnings.iter().all(|warning| warning.contains("order=1")), "{warnings:?}");
}

#[tokio::test(start_paused = true)]
async fn an_error_that_quotes_a_payment_is_escaped() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let shop = Shop::with(&["quoted\nforged\u{1b}[2J"]);

    shop.job(Redlock::in_memory()).run_once().await.unwrap();

    assert_eq!(log.lines(r"quoted\nforged\u{1b}[2J").len(), 1, "{:?}", log.text());
}
