//! Processes that are suspended or crash at the worst moment. Random faults rarely hit these
//! moments, so each race is scripted.

use std::sync::Arc;
use std::time::Duration;

use redlock_core::config::Safety;
use tokio::time::sleep;
use tower_redlock::__private::{LockedRecord, id_of_call};
use tower_redlock::once::{ErrorKind, not_done};
use tower_redlock::records::RecordStore;

use super::processes::{BOTH_MODES, Servers, Step};
use super::{MINUTE, Provider, SECOND, attempt, facts, invoices, kind};

#[tokio::test(start_paused = true)]
async fn a_rerun_that_pauses_before_its_write_leaves_the_work_to_the_next_holder() {
    for safety in BOTH_MODES {
        for is_answered in [true, false] {
            let servers = Servers::new(safety);
            let provider = Provider::default();
            servers.invoices().run(1, 500, |_| provider.charge_and_fail()).await.unwrap_err();
            let connection = Arc::new(servers.connection());
            let paused = invoices(&servers.redlock(), &connection).rerun_after(Duration::ZERO);
            let next = servers.invoices().rerun_after(Duration::ZERO);
            let mut call = Box::pin(paused.run(1, 500, |_| provider.charge()));

            connection.suspend_at(Step::BeforeAttempt, &mut call).await;
            servers.expire_locks().await;
            let rerun = next.run(1, 500, async |_| {
                if is_answered { provider.charge().await } else { provider.charge_and_fail().await }
            });
            let rerun = rerun.await;
            let resumed = call.await;

            assert_eq!(provider.charges(), 2, "{safety:?}");
            assert_eq!(resumed.ok(), rerun.ok());
            assert_eq!(servers.store.unfinished(9).await.unwrap().is_empty(), is_answered);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_that_pauses_after_its_read_does_not_bring_a_removed_record_back() {
    for safety in BOTH_MODES {
        let servers = Servers::new(safety);
        let of_first = Arc::new(servers.connection());
        let of_duplicate = Arc::new(servers.connection());
        let first = invoices(&servers.redlock(), &of_first);
        let duplicate = invoices(&servers.redlock(), &of_duplicate);
        let mut first = Box::pin(first.run::<(), _>(1, 500, async |_| Err(not_done("down"))));
        let mut duplicate = Box::pin(duplicate.run(1, 500, async |_| Ok(())));

        of_first.suspend_at(Step::BeforeRemoval, &mut first).await;
        servers.expire_locks().await;
        of_duplicate.suspend_at(Step::AfterRead, &mut duplicate).await;
        servers.expire_locks().await;
        let first = first.await;
        let duplicate = duplicate.await;

        assert_eq!(kind(first), ErrorKind::NotDone);
        assert_eq!(kind(duplicate), ErrorKind::InProgress, "{safety:?}");
        assert_eq!(servers.store.unfinished(9).await.unwrap(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_removal_leaves_the_record_of_a_rerun_alone() {
    let servers = Servers::new(Safety::Guarded);
    let provider = Provider::default();
    let connection = Arc::new(servers.connection());
    let paused = invoices(&servers.redlock(), &connection);
    let next = servers.invoices().rerun_after(Duration::ZERO);
    let mut call = Box::pin(paused.run::<usize, _>(1, 500, async |_| Err(not_done("down"))));

    connection.suspend_at(Step::BeforeRemoval, &mut call).await;
    servers.expire_locks().await;
    next.run(1, 500, |_| provider.charge_and_fail()).await.unwrap_err();
    call.await.unwrap_err();
    sleep(MINUTE).await;

    assert!(next.run(1, 500, async |cx| Ok(cx.is_rerun())).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_value_replaces_the_end_that_a_duplicate_has_stored() {
    for safety in BOTH_MODES {
        for is_released_version in [false, true] {
            let servers = Servers::new(safety);
            let provider = Provider::default();
            let connection = Arc::new(servers.connection());
            let paused = invoices(&servers.redlock(), &connection);
            let mut of_duplicate = servers.connection();
            if is_released_version {
                of_duplicate = of_duplicate.without_run_info();
            }
            let duplicate = invoices(&servers.redlock(), &Arc::new(of_duplicate));
            let duplicate = duplicate.rerun_after(15 * MINUTE);
            let mut call = Box::pin(paused.run(1, 500, |_| provider.charge()));

            connection.suspend_at(Step::BeforeSave, &mut call).await;
            servers.expire_locks().await;
            let early = duplicate.run(1, 500, |_| provider.charge()).await;
            call.await.unwrap();

            assert_eq!(kind(early), ErrorKind::OutcomeUnknown);
            assert_eq!(duplicate.run(1, 500, |_| provider.charge()).await.unwrap(), 1);
            let other_amount = duplicate.run(1, 90_000, |_| provider.charge()).await;
            assert_eq!(kind(other_amount), ErrorKind::KeyReused);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_age_of_a_crashed_run_counts_from_the_first_lock_and_not_from_its_start() {
    let servers = Servers::new(Safety::Guarded);
    let provider = Provider::default();
    let invoices = servers.invoices();
    servers.crash(25 * SECOND, invoices.run(1, 500, |_| provider.charge_slowly())).await;

    let at_first = servers.age_for_operator().await;
    sleep(45 * SECOND).await;
    let later = servers.age_for_operator().await;

    assert!(at_first < 31 * SECOND, "the charge may be 31 seconds old: {at_first:?}");
    assert!(later >= 45 * SECOND, "{later:?}");
}

#[tokio::test(start_paused = true)]
async fn the_age_of_a_run_that_crashed_just_before_its_timeout_counts_from_that_timeout() {
    let servers = Servers::new(Safety::Guarded);
    let provider = Provider::default();
    let invoices = servers.invoices();
    servers.crash(280 * SECOND, invoices.run(1, 500, |_| provider.charge_slowly())).await;

    // The lock is free at 311 seconds, and the stored end is 301.
    let mut ages = Vec::new();
    for _ in 0..3 {
        ages.push(servers.age_for_operator().await);
        sleep(30 * SECOND).await;
    }

    assert!(ages[0] >= 9 * SECOND, "{ages:?}");
    assert!(ages[1] < MINUTE, "{ages:?}");
    assert!(ages[2] >= MINUTE, "{ages:?}");
}

#[tokio::test(start_paused = true)]
async fn a_crashed_run_without_a_timeout_ends_when_an_operator_first_locks_it() {
    let servers = Servers::new(Safety::Guarded);
    let provider = Provider::default();
    let invoices = servers.invoices().timeout(Duration::MAX);
    servers.crash(1000 * SECOND, invoices.run(1, 500, |_| provider.charge_slowly())).await;

    let at_first = servers.age_for_operator().await;
    sleep(MINUTE).await;
    let later = servers.age_for_operator().await;

    assert!(at_first < 31 * SECOND, "{at_first:?}");
    assert!(later >= MINUTE, "{later:?}");
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_with_a_short_timeout_uses_the_timeout_of_the_crashed_run() {
    let servers = Servers::new(Safety::Guarded);
    let provider = Provider::default();
    let slow = servers.invoices().timeout(900 * SECOND);
    let hasty = servers.invoices().timeout(20 * SECOND).rerun_after(5 * MINUTE);
    servers.crash(800 * SECOND, slow.run(1, 500, |_| provider.charge_slowly())).await;

    let early = hasty.run(1, 500, |_| provider.charge()).await.unwrap_err();

    assert!(early.retry_after().unwrap() > 4 * MINUTE, "{early}");
    assert_eq!(provider.charges(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_operator_who_pauses_before_the_read_gives_a_live_run_no_end() {
    for safety in BOTH_MODES {
        let servers = Servers::new(safety);
        let connection = Arc::new(servers.connection());
        let operator = servers.redlock();
        let id = id_of_call("invoices", "1");
        let mut settling = Box::pin(LockedRecord::lock(&operator, Arc::clone(&connection), id));
        connection.suspend_at(Step::BeforeRead, &mut settling).await;
        servers.silence(400 * SECOND).await;

        let invoices = servers.invoices();
        let live = invoices.run(1, 500, async |_| {
            let before = facts(&attempt(&servers.store).await.1);
            assert!(settling.await.unwrap().is_none(), "{safety:?}");
            assert_eq!(facts(&attempt(&servers.store).await.1), before);
            Ok(())
        });

        live.await.unwrap();
    }
}
