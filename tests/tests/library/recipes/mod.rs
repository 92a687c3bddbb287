//! The recipes of the manual for locks and jobs, as they are printed, with work that fails, panics
//! or hangs.
//!
//! Each test runs all its tasks on one thread, so the work and the log are thread-local.

/// Sends the log lines of the recipes to [`LOG`].
macro_rules! eprintln {
    ($($line:tt)*) => { super::LOG.with_borrow_mut(|log| log.push(format!($($line)*))) };
}

mod blocking_leader;
mod blocking_report;
mod election;
mod jobs;
mod jobs_with_once;
mod permits;
mod workers;

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::Duration;

use tokio::time::{advance, sleep};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Work {
    Takes(Duration),
    Fails,
    Panics,
    Hangs,
}

thread_local! {
    static WORK: Cell<Work> = const { Cell::new(Work::Takes(SECOND)) };
    static FINISHED: Cell<u32> = const { Cell::new(0) };
    static LOG: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Does what [`WORK`] says, and counts each success in [`FINISHED`].
async fn work() -> Result<(), BoxError> {
    match WORK.get() {
        Work::Takes(time) => sleep(time).await,
        Work::Fails => return Err("the database is down".into()),
        Work::Panics => panic!("this panic is part of the test"),
        Work::Hangs => pending().await,
    }
    FINISHED.set(FINISHED.get() + 1);
    Ok(())
}

/// Lets virtual time pass while a blocking task runs, when tokio does not skip to the next timer by
/// itself.
async fn pass_seconds(seconds: u32) {
    for _ in 0..4 * seconds {
        advance(SECOND / 4).await;
    }
}
