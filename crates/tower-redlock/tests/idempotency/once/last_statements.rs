//! Work that is cancelled while its last statement is still running in a database.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use redlock_core::config::Safety;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tower_redlock::once::{ErrorKind, Failure};

use super::processes::Servers;
use super::{MINUTE, SECOND, kind};

/// Starts a statement that takes 3 seconds, and goes on if its client stops waiting.
fn statement(effect: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(async move {
        sleep(3 * SECOND).await;
        effect();
    })
}

#[tokio::test(start_paused = true)]
async fn an_account_stays_locked_while_the_update_of_timed_out_work_is_running() {
    let servers = Servers::new(Safety::Guarded);
    let invoices = servers.invoices().timeout(SECOND);
    let balance = Arc::new(AtomicU64::new(0));
    let redlock = servers.redlock();
    let account = || redlock.lock("account").wait(MINUTE);
    let credit = async || -> Result<(), Failure> {
        let balance = Arc::clone(&balance);
        let read = balance.load(Ordering::SeqCst);
        Ok(statement(move || balance.store(read + 500, Ordering::SeqCst)).await?)
    };

    let timed_out = Box::pin(account().run(|_| invoices.run(1, 500, |_| credit()))).await.unwrap();
    Box::pin(account().run(async |_| balance.fetch_add(7, Ordering::SeqCst))).await.unwrap();
    sleep(MINUTE).await;

    assert_eq!(kind(timed_out), ErrorKind::OutcomeUnknown);
    assert_eq!(balance.load(Ordering::SeqCst), 507);
}

#[tokio::test(start_paused = true)]
async fn an_immediate_rerun_does_not_overlap_with_an_insert_that_the_work_has_given_up() {
    let servers = Servers::new(Safety::Guarded);
    let bills = Arc::new(AtomicU64::new(0));
    let insert_if_missing = async |limit: Duration| -> Result<(), Failure> {
        let bills = Arc::clone(&bills);
        let is_missing = bills.load(Ordering::SeqCst) == 0;
        let insert = statement(move || _ = bills.fetch_add(is_missing.into(), Ordering::SeqCst));
        Ok(timeout(limit, insert).await??)
    };
    let job = servers.invoices().rerun_after(Duration::ZERO);

    job.run("monday", (), |_| insert_if_missing(SECOND)).await.unwrap_err();
    job.run("monday", (), |_| insert_if_missing(MINUTE)).await.unwrap();

    assert_eq!(bills.load(Ordering::SeqCst), 1);
}
