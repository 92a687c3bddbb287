//! The number and the intervals of retries and of connection attempts.

use std::time::{Duration, Instant};

use redlock_core::config::{ConfigBuilder, Safety};
use redlock_core::status::ServerAnswer;
use redlock_core::testing::Cluster;
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{FakeServer, Fleet, HANG, RedisServer, all_answer, eventually};
use tokio::time::{sleep, timeout};

use super::{build, millis, settings};

/// Servers on which another program holds the key for longer than any test.
async fn fleet_with_held_key() -> Fleet {
    let fleet = Fleet::start(3).await;
    for server in &fleet {
        server.set_foreign("order", "another program", Duration::from_hours(1)).await;
    }
    fleet
}

/// The number of rounds until the request fails.
async fn rounds(fleet: &Fleet, settings: ConfigBuilder, wait: Option<Duration>) -> u64 {
    let redlock = build(settings);
    // The health check waits for all servers.
    redlock.health().await.unwrap();
    fleet.reset_stats().await;
    let request = redlock.lock("order");
    let request = match wait {
        Some(wait) => request.wait(wait),
        None => request,
    };
    let error = timeout(HANG, request.into_future()).await.expect("an end").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Contended);
    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    let set = fleet.commands().await["set"];
    assert!(set.is_multiple_of(3), "{set} SET are not as many on each of three servers");
    set / 3
}

#[tokio::test]
async fn max_retry_is_the_number_of_retries_for_a_contended_key() {
    let fleet = fleet_with_held_key().await;
    for max_retry in [0, 1, 7] {
        let settings = settings(&fleet).max_retry(max_retry).retry_interval(millis(1), millis(5));
        assert_eq!(rounds(&fleet, settings, None).await, 1 + u64::from(max_retry));
    }
}

#[tokio::test]
async fn the_cap_of_retry_interval_limits_the_pauses() {
    let fleet = fleet_with_held_key().await;
    // Without the cap the last of these pauses would take days.
    let capped = settings(&fleet).retry_interval(millis(1), millis(10)).max_retry(30);
    assert_eq!(rounds(&fleet, capped, None).await, 31);
}

#[tokio::test]
async fn the_pauses_of_a_request_that_gets_notifications_grow_while_it_waits() {
    let fleet = fleet_with_held_key().await;
    // A busy machine only makes fewer tries.
    let growing = settings(&fleet).retry_interval(millis(1), millis(60_000));
    let growing = rounds(&fleet, growing, Some(millis(3_000))).await;
    assert!(growing < 40, "{growing} tries in 3 seconds with growing pauses");
}

/// The number of rounds of a request in its first three seconds, with pauses from `base` to a
/// minute.
async fn simulated_rounds(base: Duration, wait: Option<Duration>) -> u32 {
    let cluster = Cluster::new(3);
    let process = || {
        let plain = |config: ConfigBuilder| config.safety(Safety::Plain).max_retry(100);
        cluster.redlock_with(|config| plain(config).retry_interval(base, millis(60_000))).unwrap()
    };
    let holder = process();
    let redlock = process();
    let _held = holder.lock("order").await.unwrap();
    all_answer(&redlock).await;
    // Each command and each reply is on its way for longer than the pause between two looks.
    cluster.servers().for_each(|server| server.delay(millis(3)));
    let request = redlock.lock("order");
    let request = match wait {
        Some(wait) => request.wait(wait),
        None => request,
    };
    let request = tokio::spawn(request.into_future());
    let mut rounds = 0;
    let mut before = 0;
    for _ in 0..3_000 {
        sleep(millis(1)).await;
        let on_the_way = cluster.server(0).on_the_way();
        rounds += u32::from(on_the_way > before);
        before = on_the_way;
    }
    assert_eq!(request.is_finished(), wait.is_some());
    if wait.is_some() {
        assert_eq!(request.await.unwrap().unwrap_err().kind(), ErrorKind::Contended);
    }
    rounds
}

#[tokio::test(start_paused = true)]
async fn retry_interval_grows_from_the_base_to_the_cap() {
    // The pauses are random.
    fastrand::seed(1);
    // With a `wait`, the pauses would stop growing, because simulated servers send no
    // notifications.
    let growing = simulated_rounds(millis(1), None).await;
    assert!((2..40).contains(&growing), "{growing} tries in 3 seconds with growing pauses");
    // A pause of up to a minute is shortened to the remaining wait.
    let slow = simulated_rounds(millis(60_000), Some(millis(2_000))).await;
    assert!((2..=4).contains(&slow), "{slow} tries with pauses of a minute");
}

/// A client of one server that closes every connection.
fn client_of_closing_server(fake: &FakeServer, base: Duration, cap: Duration) -> Redlock {
    build(
        Config::servers([fake.url()])
            .key_prefix("")
            .safety(Safety::Plain)
            .reconnection_interval(base, cap),
    )
}

#[tokio::test]
async fn reconnection_interval_is_the_pause_between_connection_attempts() {
    let fakes = [FakeServer::closing(), FakeServer::closing(), FakeServer::closing()];

    let often = client_of_closing_server(&fakes[0], millis(1), millis(10));
    let rarely = client_of_closing_server(&fakes[1], millis(3_600_000), millis(3_600_000));
    let ever_less = client_of_closing_server(&fakes[2], millis(1), millis(3_600_000));

    for (redlock, cap) in [(&often, 10), (&rarely, 3_600_000), (&ever_less, 3_600_000)] {
        let error = redlock.try_lock("order").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert_eq!(error.retry_after(), Some(millis(cap)));
    }

    // Connection attempts continue without any request. Bounds in connections and not in time hold
    // on slow machines as well. Each attempt makes four connections.
    eventually(HANG, "many connections", async || fakes[0].connections() >= 540).await;
    let connections = fakes.each_ref().map(FakeServer::connections);
    assert!(connections[1] <= 20, "{connections:?}");
    assert!(connections[2] <= 135, "{connections:?}");
}

#[tokio::test]
async fn a_restarted_server_votes_within_the_cap_of_reconnection_interval() {
    let fleet = Fleet::start(1).await;
    let redlock = build(settings(&fleet).reconnection_interval(millis(5), millis(50)));

    redlock.lock("order").await.unwrap().release().await;
    fleet.kill(0);
    eventually(HANG, "the loss to be noticed", async || {
        redlock.try_lock("order").await.is_err_and(|error| error.is_unavailable())
    })
    .await;
    fleet.restart(0).await;
    let guard = eventually(HANG, "its vote", async || redlock.try_lock("order").await).await;
    guard.release().await;
}

#[tokio::test]
async fn server_deadline_is_the_time_limit_for_silent_servers() {
    let fleet = Fleet::start(3).await;
    for deadline in [millis(500), millis(1_500)] {
        let redlock = build(settings(&fleet).server_deadline(deadline));
        redlock.lock("order").await.unwrap().release().await;
        fleet.eventually_empty(HANG).await;
        fleet.pause(0);
        // One silent server does not delay a lock.
        let guard = redlock.lock("order").await.unwrap();
        assert_eq!(fleet.total_keys().await, 2);
        guard.release().await;

        fleet.pause(1);
        let began = Instant::now();
        let tried = redlock.try_lock("other").await;
        assert!(began.elapsed() >= deadline, "given up after {:?}", began.elapsed());
        let error = tried.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert_eq!(error.servers()[1].answer, ServerAnswer::TimedOut, "{error}");
        [&fleet[0], &fleet[1]].into_iter().for_each(RedisServer::resume);
        fleet.eventually_empty(HANG).await;
    }
}
