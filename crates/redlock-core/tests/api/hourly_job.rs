//! The recipe "About once an hour" of the guide to scheduled jobs.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use redlock_core::Redlock;
use tokio::time::{MissedTickBehavior, interval, sleep};

const PERIOD: Duration = Duration::from_secs(60 * 60);
const HOLD: Duration = Duration::from_secs(55 * 60);

#[rustfmt::skip]
async fn clean_up_hourly(redlock: Redlock) {
    let mut timer = interval(PERIOD); // the first tick is at once
    timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        timer.tick().await;
        let job = redlock
            .lock("cleanup")
            .name("cleanup")
            .min_hold(HOLD)
            .max_hold(PERIOD) // frees the key if the job hangs
            .server_wait(Duration::from_secs(60));
        // In its own task, so that a panic does not end this loop.
        match tokio::spawn(job.run(|_lease| clean_up())).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) if error.is_contended() || error.is_closed() => {}
            Ok(Err(error)) => eprintln!("the cleanup has failed: {error}"),
            Err(panic) => eprintln!("the cleanup has failed: {panic}"),
        }
    }
}

static BEGUN: AtomicU32 = AtomicU32::new(0);
static FINISHED: AtomicU32 = AtomicU32::new(0);

/// Takes a minute, and panics in its first three runs.
async fn clean_up() {
    assert!(BEGUN.fetch_add(1, Ordering::SeqCst) >= 3, "this panic is part of the test");
    sleep(PERIOD / 60).await;
    FINISHED.fetch_add(1, Ordering::SeqCst);
}

#[tokio::test(start_paused = true)]
async fn the_hourly_job_runs_once_an_hour_after_panics_and_finishes_when_its_process_stops() {
    let redlock = Redlock::in_memory();
    for _instance in 0..2 {
        tokio::spawn(clean_up_hourly(redlock.clone()));
    }
    sleep(4 * PERIOD + PERIOD / 120).await;
    assert_eq!([&BEGUN, &FINISHED].map(|runs| runs.load(Ordering::SeqCst)), [5, 1]);
    redlock.finish_jobs().await;
    assert_eq!(FINISHED.load(Ordering::SeqCst), 2);
}

#[test]
fn the_guide_has_the_hourly_job_that_is_tested() {
    let [guide, tested] =
        [include_str!("../../src/guide/scheduled_jobs.md"), include_str!("hourly_job.rs")].map(
            |text| {
                let lines =
                    text.lines().skip_while(|line| !line.starts_with("async fn clean_up_hourly"));
                lines.take_while(|line| *line != "}").collect::<Vec<_>>()
            },
        );
    assert_eq!(guide, tested);
}
