//! Runs that end by a drop, a timeout, a panic or a lost lock.

use std::error::Error as _;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use redlock_core::Redlock;
use redlock_core::config::Safety;
use redlock_core::testing::Cluster;
use tokio::time::{Instant, sleep, timeout};
use tower_redlock::once::{ErrorKind, Failure, not_done};
use tower_redlock::records::{RecordId, RecordStore};

use super::{DAY, LOCK_TTL, Provider, SECOND, in_memory, invoices, kind};
use crate::Store;
use crate::test_store::{Call, Observed, Observer};

const STEP: Duration = Duration::from_millis(10);

/// Makes each call of the store take one `STEP`.
struct Distant;

impl Observer for Distant {
    async fn before(&self, _: Call, _: &RecordId) {
        sleep(STEP).await;
    }
}

/// Where a call is when it is dropped.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Stage {
    Starting,
    Working,
    Saving,
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_dropped_at_any_moment_leaves_a_record_that_matches_its_work() {
    for (safety, reruns) in
        [(Safety::Guarded, false), (Safety::Plain, false), (Safety::Plain, true)]
    {
        let mut seen = Vec::new();
        for millis in 0..100 {
            let cluster = Cluster::new(1);
            cluster.server(0).delay(STEP / 2);
            let redlock = cluster.redlock_with(|config| config.safety(safety)).unwrap();
            let store = Arc::new(Observed { store: Store::default(), observer: Distant });
            let invoices = invoices(&redlock, &store);
            let invoices = if reruns { invoices.rerun_after(DAY) } else { invoices };
            let mut stage = Stage::Starting;
            let call = invoices.run(1, (), async |_| {
                stage = Stage::Working;
                sleep(STEP).await;
                stage = Stage::Saving;
                Ok("first".to_owned())
            });

            let Err(_dropped) = timeout(Duration::from_millis(millis), call).await else { break };
            if stage == Stage::Working {
                // A sleep needs much less CPU time than a call that waits for the kept key.
                sleep(LOCK_TTL).await;
            }
            let next = invoices.run(1, (), async |_| Ok("second".to_owned())).await;

            let expected = match stage {
                Stage::Starting => Ok("second"),
                Stage::Working => Err(ErrorKind::OutcomeUnknown),
                Stage::Saving => Ok("first"),
            };
            let next = next.as_deref().map_err(|error| error.kind());
            assert_eq!(next, expected, "{safety:?}, dropped after {millis} ms");
            seen.push(stage);
        }
        seen.dedup();
        assert_eq!(seen, [Stage::Starting, Stage::Working, Stage::Saving], "{safety:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_hangs_is_cancelled_after_five_minutes() {
    let (invoices, _) = in_memory();
    let provider = Provider::default();
    let began = Instant::now();

    let error = invoices.run(1, (), |_| provider.charge_slowly()).await.unwrap_err();
    let next = invoices.run(1, (), |_| provider.charge()).await;

    provider.gate.dropped().await;
    assert_eq!(
        began.elapsed().as_secs(),
        300 + 10,
        "the timeout, and one `ttl` for the work to end"
    );
    assert_eq!([error.kind(), kind(next)], [ErrorKind::OutcomeUnknown; 2]);
    assert_eq!(error.source().unwrap().to_string(), "the run has reached its `timeout` of 300s");
}

#[tokio::test(start_paused = true)]
async fn the_timeout_does_not_include_the_wait_for_another_call() {
    let (invoices, _) = in_memory();
    let invoices = invoices.timeout(10 * SECOND);
    let after = async |seconds, result: Result<(), Failure>| {
        sleep(SECOND * seconds).await;
        result
    };

    let first = invoices.run(1, (), |_| after(9, Err(not_done("down"))));
    let second = invoices.run(1, (), |_| after(9, Ok(())));
    let (first, second) = tokio::join!(biased; first, second);

    assert_eq!(kind(first), ErrorKind::NotDone);
    second.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_immediate_rerun_waits_until_the_lock_of_the_interrupted_run_has_expired() {
    let (job, _) = in_memory();
    let job = job.rerun_after(Duration::ZERO).timeout(5 * SECOND).wait(2 * LOCK_TTL);
    let hang = async |_| pending::<Result<bool, Failure>>().await;
    let wait_of_rerun = async |key| {
        let began = Instant::now();
        assert!(job.run(key, (), async |cx| Ok(cx.is_rerun())).await.unwrap());
        began.elapsed()
    };

    job.run("timed out", (), hang).await.unwrap_err();
    assert!(
        wait_of_rerun("timed out").await >= LOCK_TTL - 11 * SECOND,
        "the call has waited for 10"
    );

    timeout(SECOND, job.run("dropped", (), hang)).await.unwrap_err();
    assert!(wait_of_rerun("dropped").await >= LOCK_TTL - SECOND);

    job.run::<bool, _>("failed", (), async |_| Err("no answer".into())).await.unwrap_err();
    assert!(wait_of_rerun("failed").await >= LOCK_TTL - SECOND);

    let in_task = job.clone();
    let beside_a_panic = async move {
        let panics = async {
            sleep(SECOND).await;
            panic!("a test")
        };
        tokio::select! {
            _ = in_task.run("beside a panic", (), hang) => {}
            () = panics => {}
        }
    };
    assert!(tokio::spawn(beside_a_panic).await.unwrap_err().is_panic());
    assert!(wait_of_rerun("beside a panic").await >= LOCK_TTL - SECOND);
}

#[tokio::test(start_paused = true)]
async fn after_an_error_the_key_is_free_at_once_unless_a_rerun_is_due_within_the_ttl() {
    for delay in [LOCK_TTL, Duration::MAX] {
        let (invoices, _) = in_memory();
        let invoices = invoices.rerun_after(delay);
        let provider = Provider::default();
        let began = Instant::now();

        invoices.run(1, (), |_| provider.charge_and_fail()).await.unwrap_err();
        invoices.settle(1, &1).await.unwrap();

        assert!(began.elapsed() < SECOND, "{delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_before_the_first_await_interrupts_the_run_too() {
    let (invoices, _) = in_memory();
    let in_task = invoices.clone();
    let work = |_| -> std::future::Ready<Result<(), Failure>> { panic!("a test") };

    let panicked = tokio::spawn(async move { in_task.run(1, (), work).await }).await;

    assert!(panicked.unwrap_err().is_panic());
    assert_eq!(kind(invoices.run(1, (), async |_| Ok(())).await), ErrorKind::OutcomeUnknown);
}

#[tokio::test(start_paused = true)]
async fn a_process_that_resumes_after_its_lock_was_taken_does_not_go_on_to_charge() {
    for safety in [Safety::Guarded, Safety::Plain] {
        let cluster = Cluster::new(1);
        let store = Store::default();
        let process = || cluster.redlock_with(|config| config.safety(safety)).unwrap();
        let [paused, other] = [process(), process()].map(|it| invoices(&it, &store));
        let other = other.rerun_after(Duration::ZERO);
        let provider = Provider::default();
        let mut call = Box::pin(paused.run(1, (), async |_| {
            provider.gate.pass().await;
            provider.charge().await
        }));
        tokio::select! {
            _ = &mut call => panic!("the work waits at the gate"),
            () = provider.gate.entered() => {}
        }

        cluster.server(0).pause();
        sleep(2 * LOCK_TTL).await;
        cluster.server(0).resume();
        let taken_over = other.run(1, (), |_| provider.charge()).await;
        provider.gate.open();
        let resumed = call.await.unwrap_err();

        assert_eq!(taken_over.unwrap(), 1);
        assert_eq!(provider.charges(), 1);
        assert_eq!(resumed.kind(), ErrorKind::OutcomeUnknown);
        assert!(resumed.source().unwrap().to_string().contains("the lock was lost"));
        assert_eq!(paused.run(1, (), |_| provider.charge()).await.unwrap(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_timeout_ends_before_its_work_begins_leaves_no_record() {
    let cluster = Cluster::new(1);
    let store = Arc::new(Observed { store: Store::default(), observer: Distant });
    let invoices = invoices(&cluster.redlock(), &store).timeout(STEP / 2);
    let provider = Provider::default();

    let error = invoices.run(1, (), |_| provider.charge()).await.unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert_eq!(provider.charges(), 0);
    assert_eq!(store.unfinished(9).await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn work_that_returns_after_its_lock_was_lost_still_stores_its_value() {
    let redlock = Redlock::in_memory();
    let store = Store::default();
    let invoices = invoices(&redlock, &store);

    let first = invoices.run(1, (), async |cx| {
        // The first poll of `shutdown` ends all leases, as a long block of this thread would.
        assert!(Box::pin(redlock.shutdown(SECOND)).now_or_never().is_none());
        Ok(cx.lease().is_lost())
    });
    let first = first.await;
    let next = super::invoices(&Redlock::in_memory(), &store).run(1, (), async |_| Ok(false)).await;

    assert!(first.unwrap());
    assert!(next.unwrap());
}
