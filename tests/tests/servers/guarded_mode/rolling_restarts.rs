//! Rolling restarts: renewed leases are kept, and any server may fail afterwards.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_core::fencing::FenceBasis;
use redlock_core::locks::{LeaseState, Released};
use redlock_tests::{Fleet, HANG, eventually};
use tokio::time::sleep;

use super::{SHORT, held_everywhere, provisioned, redlock};

/// A server may fail this long after another one votes again.
const PROMISED: Duration = Duration::from_secs(2);

async fn vote(redlock: &Redlock, servers: usize) {
    eventually(HANG, "the servers to vote", async || {
        let group = redlock.health().await.map_err(|error| error.to_string())?.remove(0);
        if group.voting() == servers { Ok(()) } else { Err(format!("{group:?}")) }
    })
    .await;
}

/// Waits until a server has its counters again, without a client that uses it.
async fn is_restored(fleet: &Fleet, server: usize) {
    eventually(HANG, "the counters to be restored", async || {
        let mut connection = fleet[server].connection().await;
        let counters =
            redis::cmd("ZCARD").arg("{redlock}:fence").query_async(&mut connection).await;
        counters == Ok(1024_usize)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_lease_survives_a_rolling_restart_of_all_servers() {
    let fleet = Fleet::start(3).await;
    let holder = provisioned(&fleet, SHORT).await;
    let rival = redlock(&fleet, SHORT);

    vote(&rival, 3).await;
    let guard = holder.lock("order").await.unwrap();
    for restart in 0..6 {
        fleet.restart(restart % 3).await;
        eventually(HANG, "all servers to vote", async || {
            assert!(rival.try_lock("order").await.is_err(), "a second lock was granted");
            assert!(!guard.is_lost(), "restart {restart}: {:?}", guard.state());
            let group = holder.health().await.map_err(|error| error.to_string())?.remove(0);
            if group.voting() == 3 { Ok(()) } else { Err(format!("{group:?}")) }
        })
        .await;
        // The lease survives the next restart only after a renewal has set the key again.
        held_everywhere(&guard, &fleet).await;
    }

    eventually(HANG, "the lease to be held", async || guard.state() == LeaseState::Held).await;
    assert_eq!(guard.release().await, Released::Released);
    fleet.eventually_empty(HANG).await;
}

/// Locks 50 keys in one round each. Returns the largest fencing token, and whether clocks ordered
/// any.
async fn all_can_be_locked(redlock: &Redlock, when: &str) -> (u64, FenceBasis) {
    let locks = (0..50).map(|number| redlock.try_lock(format!("order:{number}")).into_future());
    let locks = join_all(locks).await;
    let refused: Vec<String> =
        locks.iter().filter_map(|lock| Some(lock.as_ref().err()?.to_string())).collect();
    assert_eq!(refused.len(), 0, "{when}: of 50 keys these can't be locked: {refused:#?}");
    let mut largest = (0, FenceBasis::Majority);
    for guard in locks.into_iter().flatten() {
        largest.0 = largest.0.max(guard.fencing_token().unwrap().get());
        if guard.fence_basis() == Some(FenceBasis::Clock) {
            largest.1 = FenceBasis::Clock;
        }
        guard.release().await;
    }
    largest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_server_may_fail_2_seconds_after_a_restarted_one_votes_again() {
    let fleet = Fleet::start(3).await;
    let redlock = provisioned(&fleet, SHORT).await;

    let (mut last, _) = all_can_be_locked(&redlock, "at first").await;
    fleet.restart(2).await;
    for (restarted, killed) in [(2, 0), (0, 1), (1, 2), (2, 1), (1, 0)] {
        is_restored(&fleet, restarted).await;
        sleep(PROMISED).await;
        fleet.kill(killed);
        let when = format!("{restarted} was restarted, {killed} is away");
        let (next, basis) = all_can_be_locked(&redlock, &when).await;

        assert!(next > last, "{when}: {next} after {last}");
        assert_eq!(basis, FenceBasis::Majority, "{when}");
        last = next;
        fleet.restart(killed).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_server_may_fail_2_seconds_after_two_restarted_ones_vote_again() {
    let fleet = Fleet::start(3).await;
    let redlock = provisioned(&fleet, SHORT).await;

    let (mut last, _) = all_can_be_locked(&redlock, "at first").await;
    for killed in [0, 1, 2] {
        fleet.restart(0).await;
        fleet.restart(1).await;
        is_restored(&fleet, 0).await;
        is_restored(&fleet, 1).await;
        sleep(PROMISED).await;
        fleet.kill(killed);
        let when = format!("0 and 1 were restarted, {killed} is away");

        for expected in [FenceBasis::Clock, FenceBasis::Majority] {
            let (next, basis) = all_can_be_locked(&redlock, &when).await;
            assert!(next > last, "{when}: {next} after {last}");
            assert_eq!(basis, expected, "{when}");
            last = next;
            fleet.eventually_empty(HANG).await;
        }

        fleet.restart(killed).await;
        is_restored(&fleet, killed).await;
        vote(&redlock, 3).await;
    }
}
