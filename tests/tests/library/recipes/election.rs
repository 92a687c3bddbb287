//! The first recipe of `docs/once/leader-election.md`.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use redlock_core::election::Term;
use redlock_core::testing::Cluster;
use redlock_core::{FencingToken, Redlock};
use redlock_tests::assert_printed;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{BoxError, FINISHED, LOG, SECOND, WORK, Work, work};

#[rustfmt::skip]
// The recipe begins.
async fn lead(term: &Term) -> Result<(), BoxError> {
    loop {
        term.ensure(Duration::from_secs(2))?; // before work that can't be undone
        // Work that hangs would keep the lock. Allow more time than your slowest batch needs.
        timeout(Duration::from_secs(60), send_mails(term.fencing_token())).await??;
    }
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
async fn run_mailer(redlock: Redlock) {
    // `.ttl(…)` sets how soon a dead leader is replaced.
    let election = redlock.election("mailer");
    let candidate = election.run(|term| async move {
        match AssertUnwindSafe(lead(&term)).catch_unwind().await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => eprintln!("the mailer has failed: {error}"),
            Err(_panic) => eprintln!("the mailer has panicked"),
        }
        term.resign(); // `run` then pauses and competes again, instead of returning
    });
    match candidate.await {
        Err(error) if !error.is_closed() => eprintln!("the mailer can't start: {error}"),
        _ => {} // the process shuts down
    }
}
// The recipe ends.

async fn send_mails(_token: Option<FencingToken>) -> Result<(), BoxError> {
    work().await
}

fn start(instances: usize) -> Vec<JoinHandle<()>> {
    let cluster = Cluster::new(1);
    (0..instances).map(|_| tokio::spawn(run_mailer(cluster.redlock()))).collect()
}

/// The fault lasts for three seconds.
async fn goes_on_after(fault: Work, logged: &str) {
    for instances in [3, 1] {
        WORK.set(fault);
        let mailers = start(instances);
        sleep(3 * SECOND).await;
        WORK.set(Work::Takes(SECOND));
        sleep(SECOND * if matches!(fault, Work::Hangs) { 65 } else { 5 }).await;
        FINISHED.set(0);
        sleep(20 * SECOND).await;
        assert!((19..=21).contains(&FINISHED.get()), "one leader sends: {}", FINISHED.get());
        assert!(!mailers.iter().any(JoinHandle::is_finished));
        let log = LOG.take();
        assert!((1..=instances).contains(&log.len()), "each instance pauses: {log:?}");
        assert!(log.iter().all(|line| line.contains(logged)), "{log:?}");
        mailers.iter().for_each(JoinHandle::abort);
    }
}

#[tokio::test(start_paused = true)]
async fn the_mailer_goes_on_after_three_seconds_of_database_errors() {
    goes_on_after(Work::Fails, "the database is down").await;
}

#[tokio::test(start_paused = true)]
async fn the_mailer_goes_on_after_panics() {
    goes_on_after(Work::Panics, "panicked").await;
}

#[tokio::test(start_paused = true)]
async fn the_mailer_goes_on_after_a_batch_that_hangs() {
    goes_on_after(Work::Hangs, "deadline has elapsed").await;
}

#[tokio::test(start_paused = true)]
async fn the_mailer_finishes_slow_batches_and_logs_nothing() {
    WORK.set(Work::Takes(59 * SECOND));
    start(1);
    sleep(180 * SECOND).await;
    assert_eq!(FINISHED.get(), 3);
    assert_eq!(LOG.take().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_silently_ends_a_mailer_that_leads_waits_or_pauses() {
    for work in [Work::Takes(SECOND), Work::Fails] {
        for call in ["shutdown", "finish_jobs"] {
            WORK.set(work);
            let redlock = Redlock::in_memory();

            let mailers = [(); 2].map(|()| tokio::spawn(run_mailer(redlock.clone())));
            sleep(SECOND).await;
            LOG.take();
            if call == "shutdown" {
                redlock.shutdown(SECOND).await;
            } else {
                redlock.finish_jobs().await;
            }
            for mailer in mailers {
                timeout(SECOND / 10, mailer).await.expect(call).unwrap();
            }

            assert_eq!(LOG.take(), [""; 0], "{call}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_aborted_mailer_frees_its_key_at_once() {
    let redlock = Redlock::in_memory();
    let mailer = tokio::spawn(run_mailer(redlock.clone()));
    sleep(SECOND).await;
    assert!(redlock.try_lock("mailer").await.is_err());
    mailer.abort();
    assert!(redlock.lock("mailer").wait(SECOND).await.is_ok());
}

#[test]
fn the_guide_prints_the_tested_recipe() {
    let guide = include_str!("../../../../docs/once/leader-election.md");
    assert_printed(guide, include_str!("election.rs"));
}
