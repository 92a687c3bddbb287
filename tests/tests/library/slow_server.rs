//! One server of three has a long queue of commands, and the other two split their votes. All times
//! are virtual.

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::testing::Cluster;
use redlock_core::{Guard, LockRequest, Redlock};
use tokio::time::{Instant, advance, sleep};

const DEADLINE: Duration = Duration::from_millis(500);
const MOMENT: Duration = Duration::from_millis(10);
const MINUTE: Duration = Duration::from_secs(60);

/// The latency of the slow server in each direction. Each of its batches meets the deadline.
const LATENCY: Duration = Duration::from_millis(200);

const SLOW: usize = 2;

/// In the plain mode, a server still votes after it has lost a key.
fn process(cluster: &Cluster) -> Redlock {
    let redlock = cluster.redlock_with(|config| {
        config.safety(Safety::Plain).server_deadline(DEADLINE).ttl(MINUTE).max_ttl(MINUTE)
    });
    redlock.unwrap()
}

async fn connected(cluster: &Cluster) -> Redlock {
    let redlock = process(cluster);
    redlock.health().await.unwrap();
    sleep(MOMENT).await;
    redlock
}

/// Removes all keys from the servers except the first.
async fn split_votes(cluster: &Cluster) {
    sleep(MOMENT).await;
    cluster.server(1).flush();
    cluster.server(SLOW).flush();
}

/// Queues commands for the slow server that take it several seconds.
async fn fill_queue(cluster: &Cluster, redlock: &Redlock) {
    cluster.server(SLOW).delay(LATENCY);
    for number in 0..2_000 {
        redlock.try_lock(format!("other:{number}")).await.unwrap().release().await;
    }
}

/// Returns how long it takes to refuse `request`, while `holders` such requests have their keys on
/// only one server.
async fn time_of_refusal(holders: usize, request: impl Fn(&Redlock) -> LockRequest) -> Duration {
    let cluster = Cluster::new(3);
    let other = connected(&cluster).await;
    let redlock = connected(&cluster).await;
    let mut guards = Vec::new();
    for _ in 0..holders {
        guards.push(request(&other).await.unwrap());
    }
    split_votes(&cluster).await;
    fill_queue(&cluster, &redlock).await;

    let began = Instant::now();
    let result = request(&redlock).wait(Duration::ZERO).await;
    let time = began.elapsed();

    assert!(result.is_err_and(|error| error.is_contended()), "after {time:?}");
    sleep(MINUTE / 2).await;
    assert_eq!(cluster.server(SLOW).holders(), [], "the late acquisition is released");
    time
}

#[tokio::test(start_paused = true)]
async fn a_split_vote_waits_for_the_queue_of_a_slow_server_for_one_deadline() {
    let time = time_of_refusal(1, |redlock| redlock.lock("order")).await;

    assert!((DEADLINE..DEADLINE + MOMENT).contains(&time), "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn split_votes_on_many_permits_do_not_cost_a_deadline_each() {
    let time = time_of_refusal(20, |redlock| redlock.lock("export").permits(20)).await;

    // The request tries one slot, and then reads all of them.
    assert!(time < 2 * DEADLINE + MOMENT, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn the_release_of_a_denied_attempt_waits_for_a_slow_server_for_one_deadline() {
    let cluster = Cluster::new(3);
    let redlock = connected(&cluster).await;
    let _held = process(&cluster).lock("order").await.unwrap();
    sleep(MOMENT).await;
    cluster.server(1).flush();

    // The queue fills between the acquisition and its release.
    cluster.server(SLOW).delay(LATENCY);
    let began = Instant::now();
    let attempt = tokio::spawn(redlock.try_lock("order").into_future());
    sleep(MOMENT).await;
    fill_queue(&cluster, &redlock).await;
    let error = attempt.await.unwrap().unwrap_err();

    assert!(error.is_contended(), "{error}");
    assert!(began.elapsed() < 2 * LATENCY + DEADLINE + MOMENT, "{:?}", began.elapsed());
}

/// Leaves a key that a process can lock only with the vote of the slow server.
async fn needs_slow_server(cluster: &Cluster) -> Guard {
    let guard = process(cluster).lock("order").await.unwrap();
    split_votes(cluster).await;
    cluster.server(SLOW).delay(LATENCY);
    guard
}

#[tokio::test(start_paused = true)]
async fn a_distant_server_decides_a_split_vote() {
    let cluster = Cluster::new(3);
    let redlock = connected(&cluster).await;
    let _on_one_server = needs_slow_server(&cluster).await;

    let guard = redlock.try_lock("order").await.unwrap();

    assert_eq!(cluster.server(SLOW).holder("order").as_ref(), Some(guard.token()));
}

#[tokio::test(start_paused = true)]
async fn a_server_decides_a_split_vote_although_its_first_connection_takes_long() {
    let cluster = Cluster::new(3);
    let _on_one_server = needs_slow_server(&cluster).await;

    let began = Instant::now();
    let _guard = process(&cluster).try_lock("order").await.unwrap();

    assert!(began.elapsed() > DEADLINE + MOMENT, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_server_decides_a_split_vote_although_it_has_to_be_connected_again() {
    let cluster = Cluster::new(3);
    let redlock = connected(&cluster).await;
    let _on_one_server = needs_slow_server(&cluster).await;
    cluster.server(SLOW).forbid_kill();
    cluster.server(SLOW).cut();
    sleep(MOMENT).await;

    let began = Instant::now();
    let _guard = redlock.try_lock("order").await.unwrap();

    assert!(began.elapsed() > DEADLINE + MOMENT, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_vote_that_arrived_while_the_process_was_suspended_decides() {
    let cluster = Cluster::new(3);
    let redlock = connected(&cluster).await;
    let _on_one_server = needs_slow_server(&cluster).await;

    let attempt = tokio::spawn(redlock.try_lock("order").into_future());
    sleep(LATENCY + MOMENT).await;
    advance(2 * DEADLINE).await;
    let guard = attempt.await.unwrap().unwrap();

    assert_eq!(cluster.server(SLOW).holder("order").as_ref(), Some(guard.token()));
}
