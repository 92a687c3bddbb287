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
    let cancelled = timeout(SECOND, redlock.with_lock("cancelled", |_| pending::<()>())).await;
    assert!(cancelled.is_err() && !is_held("cancelled").await);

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
