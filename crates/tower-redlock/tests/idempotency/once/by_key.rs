//! What a service can see and settle by the key of a call, and what the record says about its runs.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redlock_core::Redlock;
use redlock_core::config::Safety;
use tokio::time::{Instant, sleep, timeout};
use tower_redlock::__private::LockedRecord;
use tower_redlock::once::{Context, ErrorKind, Failure, Settled, Status, not_done};

use super::processes::{BOTH_MODES, Servers};
use super::{MINUTE, Provider, SECOND, attempt, facts, in_memory, invoices, kind};
use crate::test_store::TestStore;

async fn hang(_: Context) -> Result<usize, Failure> {
    pending().await
}

#[tokio::test(start_paused = true)]
async fn the_reference_of_a_key_is_the_one_that_its_work_gets() {
    let (invoices, _) = in_memory();
    let before = invoices.reference("paid");

    let of_work = invoices.run("paid", 500, async |cx| Ok(cx.reference().to_owned())).await;

    assert_eq!(of_work.unwrap(), before);
    assert_eq!(before, "a375cbe2cddd5bfe6c8024722e32a7cc");
}

#[tokio::test(start_paused = true)]
async fn the_status_follows_a_call_through_each_state() {
    let (invoices, _) = in_memory();
    let invoices = invoices.rerun_after(Duration::ZERO);
    let status = async || invoices.status(1).await.unwrap();
    let run = async |result: Result<(), Failure>| {
        assert_eq!(status().await, Status::MayBeRunning);
        result
    };
    assert_eq!(status().await, Status::Missing);

    invoices.run(1, 500, |_| run(Err(not_done("down")))).await.unwrap_err();
    assert_eq!(status().await, Status::Missing);

    invoices.run(1, 500, |_| run(Err("no answer".into()))).await.unwrap_err();
    assert_eq!(status().await, Status::Interrupted);
    sleep(MINUTE).await;

    invoices.run(1, 500, |_| run(Ok(()))).await.unwrap();
    assert_eq!(status().await, Status::Done);
}

#[tokio::test(start_paused = true)]
async fn the_status_of_a_crashed_run_follows_its_stored_timeout_and_needs_no_lock_server() {
    let servers = Servers::new(Safety::Guarded);
    let reader = servers.invoices().timeout(SECOND);
    servers.crash(SECOND, servers.invoices().run(1, (), hang)).await;
    servers.cluster.server(0).pause();

    let within_timeout = reader.status(1).await.unwrap();
    sleep(5 * MINUTE).await;
    let after_timeout = reader.status(1).await.unwrap();

    assert_eq!(within_timeout, Status::MayBeRunning);
    assert_eq!(after_timeout, Status::Interrupted);
    assert_eq!(facts(&attempt(&servers.store).await.1), "run: 1, timeout: 300");
}

