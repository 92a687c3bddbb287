//! Leaders in a process that stops.

use std::future::pending;
use std::time::Duration;

use redlock_core::Redlock;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn finish_jobs_keeps_the_keys_of_unfinished_work_within_a_leader() {
    let redlock = Redlock::in_memory();
    let is_held = async |key| redlock.inspect(key).await.unwrap().held;

    let leader = redlock.election("leader").run(|_| redlock.with_lock("step", |_| pending::<()>()));
    let (led, ()) = tokio::join!(leader, async {
        sleep(SECOND).await;
        redlock.finish_jobs().await;
    });
    assert!(led.unwrap_err().is_closed());
    assert!(is_held("step").await, "a thread that the work has started may still run");

    redlock.with_lock("finished", async |_| ()).await.unwrap();
    assert!(!is_held("finished").await);
    assert_eq!(redlock.shutdown(SECOND).await.left_to_expire, 2);
}

/// The leader of the guide hands its blocking work a guard, and leaves a clone of its term behind.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn blocking_work_with_a_guard_of_its_own_outlasts_a_deployment_without_delaying_the_term() {
    let (_cluster, [stops, next]) = crate::jobs::service(3).await;
    let (to_thread, mut thread) = tokio::sync::mpsc::channel(1);
    let batch =
        async |redlock: &Redlock| redlock.lock("mailer:batch").wait(Duration::MAX).await.unwrap();

    let leader = stops.election("mailer").run(|term| async {
        let guard = batch(&stops).await;
        guard.keep_on_close();
        to_thread.send((guard, term)).await.unwrap();
        pending::<()>().await;
    });
    let (_closed, ()) = tokio::join!(leader, async {
        sleep(SECOND).await;
        stops.finish_jobs().await;
        stops.shutdown(SECOND).await;
    });
    let (guard, _stray_term) = thread.recv().await.unwrap();
    timeout(14 * SECOND, next.election("mailer").run(async |_| ())).await.unwrap().unwrap();

    assert!(timeout(120 * SECOND, batch(&next)).await.is_err(), "the thread still works");
    drop(guard);
    drop(timeout(14 * SECOND, batch(&next)).await.unwrap());
}
