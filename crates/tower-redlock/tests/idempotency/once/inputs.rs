//! Calls whose key was used with another input, and the stored hash of an input.

use std::sync::Arc;
use std::time::Duration;

use redlock_core::config::Safety;
use tokio::time::sleep;
use tower_redlock::__private::id_of_call;
use tower_redlock::once::{ErrorKind, Input, Once};
use tower_redlock::records::{Entry, RecordStore};

use super::processes::{BOTH_MODES, Servers, Step};
use super::{DAY, LOCK_TTL, Provider, SECOND, attempt, facts, in_memory, invoices, kind};

async fn is_reused(once: &Once, key: u8, input: impl Input) -> bool {
    let result = once.run(key, input, async |_| Ok(0_usize)).await;
    result.is_err_and(|error| error.kind() == ErrorKind::KeyReused)
}

#[tokio::test(start_paused = true)]
async fn another_amount_does_not_get_the_receipt_of_a_completed_call() {
    let (invoices, _) = in_memory();
    let provider = Provider::default();
    invoices.run(42, 500, |_| provider.charge()).await.unwrap();

    let error = invoices.run(42, 90_000, |_| provider.charge()).await.unwrap_err();

    assert_eq!(error.kind(), ErrorKind::KeyReused);
    assert_eq!(error.retry_after(), None);
    assert_eq!(invoices.run(42, 500, |_| provider.charge()).await.unwrap(), 1);
    assert_eq!(provider.charges(), 1);
}

#[tokio::test(start_paused = true)]
async fn another_amount_is_refused_for_an_interrupted_run_whether_or_not_a_rerun_is_due() {
    for has_crashed in [false, true] {
        let servers = Servers::new(Safety::Guarded);
        let provider = Provider::default();
        let first = servers.invoices();
        if has_crashed {
            servers.crash(SECOND, first.run(42, 500, |_| provider.charge_slowly())).await;
        } else {
            first.run(42, 500, |_| provider.charge_and_fail()).await.unwrap_err();
        }

        for delay in [Duration::MAX, DAY, Duration::ZERO] {
            let invoices = servers.invoices().rerun_after(delay);
            assert!(is_reused(&invoices, 42, 90_000).await, "{delay:?}");
        }

        let rerun = servers.invoices().rerun_after(Duration::ZERO);
        assert!(rerun.run(42, 500, async |cx| Ok(cx.is_rerun())).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn another_amount_is_refused_although_the_first_lookup_has_found_no_record() {
    for safety in BOTH_MODES {
        for is_answered in [true, false] {
            let servers = Servers::new(safety);
            let provider = Provider::default();
            let second = servers.invoices().rerun_after(Duration::ZERO);
            let connection = Arc::new(servers.connection());
            let first = invoices(&servers.redlock(), &connection);
            let mut first = Box::pin(first.run(42, 500, async |_| {
                if is_answered { provider.charge().await } else { provider.charge_and_fail().await }
            }));
            connection.suspend_at(Step::BeforeAttempt, &mut first).await;

            let second = second.run(42, 90_000, |_| provider.charge());
            let (second, _) = tokio::join!(biased; second, first);

            assert_eq!(kind(second), ErrorKind::KeyReused, "{safety:?}");
            assert_eq!(provider.charges(), 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_bare_unit_matches_every_input() {
    let (invoices, _) = in_memory();
    let provider = Provider::default();
    invoices.run(1, (), |_| provider.charge()).await.unwrap();
    invoices.run(2, 500, |_| provider.charge()).await.unwrap();

    assert!(!is_reused(&invoices, 1, 500).await);
    assert!(!is_reused(&invoices, 2, ()).await);
    assert!(is_reused(&invoices, 2, ((),)).await);
    assert!(is_reused(&invoices, 2, "").await);
    assert!(is_reused(&invoices, 2, (500, ())).await);
}

#[tokio::test(start_paused = true)]
async fn the_text_and_the_borders_of_elements_matter_and_their_types_do_not() {
    let (invoices, _) = in_memory();
    let provider = Provider::default();
    invoices.run(1, (12_u8, "3 EUR"), |_| provider.charge()).await.unwrap();

    assert!(!is_reused(&invoices, 1, (&12_i128, "3 EUR".to_owned())).await);
    assert!(is_reused(&invoices, 1, (123, " EUR")).await);
    assert!(is_reused(&invoices, 1, (-12, "3 EUR")).await);
    assert!(is_reused(&invoices, 1, ("3 EUR", 12)).await);
}

#[tokio::test(start_paused = true)]
async fn a_rerun_without_an_input_keeps_the_stored_input() {
    let (invoices, _) = in_memory();
    let invoices = invoices.rerun_after(Duration::ZERO);
    let provider = Provider::default();
    invoices.run(42, 500, |_| provider.charge_and_fail()).await.unwrap_err();

    invoices.run(42, (), |_| provider.charge_and_fail()).await.unwrap_err();
    assert!(is_reused(&invoices, 42, 90_000).await);

    sleep(LOCK_TTL).await;
    invoices.run(42, (), |_| provider.charge()).await.unwrap();
    assert!(is_reused(&invoices, 42, 90_000).await);
}

/// Checks the hash in the in-progress record and in the completed record.
async fn assert_hash(key: &str, input: impl Input, digits: &str) {
    let (invoices, store) = in_memory();

    let running = invoices.run(key, input, async |_| Ok(facts(&attempt(&store).await.1)));
    let running = running.await.unwrap();

    assert_eq!(running, format!("run: 1, timeout: 300, input: {digits}"));
    let completed = store.find(&id_of_call("invoices", key)).await.unwrap();
    let Some(Entry::Finished(completed)) = completed else { panic!("{completed:?}") };
    assert_eq!(completed.trailers["input"], digits);
}

/// The digits were computed with Python's `hashlib`, from the format in the docs of `Input`. Never
/// change them: each stored key would then get `KeyReused`.
#[tokio::test(start_paused = true)]
async fn the_hash_of_an_input_has_its_documented_format() {
    assert_hash("42", 500, "1399dbc5b64af250950ea77a7dd8a205").await;
    assert_hash("43", 500, "75728954b44aa81ef4c667edd9c542ae").await;
    assert_hash("44", (-7, "grüße"), "45e63562b6d1b7f92880943dafa16a11").await;
    assert_hash("45", ((), (1, "a"), "b"), "7e5a58282a179a5d27c5108bdc6f86ff").await;
    assert_hash("46", u128::MAX, "aaf449ada338d4b4fc927655d1514098").await;
    assert_hash("47", "", "66a37cdf43f51769ca5cea557a478bb4").await;
}
