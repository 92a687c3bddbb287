//! A request that waits for a lock in a stream which nobody polls.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use redlock_core::testing::Cluster;
use tokio::time::sleep;

const WAIT: Duration = Duration::from_secs(5);

#[tokio::test(start_paused = true)]
async fn a_waiter_that_is_not_polled_blocks_its_key_unless_it_is_spawned() {
    for is_spawned in [false, true] {
        let redlock = Cluster::new(3).redlock();
        let work = || redlock.lock("k").wait(WAIT).run(|_lease| sleep(WAIT / 100));

        let jobs = stream::iter(0..3).map(|_| {
            if is_spawned {
                tokio::spawn(work()).map(Result::unwrap).left_future()
            } else {
                work().right_future()
            }
        });
        let mut jobs = jobs.buffer_unordered(3);
        jobs.next().await.unwrap().unwrap();
        // The body of a loop over the stream runs here, for longer than any wait or TTL.
        sleep(10 * WAIT).await;

        assert_eq!(work().await.is_ok(), is_spawned);
        drop(jobs);
        work().await.unwrap();
    }
}