#[tokio::test(start_paused = true)]
async fn settling_completes_a_failed_or_crashed_call_and_keeps_its_input() {
    for safety in BOTH_MODES {
        let servers = Servers::new(safety);
        let provider = Provider::default();
        servers.crash(SECOND, servers.invoices().run("crashed", 500, hang)).await;
        let invoices = servers.invoices();
        invoices.run("failed", 500, |_| provider.charge_and_fail()).await.unwrap_err();

        for key in ["crashed", "failed"] {
            assert_eq!(invoices.settle(key, &77_usize).await.unwrap(), Settled::Stored);

            assert_eq!(invoices.run(key, 500, |_| provider.charge()).await.unwrap(), 77);
            let other_amount = invoices.run(key, 90_000, |_| provider.charge()).await;
            assert_eq!(kind(other_amount), ErrorKind::KeyReused);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn settling_changes_no_missing_or_completed_record() {
    let (invoices, _) = in_memory();
    let provider = Provider::default();

    assert_eq!(invoices.settle(1, &77_usize).await.unwrap(), Settled::Missing);
    assert_eq!(invoices.run(1, 500, |_| provider.charge()).await.unwrap(), 1);

    assert_eq!(invoices.settle(1, &77_usize).await.unwrap(), Settled::AlreadyDone);
    assert_eq!(invoices.run(1, 500, |_| provider.charge()).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn settling_waits_two_seconds_for_a_running_call_and_never_replaces_its_value() {
    let (invoices, _) = in_memory();
    let provider = Provider::default();
    let webhooks = async {
        provider.gate.entered().await;
        let began = Instant::now();
        let early = invoices.settle(1, &77_usize).await.unwrap_err();
        assert_eq!(began.elapsed().as_secs(), 2);
        assert_eq!(early.kind(), ErrorKind::InProgress);
        assert!(early.retry_after().is_some());

        let answer = async {
            sleep(SECOND).await;
            provider.gate.open();
        };
        tokio::join!(invoices.settle(1, &77_usize), answer).0
    };

    let running = invoices.run(1, 500, |_| provider.charge_slowly());
    let (running, settled) = tokio::join!(running, Box::pin(webhooks));

    assert_eq!(running.unwrap(), 1);
    assert_eq!(settled.unwrap(), Settled::AlreadyDone);
    assert_eq!(invoices.run(1, 500, |_| provider.charge()).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn settling_fails_with_the_kind_that_says_whether_to_retry() {
    let servers = Servers::new(Safety::Guarded);
    let redlock = servers.redlock();
    let store = Arc::new(TestStore::default());
    let invoices = invoices(&redlock, &store);
    let provider = Provider::default();
    invoices.run(1, 500, |_| provider.charge_and_fail()).await.unwrap_err();

    assert_eq!(kind(invoices.settle("", &77).await), ErrorKind::Invalid);
    assert_eq!(kind(invoices.settle(1, &Some(())).await), ErrorKind::Invalid);

    for failure in [&store.find_fails, &store.save_fails] {
        failure.store(true, Ordering::SeqCst);
        let error = invoices.settle(1, &77).await.unwrap_err();
        failure.store(false, Ordering::SeqCst);
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.retry_after().is_some());
    }

    sleep(SECOND).await;
    let (in_outage, ()) = tokio::join!(biased; invoices.settle(1, &77), servers.silence(MINUTE));
    assert_eq!(kind(in_outage), ErrorKind::Unavailable);

    Box::pin(redlock.shutdown(SECOND)).await;
    assert_eq!(kind(invoices.settle(1, &77).await), ErrorKind::Stopping);
    assert_eq!(invoices.status(1).await.unwrap(), Status::Interrupted);
}

#[tokio::test(start_paused = true)]
async fn the_value_of_an_operator_reaches_only_calls_with_the_stored_input() {
    let redlock = Redlock::in_memory();
    let store = crate::Store::default();
    let invoices = invoices(&redlock, &store);
    let provider = Provider::default();
    let id = invoices.run(1, 500, |_| provider.charge_and_fail()).await.unwrap_err().record_id();

    let locked = LockedRecord::lock(&redlock, store, id).await.unwrap().unwrap();
    locked.complete_with_value("77".into()).await.unwrap();

    assert_eq!(invoices.run(1, 500, |_| provider.charge()).await.unwrap(), 77);
    assert_eq!(kind(invoices.run(1, 90_000, |_| provider.charge()).await), ErrorKind::KeyReused);
}

#[tokio::test(start_paused = true)]
async fn the_number_of_a_run_counts_interrupted_runs_and_not_those_that_did_nothing() {
    let (invoices, _) = in_memory();
    let invoices = invoices.rerun_after(Duration::ZERO);
    let unknown = || Failure::from("no answer");
    let mut numbers = Vec::new();

    for failure in [not_done("down"), unknown(), not_done("pending"), unknown(), unknown()] {
        let failed = invoices.run::<(), _>(1, 500, async |cx| {
            numbers.push(cx.run_number());
            Err(failure)
        });
        failed.await.unwrap_err();
        sleep(MINUTE).await;
    }

    assert_eq!(numbers, [1, 1, 2, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn the_record_says_why_its_run_has_ended_in_one_word() {
    for reason in ["error", "timeout", "lost", "panic", "dropped", "crash"] {
        let servers = Servers::new(Safety::Guarded);
        let invoices = servers.invoices();

        match reason {
            "error" => {
                let failed = invoices.run::<(), _>(1, (), async |_| Err("card 4111".into()));
                failed.await.unwrap_err();
            }
            "timeout" => drop(invoices.run(1, (), hang).await),
            "lost" => {
                let outage = async {
                    sleep(SECOND).await;
                    servers.expire_locks().await;
                };
                drop(tokio::join!(invoices.run(1, (), hang), outage));
            }
            "panic" => {
                let work = |_| -> std::future::Ready<Result<(), Failure>> { panic!("card 4111") };
                tokio::spawn(async move { invoices.run(1, (), work).await }).await.unwrap_err();
            }
            "dropped" => drop(timeout(SECOND, invoices.run(1, (), hang)).await),
            _ => {
                servers.crash(SECOND, invoices.run(1, (), hang)).await;
                servers.invoices().run(1, (), hang).await.unwrap_err();
            }
        }
        sleep(SECOND).await;

        let (_, ended) = attempt(&servers.store).await;
        assert_eq!(facts(&ended), format!("run: 1, timeout: 300, end: {reason}"));
        assert_eq!(ended.label.as_str(), "invoices 1");
    }
}
