//! When `rerun_after` lets interrupted work run again.

use std::time::Duration;

use redlock_core::Redlock;
use redlock_core::config::Safety;
use redlock_core::testing::Cluster;
use redlock_tests::{HANG, eventually};
use tokio::time::sleep;
use tower_redlock::once::{ErrorKind, Once, not_done};

use super::processes::Servers;
use super::{MINUTE, Provider, SECOND, attempt, invoices, kind, now};
use crate::Store;

/// The time until a charge appears in the provider's search.
const LAG: Duration = Duration::from_mins(15);

fn rerunning(store: &Store) -> Once {
    invoices(&Redlock::in_memory(), store).rerun_after(LAG)
}

/// Returns a `Once` whose run with the key 1 has failed `age` ago, and its store.
async fn failed(age: Duration) -> (Once, Store) {
    let store = Store::default();
    let invoices = rerunning(&store);
    let provider = Provider::default();
    invoices.run(1, (), |_| provider.charge_and_fail()).await.unwrap_err();
    sleep(age).await;
    (invoices, store)
}

/// Returns the `Once` of another process, `age` after the start of a crashed run with the key 1.
async fn crashed(age: Duration) -> Once {
    let servers = Servers::new(Safety::Guarded);
    let provider = Provider::default();
    let crashing = servers.invoices();
    let crash = servers.crash(SECOND, crashing.run(1, (), |_| provider.charge_slowly()));
    tokio::join!(crash, sleep(age));
    servers.invoices()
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
    let (invoices, store) = failed(LAG).await;
    let (_, ended) = attempt(&store).await;
    match invoices.run(1, (), async |_| Ok(now())).await {
        Ok(ran_at) => assert!(ran_at > ended.latest_at.unwrap() + LAG.as_secs()),
        Err(error) => assert_eq!(error.retry_after(), Some(SECOND)),
    }

    let (invoices, _) = failed(LAG + SECOND).await;
    assert!(invoices.run(1, (), async |cx| Ok(cx.is_rerun())).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn the_time_until_a_rerun_shrinks_in_paused_time() {
    let (invoices, _) = failed(Duration::ZERO).await;

    for minutes_left in [10, 5] {
        sleep(5 * MINUTE).await;
        let early = invoices.run(1, (), async |_| Ok(())).await.unwrap_err();

        let error = early.retry_after().unwrap().abs_diff(MINUTE * minutes_left);
        assert!(error < MINUTE, "{early}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_lookup_or_a_pending_charge_does_not_restart_the_delay() {
    let (invoices, store) = failed(LAG + MINUTE).await;
    let (_, before) = attempt(&store).await;

    let pending = invoices.run::<bool, _>(1, (), async |_| Err(not_done("the charge is pending")));
    let pending = pending.await.unwrap_err();

    assert_eq!(pending.kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(pending.retry_after(), Some(5 * MINUTE), "the longest backoff");
    assert_eq!(attempt(&store).await.1.run_info, before.run_info);
    assert!(invoices.run(1, (), async |cx| Ok(cx.is_rerun())).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_rerun_that_fails_restarts_the_delay_and_keeps_the_start_of_the_first_run() {
    let (invoices, store) = failed(LAG + MINUTE).await;
    let provider = Provider::default();

    invoices.run(1, (), |_| provider.charge_and_fail()).await.unwrap_err();
    let next = invoices.run(1, (), |_| provider.charge()).await.unwrap_err();

    assert!(next.retry_after().unwrap() > LAG - MINUTE);
    assert_eq!(provider.charges(), 1);
    assert!(attempt(&store).await.1.started_at < now() - LAG.as_secs());
}

#[tokio::test(start_paused = true)]
async fn after_a_recent_crash_the_delay_counts_from_the_call_that_notices_it() {
    let invoices = crashed(2 * MINUTE).await.rerun_after(LAG);
    let provider = Provider::default();

    let noticed = invoices.run(1, (), |_| provider.charge()).await.unwrap_err();
    sleep(LAG + SECOND).await;
    let rerun = invoices.run(1, (), async |cx| Ok(cx.is_rerun())).await;

    assert!(noticed.retry_after().unwrap() > LAG - MINUTE);
    assert_eq!(provider.charges(), 0);
    assert!(rerun.unwrap());
}

#[tokio::test(start_paused = true)]
async fn after_an_old_crash_the_delay_counts_from_the_end_of_the_timeout() {
    let invoices = crashed(5 * MINUTE + LAG - MINUTE).await.rerun_after(LAG);
    let early = invoices.run(1, (), async |_| Ok(())).await.unwrap_err();
    assert!(early.retry_after().unwrap() <= MINUTE + 3 * SECOND, "{early}");

    let invoices = crashed(5 * MINUTE + LAG + 3 * SECOND).await.rerun_after(LAG);
    assert!(invoices.run(1, (), async |cx| Ok(cx.is_rerun())).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_crashed_run_is_never_repeated_by_default_and_at_once_without_a_delay() {
    let invoices = crashed(MINUTE).await;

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
