//! The recipe of `docs/operate/shutdown.md#blocking-work`.

use std::time::Duration;

use redlock_core::{Guard, LockError, Redlock};
use redlock_tests::assert_printed;
use tokio::sync::Mutex;

use super::pass_seconds;

#[rustfmt::skip]
// The recipe begins.
async fn start_report(redlock: &Redlock) -> Result<(), LockError> {
    let guard = redlock.lock("report").max_hold(Duration::from_hours(1)).await?;
    tokio::task::spawn_blocking(move || print_report(&guard));
    Ok(())
}
// The recipe ends.

/// The report hangs while the test holds this lock.
static GATE: Mutex<()> = Mutex::const_new(());

fn print_report(_guard: &Guard) {
    drop(GATE.blocking_lock());
}

#[tokio::test(start_paused = true)]
async fn a_blocking_report_that_hangs_keeps_its_key_for_an_hour_and_no_longer() {
    let redlock = Redlock::in_memory();

    let _closed = GATE.lock().await;
    start_report(&redlock).await.unwrap();
    pass_seconds(3590).await;
    assert!(redlock.inspect("report").await.unwrap().held);

    pass_seconds(25).await;
    assert!(!redlock.inspect("report").await.unwrap().held);
}

#[test]
fn the_guide_prints_the_tested_recipe() {
    let guide = include_str!("../../../../docs/operate/shutdown.md");
    assert_printed(guide, include_str!("blocking_report.rs"));
}
