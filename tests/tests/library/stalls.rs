//! Servers that stall for longer than their deadline, in virtual time.

use std::time::Duration;

use redlock_core::testing::{Cluster, SimulatedServer};
use redlock_core::{ErrorKind, Redlock};
use tokio::time::{Instant, sleep};

const DEADLINE: Duration = Duration::from_millis(500);
/// How long a connection is kept after it has missed its deadline.
const KEPT_FOR: Duration = Duration::from_secs(2);
const SECOND: Duration = Duration::from_secs(1);
const MOMENT: Duration = Duration::from_millis(10);

/// A connected client of one server. Its pauses between attempts to connect are up to `pause` long.
async fn connected(pause: Duration) -> (Cluster, SimulatedServer, Redlock) {
    let cluster = Cluster::new(1);
    let redlock = cluster
        .redlock_with(|config| config.server_deadline(DEADLINE).reconnection_interval(pause, pause))
        .unwrap();
    assert!(can_lock(&redlock).await);
    let server = cluster.server(0);
    (cluster, server, redlock)
}

async fn can_lock(redlock: &Redlock) -> bool {
    match redlock.try_lock("order").await {
        Ok(guard) => {
            guard.release().await;
            true
        }
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            false
        }
    }
}

/// Pauses the server, and returns when a request has been refused at its deadline.
async fn begin_stall(server: &SimulatedServer, redlock: &Redlock) {
    server.pause();
    let began = Instant::now();
    assert!(!can_lock(redlock).await);
    assert!(began.elapsed() < DEADLINE + MOMENT, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn locks_work_right_after_each_stall_of_a_server_at_maxclients() {
    let (cluster, server, redlock) = connected(60 * SECOND).await;

    server.refuse_connections(true);
    for further in [MOMENT, MOMENT, SECOND, KEPT_FOR - MOMENT] {
        begin_stall(&server, &redlock).await;
        sleep(further).await;
        server.resume();
        sleep(MOMENT).await;
        assert_eq!(server.holder("order"), None, "the late acquisition is released");
        assert!(can_lock(&redlock).await, "after {further:?}");
    }

    assert_eq!(cluster.catch_ups().all, 4);
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_the_late_connection_although_a_new_one_was_refused() {
    let (_cluster, server, redlock) = connected(SECOND).await;

    server.refuse_connections(true);
    begin_stall(&server, &redlock).await;
    let resuming = async {
        sleep(DEADLINE / 2).await;
        server.resume();
    };
    let (is_locked, ()) = tokio::join!(can_lock(&redlock), resuming);

    assert!(is_locked);
}

#[tokio::test(start_paused = true)]
async fn a_connection_outlasts_stalls_between_which_no_batch_was_answered() {
    let (_cluster, server, redlock) = connected(SECOND).await;
    server.refuse_connections(true);
    for _ in 0..3 {
        begin_stall(&server, &redlock).await;
        server.resume();
        sleep(2 * SECOND).await;
    }
    assert!(can_lock(&redlock).await);
}

#[tokio::test(start_paused = true)]
async fn a_late_connection_is_closed_after_two_seconds() {
    let (_cluster, server, redlock) = connected(SECOND).await;
    server.refuse_connections(true);
    begin_stall(&server, &redlock).await;
    sleep(KEPT_FOR + MOMENT).await;
    server.resume();
    sleep(2 * SECOND).await;
    assert!(!can_lock(&redlock).await);

    server.refuse_connections(false);
    sleep(2 * SECOND).await;
    assert!(can_lock(&redlock).await);
}

/// Otherwise something else could take the file descriptor that the late connection has freed.
#[tokio::test(start_paused = true)]
async fn a_lane_connects_as_soon_as_it_has_closed_its_late_connection() {
    // With the longer deadline, commands still wait for the late connection when it is closed.
    for deadline in [DEADLINE, KEPT_FOR + SECOND] {
        let pause = 3_600 * SECOND;
        let cluster = Cluster::new(1);
        let server = cluster.server(0);
        let redlock = cluster
            .redlock_with(|config| {
                config.server_deadline(deadline).reconnection_interval(pause, pause)
            })
            .unwrap();
        assert!(can_lock(&redlock).await);

        server.refuse_connections(true);
        server.pause();
        assert!(!can_lock(&redlock).await);
        sleep(KEPT_FOR - MOMENT).await;
        server.refuse_connections(false);
        assert_eq!(server.accepted(), 1);

        sleep(2 * MOMENT).await;
        assert_eq!(server.accepted(), 2, "with a deadline of {deadline:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_reply_that_shows_a_failover_ends_its_connection() {
    let (cluster, server, redlock) = connected(SECOND).await;

    server.refuse_connections(true);
    begin_stall(&server, &redlock).await;
    server.fail_back();
    server.resume();
    sleep(SECOND).await;

    assert!(!can_lock(&redlock).await);
    assert_eq!(cluster.catch_ups().all, 0);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_was_flushed_during_a_stall_grants_no_lock() {
    let (_cluster, server, redlock) = connected(SECOND).await;

    server.refuse_connections(true);
    begin_stall(&server, &redlock).await;
    server.flush();
    server.resume();
    sleep(SECOND).await;

    assert!(!can_lock(&redlock).await);
}

#[tokio::test(start_paused = true)]
async fn a_new_connection_that_works_first_kills_the_late_one() {
    let (cluster, server, redlock) = connected(SECOND).await;

    server.deliver_late(2 * SECOND);
    assert!(!can_lock(&redlock).await);
    assert!(can_lock(&redlock).await);

    sleep(3 * SECOND).await;
    assert_eq!(server.holder("order"), None);
    assert_eq!(cluster.catch_ups().all, 0);
}

/// Otherwise the lane would abandon a handshake after each late reply.
#[tokio::test(start_paused = true)]
async fn a_server_that_is_always_too_late_gets_no_connection_that_is_not_used() {
    let (cluster, server, redlock) = connected(MOMENT).await;

    let round_trip = DEADLINE + 10 * MOMENT;
    server.delay(round_trip / 2);
    let began = Instant::now();
    while began.elapsed() < 30 * SECOND {
        assert!(!can_lock(&redlock).await);
        sleep(MOMENT).await;
    }

    assert_eq!(cluster.catch_ups().all, 1);
    // Each connection needs a round trip for its handshake, its kill and the pending releases.
    let most = began.elapsed().div_duration_f64(3 * round_trip + DEADLINE) as i64 + 3;
    assert!(server.accepted() <= most, "{} connections", server.accepted());
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_wait_for_a_late_connection() {
    let (_cluster, server, redlock) = connected(SECOND).await;
    begin_stall(&server, &redlock).await;
    let began = Instant::now();
    assert_eq!(redlock.shutdown(MOMENT).await.unreleased, 1);
    assert!(began.elapsed() < 3 * MOMENT, "{:?}", began.elapsed());
}
