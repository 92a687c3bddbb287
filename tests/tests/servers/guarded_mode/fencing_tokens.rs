//! Fencing tokens are larger for every later lock of a key.

use std::collections::HashSet;

use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_core::clock::{Clock, Moment, SystemClock};
use redlock_core::fencing::FenceBasis;
use redlock_tests::{Fleet, HANG, LONG_TTL, eventually};

use super::{SHORT, provisioned, redlock, settings};

async fn token(redlock: &Redlock, key: &str) -> u64 {
    let guard = redlock.lock(key).renew(false).wait(HANG).await.unwrap();
    let token = guard.fencing_token().expect("guarded locks have one").get();
    guard.release().await;
    token
}

/// A wall clock with this error in microseconds.
#[derive(Debug)]
struct Wrong(SystemClock, i64);

impl Clock for Wrong {
    fn now(&self) -> Moment {
        self.0.now()
    }

    fn unix_micros(&self) -> u64 {
        self.0.unix_micros().saturating_add_signed(self.1)
    }
}

fn wrong_by(fleet: &Fleet, micros: i64) -> Redlock {
    let clock = Wrong(SystemClock::new(), micros);
    Redlock::new(settings(&fleet.urls(), LONG_TTL).clock(clock).build().unwrap())
}

#[tokio::test]
async fn later_locks_have_larger_fencing_tokens_even_with_wrong_clocks() {
    const DAY: i64 = 24 * 60 * 60 * 1_000_000;
    let fleet = Fleet::start(3).await;
    let right = provisioned(&fleet, LONG_TTL).await;
    let holders =
        [right, wrong_by(&fleet, DAY), wrong_by(&fleet, -DAY), wrong_by(&fleet, i64::MIN)];
    let mut last = 0;

    for round in 0..40 {
        let next = token(&holders[round % 4], "order").await;
        assert!(next > last, "{next} after {last}");
        last = next;
    }

    assert!(last < 1 << 53, "{last} does not survive JSON");
}

/// The first lock of a process proposes a small number, because it does not know the time on the
/// servers yet.
#[tokio::test]
async fn provisioned_servers_continue_above_the_tokens_of_the_servers_that_they_replace() {
    let mut last = 0;
    for servers in [1, 1, 3, 1] {
        let fleet = Fleet::start(servers).await;
        provisioned(&fleet, LONG_TTL).await.shutdown(HANG).await;
        let job = redlock(&fleet, LONG_TTL);

        let first = token(&job, "order").await;
        assert!(first > last, "{first} after {last}");

        last = token(&job, "order").await;
        // A token may be ahead of the clock by the time of a round trip.
        let has_passed = async || SystemClock::new().unix_micros() > last + 500_000;
        eventually(HANG, "the time of the last token", has_passed).await;
    }
}

