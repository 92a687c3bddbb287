//! The logs and the metrics of calls.

use std::sync::Arc;

use redlock_core::config::Safety;
use redlock_tests::{Log, own_process};
use tracing::Level;

use super::processes::Servers;
use super::{Provider, in_memory, invoices};

#[tokio::test(start_paused = true)]
async fn many_interrupted_runs_log_one_warning_without_keys_or_errors() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let (invoices, _) = in_memory();
    let provider = Provider::default();

    for number in (0..50).chain(0..50) {
        let key = format!("customer-{number}");
        invoices.run(key, (), |_| provider.charge_and_fail()).await.unwrap_err();
    }

    let interrupted = log.lines("a run was interrupted and may have done work");
    assert_eq!(interrupted.len(), 1);
    assert!(interrupted[0].contains(r#"name="invoices""#), "{interrupted:?}");
    assert_eq!(log.lines("a call is refused, because an earlier run").len(), 1);
    assert!(!log.text().contains("customer-"));
    assert!(!log.text().contains("the provider"));
}

#[tokio::test(start_paused = true)]
async fn the_first_call_warns_of_a_value_that_is_not_stored_without_quoting_it() {
    own_process!();
    let log = Log::listen(Level::WARN);

    in_memory().0.run(1, (), async |_| Ok(Some(()))).await.unwrap();
    in_memory().0.run(1, (), async |_| Ok(("card-4111".to_owned(), f64::NAN))).await.unwrap();

    let warnings = log.lines("the value of a call is not stored");
    assert_eq!(warnings.len(), 2, "{}", log.text());
    assert!(warnings[0].contains("as another value"), "{warnings:?}");
    assert!(warnings[1].contains("can't be read back"), "{warnings:?}");
    assert!(!log.text().contains("card-4111"));
}

#[tokio::test(start_paused = true)]
async fn a_store_that_drops_run_info_is_logged_once_and_still_keeps_work_from_running_twice() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let servers = Servers::new(Safety::Guarded);
    let outdated = invoices(&servers.redlock(), &Arc::new(servers.connection().without_run_info()));
    let provider = Provider::default();
    let warnings = || log.lines("the store drops `Attempt::run_info`").len();

    servers.invoices().run(0, 500, |_| provider.charge_and_fail()).await.unwrap_err();
    assert_eq!(warnings(), 0);

    for key in [1, 2, 1, 2] {
        outdated.run(key, 500, |_| provider.charge_and_fail()).await.unwrap_err();
    }
    assert_eq!(warnings(), 1);
    assert_eq!(provider.charges(), 3);
}

/// The recorder belongs to the current thread, so the runtime must have only one.
#[cfg(feature = "metrics")]
#[tokio::test(start_paused = true)]
async fn each_call_is_counted_once_with_its_name_and_outcome() {
    use std::collections::BTreeMap;

    use metrics_util::debugging::{DebugValue, DebuggingRecorder};
    use tower_redlock::once::not_done;

    own_process!();
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let (invoices, _) = in_memory();
    let provider = Provider::default();

    for key in ["1", "1", "1", ""] {
        drop(invoices.run(key, (), |_| provider.charge()).await);
    }
    for _ in 0..2 {
        invoices.run(2, (), |_| provider.charge_and_fail()).await.unwrap_err();
    }
    invoices.run::<(), _>(3, (), async |_| Err(not_done("down"))).await.unwrap_err();
    for cents in [500, 90_000] {
        drop(invoices.run(4, cents, |_| provider.charge()).await);
    }

    let mut counts = BTreeMap::new();
    for (key, _, _, value) in recorder.snapshotter().snapshot().into_vec() {
        if let ("redlock_once_total", DebugValue::Counter(count)) = (key.key().name(), value) {
            let labels: Vec<_> = key.key().labels().map(|label| label.value()).collect();
            counts.insert(labels.join(" "), count);
        }
    }
    let expected = [
        ("already_done", 0),
        ("done", 2),
        ("invalid", 1),
        ("key_reused", 1),
        ("not_done", 1),
        ("outcome_unknown", 2),
        ("replayed", 2),
        ("unavailable", 0),
    ];
    assert_eq!(counts, expected.map(|(name, count)| (format!("invoices {name}"), count)).into());
}
