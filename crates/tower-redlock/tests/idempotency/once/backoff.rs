//! How often a consumer that obeys `retry_after` gets a message while some trouble lasts.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redlock_core::Redlock;
use tokio::time::{Instant, sleep};
use tower_redlock::once::{Error, Failure, Once, not_done};

use super::{MINUTE, Provider, SECOND, in_memory, invoices};
use crate::test_store::TestStore;

const TROUBLE: Duration = Duration::from_secs(45);

/// Repeats a call until it succeeds, and returns the seconds that its errors have asked for.
async fn delays(call: impl AsyncFn() -> Result<(), Error>) -> Vec<u64> {
    let mut delays = Vec::new();
    while let Err(error) = call().await {
        let delay = error.retry_after().unwrap();
        delays.push(delay.as_secs());
        sleep(delay).await;
    }
    delays
}

async fn not_done_until(end: Instant) -> Result<(), Failure> {
    if Instant::now() < end { Err(not_done("not yet")) } else { Ok(()) }
}

async fn delay_of_one_failure(invoices: &Once, key: u8) -> Duration {
    let failed = invoices.run::<(), _>(key, 500, async |_| Err(not_done("down"))).await;
    failed.unwrap_err().retry_after().unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_delay_after_not_done_doubles_from_a_second_to_five_minutes() {
    let (invoices, _) = in_memory();
    let end = Instant::now() + 15 * MINUTE;

    let delays = delays(async || invoices.run(1, 500, |_| not_done_until(end)).await).await;

    assert_eq!(delays, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
}

#[tokio::test(start_paused = true)]
async fn a_pending_charge_costs_few_deliveries() {
    let (invoices, _) = in_memory();
    let provider = Provider::default();
    invoices.run(1, 500, |_| provider.charge_and_fail()).await.unwrap_err();
    let invoices = invoices.rerun_after(Duration::ZERO);
    let end = Instant::now() + TROUBLE;

    let delays = delays(async || invoices.run(1, 500, |_| not_done_until(end)).await).await;

    assert!((1..=6).contains(&delays.len()), "{delays:?}");
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_the_store_costs_few_deliveries() {
    let store = Arc::new(TestStore::default());
    let invoices = invoices(&Redlock::in_memory(), &store);
    store.find_fails.store(true, Ordering::SeqCst);
    let repair = async {
        sleep(TROUBLE).await;
        store.find_fails.store(false, Ordering::SeqCst);
    };

    let consumer = delays(async || invoices.run(1, 500, async |_| Ok(())).await);
    let (delays, ()) = tokio::join!(consumer, repair);

    assert_eq!(delays, [1, 2, 4, 8, 16, 32]);
}

#[tokio::test(start_paused = true)]
async fn one_failing_key_backs_off_in_a_busy_worker() {
    let (invoices, _) = in_memory();
    let end = Instant::now() + TROUBLE;
    let others = async {
        for key in 100..300 {
            invoices.run(key, 500, async |_| Ok(())).await.unwrap();
            sleep(SECOND / 3).await;
        }
    };

    let consumer = delays(async || invoices.run(1, 500, |_| not_done_until(end)).await);
    let (delays, ()) = tokio::join!(consumer, others);

    assert_eq!(delays, [1, 2, 4, 8, 16, 32]);
}

#[tokio::test(start_paused = true)]
async fn a_new_key_shares_the_delay_of_an_outage_until_a_success_or_ten_quiet_minutes() {
    let (invoices, _) = in_memory();
    delay_of_one_failure(&invoices, 1).await;

    sleep(MINUTE).await;
    assert_eq!(delay_of_one_failure(&invoices, 2).await.as_secs(), 61);

    invoices.run(3, 500, async |_| Ok(())).await.unwrap();
    assert_eq!(delay_of_one_failure(&invoices, 4).await, SECOND);

    sleep(10 * MINUTE).await;
    assert_eq!(delay_of_one_failure(&invoices, 4).await, SECOND);
}
