//! Several tasks share a guard, and extend it at the same time.
#![cfg(feature = "test-util")]

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use redlock_core::Guard;
use redlock_core::config::Safety;
use redlock_core::locks::LeaseState;
use redlock_core::testing::Cluster;
use tokio::time::sleep;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The numbers of servers and the modes.
const SETUPS: [(usize, Safety); 4] =
    [(1, Safety::Guarded), (3, Safety::Guarded), (1, Safety::Plain), (3, Safety::Plain)];

/// Locks `batch` for 3 s. From then on, a round trip to each server takes 20 ms.
async fn lock_batch(servers: usize, safety: Safety, renews: bool) -> (Cluster, Guard) {
    let cluster = Cluster::new(servers);
    let redlock = cluster.redlock_with(|builder| builder.safety(safety)).unwrap();
    let request = redlock.lock("batch").ttl(3 * SECOND).renew(renews);
    let guard = request.wait(60 * SECOND).await.unwrap();
    cluster.servers().for_each(|server| server.delay(10 * MILLISECOND));
    (cluster, guard)
}

fn has_majority(cluster: &Cluster, guard: &Guard) -> bool {
    let holders = cluster.servers().filter_map(|server| server.holder("batch"));
    holders.filter(|token| token == guard.token()).count() > cluster.servers().len() / 2
}

/// Lets 32 tasks work for longer than the first TTL. Each extends the lock before each item of 100
/// ms. The tasks begin a few milliseconds apart, so that a later extension is always sent before a
/// confirmation arrives.
async fn assert_that_32_tasks_keep_the_lock(ttl_of: impl Fn(u32, u32) -> Duration) {
    for (servers, safety) in SETUPS {
        for renews in [false, true] {
            let (cluster, guard) = lock_batch(servers, safety, renews).await;
            let work = async |task: u32| {
                sleep(4 * task * MILLISECOND).await;
                for item in 0..30 {
                    let left = guard.extend(ttl_of(task, item)).await;
                    assert!(
                        left.as_ref().is_ok_and(|left| *left > 2 * SECOND),
                        "item {item} on {servers} servers, {safety:?}, renews: {renews}: {left:?}"
                    );
                    sleep(100 * MILLISECOND).await;
                }
            };
            join_all((0..32).map(work)).await;
            assert_eq!(guard.lease().state(), LeaseState::Held);
            assert!(has_majority(&cluster, &guard));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn overlapping_extensions_with_one_ttl_keep_the_lock() {
    assert_that_32_tasks_keep_the_lock(|_, _| 3 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn overlapping_extensions_with_two_ttls_keep_the_lock() {
    assert_that_32_tasks_keep_the_lock(|task, _| (3 + task % 2) * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn overlapping_extensions_to_a_common_deadline_keep_the_lock() {
    let until_deadline = |task, item| 20 * SECOND - (120 * item + 4 * task) * MILLISECOND;
    assert_that_32_tasks_keep_the_lock(until_deadline).await;
}

#[tokio::test(start_paused = true)]
async fn a_confirmed_extension_counts_although_a_later_one_is_dropped() {
    for (servers, safety) in SETUPS {
        for (later_ttl, at_least) in [(8, 7), (20, 7), (5, 4)] {
            let (_cluster, guard) = lock_batch(servers, safety, false).await;
            let dropped = async {
                sleep(5 * MILLISECOND).await;
                assert!(guard.extend(later_ttl * SECOND).now_or_never().is_none());
            };
            let (left, ()) = tokio::join!(guard.extend(8 * SECOND), dropped);
            let left = left.unwrap();
            assert!(left > at_least * SECOND && left < (at_least + 1) * SECOND, "{left:?}");
        }
    }
}

/// Extensions are sent, polled and dropped at random, while the network delays and loses messages.
#[tokio::test(start_paused = true)]
async fn a_lease_never_outlasts_its_key_among_random_extensions_and_faults() {
    const TTLS: [u32; 4] = [150, 400, 400, 3_000];
    let mut confirmations = 0;

    for seed in 0..60 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (servers, safety) = SETUPS[random.usize(..SETUPS.len())];
        let (cluster, guard) = lock_batch(servers, safety, random.bool()).await;
        let mut extensions = Vec::new();

        for step in 0..400 {
            let server = cluster.server(random.usize(..servers));

            match random.u32(..100) {
                // The last steps only wait, so that the keys of the last extensions expire.
                _ if step >= 300 => {}
                0..20 => {
                    let ttl = TTLS[random.usize(..TTLS.len())] * MILLISECOND;
                    let mut extension = Box::pin(guard.extend(ttl));
                    if extension.as_mut().now_or_never().is_none() {
                        extensions.push(extension);
                    }
                }
                20..60 if !extensions.is_empty() => {
                    let mut extension = extensions.swap_remove(random.usize(..extensions.len()));
                    match extension.as_mut().now_or_never() {
                        Some(result) => confirmations += usize::from(result.is_ok()),
                        None if random.u32(..8) == 0 => drop(extension),
                        None => extensions.push(extension),
                    }
                }
                60 => server.lose_requests(true),
                61 => server.lose_replies(true),
                62 => server.cut(),
                63..80 => {
                    server.heal();
                    server.delay(random.u32(..20) * MILLISECOND);
                }
                _ => {}
            }
            sleep(5 * MILLISECOND).await;
            if guard.lease().is_lost() {
                break;
            }

            assert!(has_majority(&cluster, &guard), "seed {seed}, step {step}");
        }
    }

    assert!(confirmations > 300, "{confirmations}");
}