#[tokio::test]
async fn a_lock_of_a_frequently_used_key_needs_one_round_trip() {
    let fleet = Fleet::start(3).await;
    let redlock = provisioned(&fleet, LONG_TTL).await;

    token(&redlock, "order").await;
    fleet.eventually_empty(HANG).await;

    fleet.reset_stats().await;
    for _ in 0..20 {
        token(&redlock, "order").await;
    }
    redlock.shutdown(HANG).await;
    let commands = fleet.commands().await;

    // A lock is a SET and a ZADD on each of three servers. A release is a script with a GET, or the
    // compare-and-delete command of newer servers. A second ZADD would be a second round trip. Two
    // locks in a batch share one.
    let releases = ["get", "delex", "delifeq"].iter().filter_map(|name| commands.get(*name));
    assert_eq!(commands["set"], 60, "{commands:?}");
    assert_eq!(releases.sum::<u64>(), 60, "{commands:?}");
    assert!(commands["zadd"] <= 60, "{commands:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_tasks_and_handles_never_get_the_same_fencing_token() {
    let fleet = Fleet::start(3).await;
    let one = provisioned(&fleet, LONG_TTL).await;
    let handles = [one, redlock(&fleet, LONG_TTL), wrong_by(&fleet, 5_000_000)];
    let one_after_another = |redlock: Redlock| async move {
        let mut tokens = Vec::new();
        for _ in 0..40 {
            tokens.push(token(&redlock, "order").await);
        }
        tokens
    };

    let tokens = join_all(handles.map(one_after_another)).await;

    for own in &tokens {
        assert!(own.is_sorted_by(|earlier, later| earlier < later), "{own:?}");
    }
    let all: HashSet<u64> = tokens.iter().flatten().copied().collect();
    assert_eq!(all.len(), 120, "two locks had the same token");
}

#[tokio::test]
async fn after_a_loss_of_counters_only_the_first_lock_is_ordered_by_clocks() {
    let fleet = Fleet::start(3).await;
    let redlock = Redlock::connect(settings(&fleet.urls(), SHORT).build().unwrap()).await.unwrap();
    let basis = async || {
        let guard = redlock.lock("order").wait(HANG).await.unwrap();
        let token = guard.fencing_token().unwrap();
        let basis = guard.fence_basis().unwrap();
        guard.release().await;
        (token, basis)
    };
    let (first, clock) = basis().await;

    assert_eq!(clock, FenceBasis::Clock);

    // A majority took part in that lock, but the third server may have answered late.
    let second = eventually(HANG, "a lock that only needs a majority", async || {
        let (token, basis) = basis().await;
        (basis == FenceBasis::Majority).then_some(token)
    })
    .await;
    assert!(second > first);

    // One server loses its counters, and the other two restore them.
    fleet.restart(0).await;
    redlock.lock("wait").wait(HANG).await.unwrap().release().await;
    // The first lock that includes a restored server may depend on clocks, as its counters do.
    let third = eventually(HANG, "a lock that only needs a majority", async || {
        let (token, basis) = basis().await;
        assert!(token > second, "{token} after {second}");
        (basis == FenceBasis::Majority).then_some(token)
    })
    .await;
    assert!(third > second);
}

/// One of three servers has lost its counters, and one is suspended. The suspended one may have the
/// larger counter.
#[tokio::test]
async fn no_lock_is_granted_while_neither_a_majority_has_its_counters_nor_a_majority_lost_them() {
    let fleet = Fleet::start(3).await;
    let redlock = provisioned(&fleet, SHORT).await;

    let first = token(&redlock, "order").await;
    fleet.pause(2);
    fleet.restart(0).await;
    // The key can be locked only after the third server is back, regardless of the quarantine of
    // the first.
    let error = redlock.lock("order").wait(3 * SHORT).await.unwrap_err();
    assert!(error.is_unavailable(), "{error}");

    fleet.resume(2);
    let next = eventually(HANG, "the third to be back", async || {
        let guard = redlock.try_lock("order").await.map_err(|error| error.to_string())?;
        assert_eq!(guard.fence_basis(), Some(FenceBasis::Majority));
        Ok::<_, String>(guard.fencing_token().unwrap().get())
    })
    .await;
    assert!(next > first, "{next} after {first}");
}

#[tokio::test]
async fn the_data_on_a_server_besides_locks_is_bounded() {
    let fleet = Fleet::start(1).await;
    let redlock = provisioned(&fleet, LONG_TTL).await;
    let lock = |number: usize| {
        let redlock = redlock.clone();
        async move { token(&redlock, &format!("order:{number}")).await }
    };
    for batch in 0..40 {
        join_all((0..200).map(|number| lock(200 * batch + number))).await;
    }
    let mut connection = fleet[0].connection().await;

    let counters: usize =
        redis::cmd("ZCARD").arg("{redlock}:fence").query_async(&mut connection).await.unwrap();
    assert_eq!(counters, 1024);

    let mut bytes = 0;
    for key in ["{redlock}:node", "{redlock}:fence"] {
        let mut usage = redis::cmd("MEMORY");
        usage.arg("USAGE").arg(key).arg("SAMPLES").arg(0);
        bytes += usage.query_async::<usize>(&mut connection).await.unwrap();
    }
    assert!(bytes < 150_000, "{bytes} bytes");
}
