//! The recipe of "Blocking work" in the API docs of `Election::run`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use redlock_core::{Guard, Redlock};
use redlock_tests::assert_printed;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::{BoxError, pass_seconds};

#[rustfmt::skip]
// The recipe begins.
async fn lead_blocking(redlock: &Redlock) -> Result<(), BoxError> {
    let limit = Duration::from_secs(600); // more than your slowest batch needs
    loop {
        let lock = redlock.lock("mailer:batch").wait(Duration::MAX);
        let guard = lock.max_hold(limit).await?;
        guard.keep_on_close(); // the work may outlive the guard
        let batch = tokio::task::spawn_blocking(move || send_batch(&guard));
        timeout(limit, batch).await???; // fails if the batch hangs, panics or returns an error
    }
}
// The recipe ends.

static BATCHES: AtomicU32 = AtomicU32::new(0);

/// A batch hangs while the test holds this lock.
static GATE: Mutex<()> = Mutex::const_new(());

fn send_batch(guard: &Guard) -> Result<(), BoxError> {
    match BATCHES.fetch_add(1, Ordering::SeqCst) {
        0 => Ok(()),
        1 => Err("the database is down".into()),
        2 => panic!("this panic is part of the test"),
        _ => {
            drop(GATE.blocking_lock());
            Ok(guard.ensure(Duration::ZERO)?)
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocking_batch_that_fails_panics_or_hangs_gives_an_error_and_frees_its_key() {
    let redlock = Redlock::in_memory();

    let _closed = GATE.lock().await;
    for cause in ["the database is down", "panicked"] {
        let error = lead_blocking(&redlock).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
    let leader = redlock.clone();
    let leader = tokio::spawn(async move { lead_blocking(&leader).await });
    let is_held = async || redlock.inspect("mailer:batch").await.unwrap().held;
    pass_seconds(590).await;

    assert!(is_held().await, "a slow batch keeps its lock");
    assert!(!leader.is_finished(), "a slow batch keeps its lock");

    pass_seconds(25).await;
    assert!(!is_held().await);
    assert!(leader.is_finished());
    assert!(leader.await.unwrap().is_err());
}

#[test]
fn the_api_docs_print_the_tested_recipe() {
    let docs = include_str!("../../../../crates/redlock-core/src/election/mod.rs");
    assert_printed(docs, include_str!("blocking_leader.rs"));
}
