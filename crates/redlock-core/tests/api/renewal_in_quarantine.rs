//! While a single server is in quarantine, a process renews its leases together. At any other time
//! it renews each lease by its own timer.
#![cfg(feature = "test-util")]

use std::collections::BTreeSet;
use std::time::Duration;

use redlock_core::locks::{LeaseState, LostReason};
use redlock_core::testing::Cluster;
use redlock_core::{Guard, Redlock};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const LOCKS: u32 = 200;

/// The time between two looks at the leases.
const STEP: Duration = Duration::from_millis(5);

/// With the default TTL, a lease is renewed after 2.9 to 3.3 s.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(2_800);

/// Takes the locks evenly over the time between two renewals, so that one renewal is due at a time.
async fn spread_locks(redlock: &Redlock) -> Vec<Guard> {
    let mut guards = Vec::new();
    for number in 0..LOCKS {
        guards.push(redlock.lock(format!("device:{number}")).await.unwrap());
        sleep(3 * SECOND / LOCKS).await;
    }
    guards
}

struct Renewals {
    count: u32,
    /// The number of different moments at which leases were renewed.
    moments: usize,
    /// The shortest time between two renewals of one lease.
    shortest_interval: Duration,
}

/// Watches the leases for `time`. None may fail to be renewed, or become shorter.
async fn watch(guards: &[Guard], time: Duration) -> Renewals {
    let end_of = |guard: &Guard| Instant::now() + guard.remaining();
    let mut ends: Vec<_> = guards.iter().map(end_of).collect();
    let mut count = 0;
    let mut moments = BTreeSet::new();
    let mut shortest_interval = Duration::MAX;
    let began = Instant::now();
    while began.elapsed() < time {
        sleep(STEP).await;
        for (guard, end) in guards.iter().zip(&mut ends) {
            assert_eq!(guard.state(), LeaseState::Held);
            assert!(end_of(guard) >= *end, "a lease has become shorter");
            if end_of(guard) > *end {
                count += 1;
                moments.insert(Instant::now());
                shortest_interval = shortest_interval.min(end_of(guard) - *end);
                *end = end_of(guard);
            }
        }
    }
    Renewals { count, moments: moments.len(), shortest_interval }
}

#[tokio::test(start_paused = true)]
async fn leases_are_renewed_together_in_a_quarantine_and_hardly_more_often() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let guards = spread_locks(&redlock).await;
    let usual = watch(&guards, 20 * SECOND).await;

    cluster.server(0).restart_empty();
    sleep(5 * SECOND).await;
    let quarantined = watch(&guards, 20 * SECOND).await;

    assert!(usual.moments > 500, "{}", usual.moments);
    assert!(quarantined.moments < 50, "{}", quarantined.moments);
    assert!(quarantined.count < usual.count * 3 / 2, "{}", quarantined.count);
    assert!(quarantined.shortest_interval >= SHORTEST_INTERVAL / 2);
    assert_eq!(cluster.server(0).holders().len(), guards.len());
}

#[tokio::test(start_paused = true)]
async fn no_lease_is_renewed_early_before_a_quarantine_or_from_its_end_on() {
    let cluster = Cluster::new(1);
    let server = cluster.server(0);
    let redlock = cluster.redlock();
    let guards = spread_locks(&redlock).await;
    let before = watch(&guards, 10 * SECOND).await;

    server.restart_empty();
    sleep(5 * SECOND).await;
    while !server.votes() {
        sleep(STEP).await;
    }
    let after = watch(&guards, 20 * SECOND).await;

    assert!(before.shortest_interval >= SHORTEST_INTERVAL, "{:?}", before.shortest_interval);
    assert!(after.shortest_interval >= SHORTEST_INTERVAL, "{:?}", after.shortest_interval);
    assert!(after.moments > 300, "the renewals spread out again: {}", after.moments);
}

/// Such renewals would share no call: one server of three gets no reclaims, and with `durable` each
/// reclaim has its own call.
#[tokio::test(start_paused = true)]
async fn no_lease_is_renewed_early_in_a_quarantine_of_one_server_of_three_or_with_durable() {
    for (servers, durable) in [(3, false), (1, true)] {
        let cluster = Cluster::new(servers);
        let redlock = cluster.redlock_with(|builder| builder.durable(durable)).unwrap();
        let guards = spread_locks(&redlock).await;

        cluster.server(0).restart_empty();
        sleep(10 * SECOND).await;
        let interval = watch(&guards, 15 * SECOND).await.shortest_interval;

        assert!(!cluster.server(0).votes());
        assert!(interval >= SHORTEST_INTERVAL, "{interval:?} on {servers}");
    }
}

#[tokio::test(start_paused = true)]
async fn early_renewals_keep_no_lock_beyond_its_max_hold_or_without_renewal() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let _others = spread_locks(&redlock).await;
    let began = Instant::now();
    let fixed = redlock.lock("fixed").renew(false).await.unwrap();
    let validity = fixed.remaining();
    let limited = redlock.lock("limited").max_hold(15 * SECOND).await.unwrap();

    cluster.server(0).restart_empty();

    assert_eq!(fixed.lost().await, LostReason::Expired);
    assert!(began.elapsed().abs_diff(validity) < STEP, "{:?}", began.elapsed());
    assert_eq!(limited.lost().await, LostReason::MaxHold);
    assert!(began.elapsed().abs_diff(15 * SECOND) < STEP, "{:?}", began.elapsed());

    sleep(10 * SECOND).await;
    assert_eq!(cluster.server(0).holder("fixed"), None);
    assert_eq!(cluster.server(0).holder("limited"), None);
}

/// An operator has wrongly provisioned the server, so the keys stay missing.
#[tokio::test(start_paused = true)]
async fn a_lease_that_was_not_reclaimed_is_checked_when_the_quarantine_ends() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    let guard = redlock.lock("order").ttl(30 * SECOND).await.unwrap();
    cluster.server(0).restart_empty();
    sleep(2 * SECOND).await;

    redlock.provision().await.unwrap();
    sleep(2 * SECOND).await;

    assert_eq!(guard.state(), LeaseState::Lost(LostReason::TakenOver));
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_was_reclaimed_only_in_an_earlier_quarantine_is_checked_too() {
    let cluster = Cluster::new(1);
    let server = cluster.server(0);
    let redlock = cluster.redlock();
    let guard = redlock.lock("order").ttl(30 * SECOND).await.unwrap();
    server.restart_empty();
    while server.holder("order").is_none() {
        sleep(STEP).await;
    }
    sleep(SECOND).await;
    server.restart_empty();
    sleep(2 * SECOND).await;

    redlock.provision().await.unwrap();
    sleep(2 * SECOND).await;

    assert_eq!(guard.state(), LeaseState::Lost(LostReason::TakenOver));
}
