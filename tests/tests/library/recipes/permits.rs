//! The recipe of `docs/locks/sharing.md#semaphores-at-most-n-at-a-time`.

use std::time::Duration;

use redlock_core::{LockError, Redlock};
use redlock_tests::assert_printed;
use tokio::time::sleep;

use super::{SECOND, WORK, Work, work};

#[rustfmt::skip]
// The recipe begins.
async fn charge(redlock: &Redlock) -> Result<&'static str, LockError> {
    let permit = redlock.lock("provider:acme").permits(5).wait(Duration::from_secs(2));
    // `run` renews the permit, and releases it at the end.
    permit.max_hold(Duration::from_secs(60)).run(|_lease| call_provider()).await
}
// The recipe ends.

async fn call_provider() -> &'static str {
    work().await.map_or("failed", |()| "charged")
}

#[tokio::test(start_paused = true)]
async fn five_calls_that_fail_panic_or_hang_leave_a_permit_for_a_slow_call() {
    for (fault, seconds) in [(Work::Fails, 1), (Work::Panics, 1), (Work::Hangs, 61)] {
        let redlock = Redlock::in_memory();
        WORK.set(fault);
        for redlock in vec![redlock.clone(); 5] {
            tokio::spawn(async move { charge(&redlock).await });
        }
        sleep(seconds * SECOND).await;
        WORK.set(Work::Takes(55 * SECOND));
        assert_eq!(charge(&redlock).await.ok(), Some("charged"), "{fault:?}");
    }
}

#[test]
fn the_guide_prints_the_tested_recipe() {
    let guide = include_str!("../../../../docs/locks/sharing.md");
    assert_printed(guide, include_str!("permits.rs"));
}
