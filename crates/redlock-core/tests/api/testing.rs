//! The simulated servers of the `testing` module, as tests of users rely on them.
#![cfg(feature = "test-util")]

use std::time::Duration;

use futures_util::FutureExt;
use redlock_core::config::RingScheme;
use redlock_core::locks::{LostReason, Released};
use redlock_core::status::ServerAnswer;
use redlock_core::testing::{Checker, Cluster, SimulatedServer};
use redlock_core::{ErrorKind, Redlock};
use tokio::time::{Instant, sleep, timeout};

const TTL: Duration = Duration::from_secs(10);
const LONG: Duration = Duration::from_secs(30);

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Waits until no server has any key.
async fn all_released(cluster: &Cluster) {
    let deadline = Instant::now() + LONG;
    while cluster.servers().any(|server| server.on_the_way() > 0 || !server.holders().is_empty()) {
        assert!(Instant::now() < deadline, "keys are left: {:?}", cluster.server(0).holders());
        sleep(millis(1)).await;
    }
}

/// Waits until every server votes. A server that was down is connected to after a pause.
async fn all_vote(redlock: &Redlock) {
    let deadline = Instant::now() + LONG;
    loop {
        let servers = redlock.inspect("free").await.map(|inspection| inspection.servers);
        match servers {
            Ok(servers) if servers.iter().all(|it| it.answer == ServerAnswer::NotHeld) => return,
            servers => assert!(Instant::now() < deadline, "a server does not vote: {servers:?}"),
        }
        sleep(millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn clients_of_a_cluster_exclude_each_other() {
    let cluster = Cluster::new(3);
    let one = cluster.redlock();
    let other = cluster.redlock();

    let guard = one.lock("k").label("one").await.unwrap();
    let error = other.try_lock("k").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Contended);
    assert_eq!(error.holder(), Some("one"));

    let first = guard.fencing_token().unwrap();
    assert_eq!(guard.release().await, Released::Released);

    let guard = other.lock("k").await.unwrap();
    assert!(guard.fencing_token().unwrap() > first);
    drop(guard);
    all_released(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_locks_a_key_again_and_again_leaves_it_to_others() {
    let cluster = Cluster::new(3);
    let busy = cluster.redlock();
    let other = cluster.redlock();

    let working = tokio::spawn(async move {
        loop {
            let guard = busy.lock("k").wait(LONG).await.unwrap();
            sleep(Duration::from_millis(30)).await;
            guard.release().await;
        }
    });
    other.lock("k").wait(LONG).await.unwrap().release().await;
    working.abort();
}

#[tokio::test(start_paused = true)]
async fn locks_succeed_while_a_minority_fails_and_are_unavailable_without_a_majority() {
    let cluster = Cluster::new(3);
    let redlock = cluster.redlock();
    // The first commands wait longer, because the servers are not connected yet.
    all_vote(&redlock).await;
    let faults: [fn(&SimulatedServer); 4] = [
        |server| server.pause(),
        |server| server.lose_requests(true),
        |server| server.lose_replies(true),
        |server| server.delay(millis(100)),
    ];

    for fault in faults {
        fault(&cluster.server(1));
        redlock.lock("k").await.unwrap().release().await;
        fault(&cluster.server(2));
        let start = Instant::now();
        let error = redlock.try_lock("k").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);

        // One deadline for a batch without an answer, which is read for another millisecond, and
        // one for the new connection.
        let most = redlock.config().server_deadline() * 2 + millis(1);
        assert!(start.elapsed() <= most, "{:?}", start.elapsed());

        cluster.heal();
        all_vote(&redlock).await;
        all_released(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn closing_does_not_wait_for_a_request_that_is_not_polled() {
    let cluster = Cluster::new(3);
    let redlock = cluster.redlock();
    all_vote(&redlock).await;

    let mut request = redlock.lock("k").into_future();
    assert!((&mut request).now_or_never().is_none());

    timeout(LONG, redlock.shutdown(Duration::MAX)).await.expect("it ends");
    assert!(request.await.unwrap_err().is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_held_lock_is_lost_at_the_end_of_its_validity_if_its_servers_are_silent() {
    let cluster = Cluster::new(3);
    let redlock = cluster.redlock();
    let guard = redlock.lock("k").await.unwrap();
    let start = Instant::now();
    let validity = guard.remaining();

    cluster.servers().for_each(|server| server.pause());

    assert_eq!(guard.lost().await, LostReason::Expired);
    assert!(start.elapsed() <= validity + millis(2));
}

#[tokio::test(start_paused = true)]
async fn a_server_that_lost_its_data_does_not_vote_for_max_ttl() {
    let losses: [fn(&SimulatedServer); 3] =
        [|server| server.restart_empty(), |server| server.flush(), |server| server.fail_back()];
    for lose in losses {
        let cluster = Cluster::new(3);
        let redlock = cluster.redlock_with(|builder| builder.max_ttl(TTL)).unwrap();

        let _held = redlock.lock("k").await.unwrap();
        lose(&cluster.server(0));
        redlock.try_lock("other").await.unwrap().release().await;
        lose(&cluster.server(1));
        let error = redlock.try_lock("third").await.unwrap_err();
        assert!(error.is_unavailable());

        let quarantined =
            |answer: &ServerAnswer| matches!(answer, ServerAnswer::Quarantined { .. });
        assert!(error.servers().iter().any(|server| quarantined(&server.answer)), "{error}");
        sleep(TTL + TTL / 10).await;
        redlock.try_lock("third").await.unwrap().release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewed_lock_is_on_a_restarted_server_2_seconds_after_it_votes_again() {
    let cluster = Cluster::new(3);
    let redlock = cluster.redlock_with(|config| config.max_ttl(TTL)).unwrap();

    let guard = redlock.lock("k").await.unwrap();
    for server in cluster.servers() {
        server.restart_empty();
        while !server.votes() {
            sleep(millis(1)).await;
        }
        sleep(millis(2_000)).await;
        assert_eq!(server.holder("k").as_ref(), Some(guard.token()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_server_votes_at_once_if_it_is_durable() {
    for durable in [true, false] {
        let cluster = Cluster::new(3);
        let redlock = cluster.redlock_with(|builder| builder.durable(durable)).unwrap();

        let guard = redlock.lock("k").await.unwrap();
        cluster.servers().for_each(|server| server.restart());
        sleep(millis(1)).await;

        assert_eq!(redlock.try_lock("other").await.is_ok(), durable);
        assert_eq!(cluster.server(0).holder("k").as_ref(), Some(guard.token()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_command_is_stopped_if_its_connection_can_be_killed() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();

    redlock.lock("warm").await.unwrap().release().await;
    cluster.server(0).deliver_late(millis(500));
    let error = redlock.try_lock("late").await.unwrap_err();
    assert!(error.is_unavailable(), "{error}");

    redlock.lock("k").wait(LONG).await.unwrap().release().await;
    assert_eq!(cluster.server(0).on_the_way(), 0);
    assert_eq!(cluster.server(0).holders(), []);
}

#[tokio::test(start_paused = true)]
async fn a_late_command_locks_a_key_for_its_ttl_if_its_connection_can_not_be_killed() {
    let cluster = Cluster::new(1);
    cluster.server(0).forbid_kill();
    let redlock = cluster.redlock();

    redlock.lock("warm").await.unwrap().release().await;
    cluster.server(0).deliver_late(millis(500));
    let error = redlock.try_lock("late").await.unwrap_err();
    assert!(error.is_unavailable(), "{error}");

    let start = Instant::now();
    redlock.lock("k").wait(LONG).await.unwrap().release().await;
    assert!(start.elapsed() < millis(400), "{:?}", start.elapsed());
    assert_eq!(cluster.server(0).on_the_way(), 1);

    sleep(millis(500)).await;
    // The release arrived before the late acquisition.
    assert_eq!(cluster.server(0).on_the_way(), 0);
    assert_eq!(cluster.server(0).holders().len(), 1);

    sleep(TTL).await;
    assert_eq!(cluster.server(0).holders(), []);
}

#[tokio::test(start_paused = true)]
async fn a_cut_connection_is_replaced_at_once() {
    let cluster = Cluster::new(3);
    let redlock = cluster.redlock();

    for _ in 0..10 {
        let guard = redlock.lock("k").await.unwrap();
        cluster.servers().for_each(|server| server.cut());
        sleep(millis(1)).await;
        assert_eq!(guard.release().await, Released::Released);
    }
    all_released(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn keys_expire_too_soon_if_the_clock_of_a_server_is_set_forward() {
    let cluster = Cluster::new(1);
    let one = cluster.redlock();
    let other = cluster.redlock();
    let checker = Checker::new();

    let guard = one.lock("k").renew(false).await.unwrap();
    let _hold = checker.enter("k", &guard);
    checker.assert_exclusive();

    cluster.server(0).step_clock(11_000_000);
    let rival = other.try_lock("k").await.unwrap();
    let _overlap = checker.enter("k", &rival);
    assert_eq!(checker.violations().len(), 1);
    assert!(checker.violations()[0].to_string().contains("k was held by"));
}

#[tokio::test(start_paused = true)]
async fn the_checker_ends_a_hold_with_its_lease_or_when_it_is_dropped() {
    let cluster = Cluster::new(3);
    let one = cluster.redlock();
    let other = cluster.redlock();
    let checker = Checker::new();

    let slow = one.lock("k").renew(false).await.unwrap();
    let _slow = checker.enter("k", &slow);
    slow.lost().await;
    let guard = other.lock("k").wait(LONG).await.unwrap();
    let hold = checker.enter("k", &guard);
    drop(hold);

    assert_eq!(checker.holds(), 2);
    checker.assert_exclusive();
}

#[tokio::test(start_paused = true)]
async fn clients_with_another_configuration_are_refused() {
    let cluster = Cluster::new(3);
    cluster.redlock().lock("k").await.unwrap().release().await;
    let ring = RingScheme::Ketama;
    let redlock = cluster.redlock_with(|builder| builder.ring(ring)).unwrap();

    let error = redlock.try_lock("k").await.unwrap_err();

    assert!(error.is_unavailable() && error.to_string().contains("CONFIG"), "{error}");
    assert!(cluster.redlock_with(|builder| builder.ttl(Duration::ZERO)).is_err());
}

#[tokio::test(start_paused = true)]
async fn an_extreme_fault_causes_no_panic_or_hang() {
    for extent in
        [Duration::ZERO, Duration::from_nanos(1), Duration::from_secs(u64::MAX), Duration::MAX]
    {
        for step in [i64::MIN, -1, 0, i64::MAX] {
            let cluster = Cluster::new(3);
            let redlock = cluster.redlock();
            cluster.servers().for_each(|server| {
                server.delay(extent);
                server.deliver_late(extent);
                server.step_clock(step);
            });
            let lock = timeout(LONG, redlock.try_lock("k").into_future()).await;
            drop(lock.expect("no hang"));
        }
    }
    let none = timeout(LONG, Cluster::new(0).redlock().try_lock("k").into_future());
    assert!(none.await.expect("no hang").unwrap_err().is_unavailable());
}
