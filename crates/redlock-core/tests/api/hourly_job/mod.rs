//! The hourly job in the API docs of `LockRequest::min_hold`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use redlock_core::Redlock;
use tokio::time::{MissedTickBehavior, interval, sleep};

const PERIOD: Duration = Duration::from_hours(1);
const HOLD: Duration = Duration::from_mins(55);

// A test of `redlock-tests` keeps this file equal to the API docs.
include!("printed.rs");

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
