//! When `rerun_after` lets interrupted work run again.

use std::time::Duration;

use redlock_core::Redlock;
use redlock_core::config::Safety;
use redlock_core::testing::Cluster;
use redlock_tests::{HANG, eventually};
use tower_redlock::once::{ErrorKind, Once, not_done};

use super::{Provider, SECOND, aged, attempt, crashed, invoices, kind, now};
use crate::Store;

const MINUTE: Duration = Duration::from_mins(1);

/// The time until a charge appears in the provider's search.
const LAG: Duration = Duration::from_mins(15);

fn rerunning(store: &Store) -> Once {
    invoices(&Redlock::in_memory(), store).rerun_after(LAG)
}

/// Returns a store whose run with the key 1 has failed `age` ago.
async fn failed(age: Duration) -> Store {
    let store = Store::default();
    let provider = Provider::default();
    rerunning(&store).run(1, (), |_| provider.charge_and_fail()).await.unwrap_err();
    aged(&store, age).await
}

#[tokio::test]
async fn the_delay_counts_from_the_end_of_slow_work() {
    let store = Store::default();
    let slow = async |_| {
        let (_, running) = attempt(&store).await;
        let has_passed = async || if now() > running.started_at { Ok(()) } else { Err("not yet") };
        eventually(HANG, "the next second", has_passed).await;
        Err("the provider did not answer".into())
    };

    let error = rerunning(&store).run::<(), _>(1, (), slow).await.unwrap_err();

    let (_, ended) = attempt(&store).await;
    assert!(ended.latest_at.unwrap() > ended.started_at);
    assert!(error.retry_after().unwrap() > LAG - HANG);
}

#[tokio::test(start_paused = true)]
async fn work_runs_again_only_after_the_delay_and_a_second_for_rounding() {
    let early = failed(LAG).await;
    let due = failed(LAG + SECOND).await;
    let (_, ended) = attempt(&early).await;

    let early = rerunning(&early).run(1, (), async |_| Ok(now())).await;
    let due = rerunning(&due).run(1, (), async |cx| Ok(cx.is_rerun())).await;

    match early {
        Ok(ran_at) => assert!(ran_at > ended.latest_at.unwrap() + LAG.as_secs()),
        Err(error) => assert_eq!(error.retry_after(), Some(SECOND)),
    }
    assert!(due.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_failed_lookup_or_a_pending_charge_does_not_restart_the_delay() {
    let store = failed(LAG + MINUTE).await;
    let before = attempt(&store).await;
    let invoices = rerunning(&store);

    let pending = invoices.run::<bool, _>(1, (), async |_| Err(not_done("the charge is pending")));
    let pending = pending.await.unwrap_err();

    assert_eq!(pending.kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(pending.retry_after(), Some(SECOND));
    assert_eq!(attempt(&store).await, before);
    assert!(invoices.run(1, (), async |cx| Ok(cx.is_rerun())).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_rerun_that_fails_restarts_the_delay_and_keeps_the_start_of_the_first_run() {
    let store = failed(LAG + MINUTE).await;
    let (_, before) = attempt(&store).await;
    let invoices = rerunning(&store);
    let provider = Provider::default();

    invoices.run(1, (), |_| provider.charge_and_fail()).await.unwrap_err();
    let next = invoices.run(1, (), |_| provider.charge()).await.unwrap_err();

    assert!(next.retry_after().unwrap() > LAG - MINUTE);
    assert_eq!(provider.charges(), 1);
    assert_eq!(attempt(&store).await.1.started_at, before.started_at);
}

#[tokio::test(start_paused = true)]
async fn after_a_recent_crash_the_delay_counts_from_the_call_that_notices_it() {
    let store = crashed(2 * MINUTE).await;
    let provider = Provider::default();

    let noticed = rerunning(&store).run(1, (), |_| provider.charge()).await.unwrap_err();
    let later = aged(&store, LAG + SECOND).await;
    let rerun = rerunning(&later).run(1, (), async |cx| Ok(cx.is_rerun())).await;

    assert!(noticed.retry_after().unwrap() > LAG - MINUTE);
    assert_eq!(provider.charges(), 0);
    assert!(rerun.unwrap());
}

#[tokio::test(start_paused = true)]
async fn after_an_old_crash_the_delay_counts_from_the_end_of_the_timeout() {
    let timeout = 5 * MINUTE;
    let early = crashed(timeout + LAG - MINUTE).await;
    let due = crashed(timeout + LAG + 2 * SECOND).await;

    let early = rerunning(&early).run(1, (), async |_| Ok(())).await.unwrap_err();
    let due = rerunning(&due).run(1, (), async |cx| Ok(cx.is_rerun())).await;

    assert!(early.retry_after().unwrap() <= MINUTE + 2 * SECOND);
    assert!(due.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_crashed_run_is_never_repeated_by_default_and_at_once_without_a_delay() {
    let store = crashed(Duration::ZERO).await;
    let invoices = invoices(&Redlock::in_memory(), &store);

    let refused = invoices.run(1, (), async |_| Ok(false)).await.unwrap_err();
    let rerun = invoices.rerun_after(Duration::ZERO).run(1, (), async |cx| Ok(cx.is_rerun())).await;

    assert_eq!(refused.kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(refused.retry_after(), None);
    assert!(refused.to_string().contains("redlock records settle"), "{refused}");
    assert!(rerun.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_lock_without_a_fencing_token_does_not_rerun_work_that_began_with_one() {
    let store = Store::default();
    let provider = Provider::default();
    let plain = Cluster::new(1).redlock_with(|config| config.safety(Safety::Plain)).unwrap();
    rerunning(&store).run(1, (), |_| provider.charge_and_fail()).await.unwrap_err();

    let rerun = invoices(&plain, &store).rerun_after(Duration::ZERO);

    assert_eq!(kind(rerun.run(1, (), |_| provider.charge()).await), ErrorKind::OutcomeUnknown);
    assert_eq!(provider.charges(), 1);
}
