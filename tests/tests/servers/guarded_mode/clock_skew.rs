//! With `max_clock_skew`, servers with a wrong wall clock do not vote, because they expire keys too
//! early or too late.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlock_core::clock::{Clock, Moment, SystemClock};
use redlock_core::config::ConfigBuilder;
use redlock_core::status::ServerAnswer;
use redlock_core::testing::Cluster;
use redlock_core::{Config, Guard, Redlock};
use redlock_tests::{
    FakeServer, Fleet, HANG, LONG_TTL, Proxy, RedisServer, Reply, all_vote, eventually, provision,
};
use tokio::time::{Instant, sleep, sleep_until};

use super::settings;

/// Longer than a command takes on a busy machine. The clock is set by more.
const SKEW: Duration = Duration::from_secs(2);

/// Longer than the time to live, so that the key expires immediately.
const JUMP_MILLIS: i64 = 2 * LONG_TTL.as_millis() as i64;

async fn fleet() -> Fleet {
    Fleet::start_with(3, RedisServer::options().own_clock()).await
}

fn builder(fleet: &Fleet) -> ConfigBuilder {
    settings(&fleet.urls(), LONG_TTL)
}

fn with_skew_check(fleet: &Fleet) -> Redlock {
    Redlock::new(builder(fleet).max_clock_skew(SKEW).build().unwrap())
}

/// A lock on two of three servers. The clock of one of them is set forward, and the key expires
/// there.
async fn lock_that_expires_early(fleet: &Fleet, holder: &Redlock) -> Guard {
    provision(holder).await;
    let guard = holder.lock("order").await.unwrap();
    eventually(HANG, "all three to have the key", async || fleet.total_keys().await == 3).await;
    fleet[2].delete("order").await;
    fleet[0].set_clock(JUMP_MILLIS);
    eventually(HANG, "the key to expire", async || fleet[0].keys().await.is_empty()).await;
    guard
}

fn is_skewed(error: &redlock_core::LockError) -> bool {
    let ahead = |answer: &ServerAnswer| match answer {
        ServerAnswer::Skewed { ahead: true, by } => *by > SKEW,
        _ => false,
    };
    error.servers().first().is_some_and(|report| ahead(&report.answer))
}

#[tokio::test]
async fn max_clock_skew_prevents_a_second_lock_while_a_clock_is_ahead_and_after_it_was_corrected() {
    let fleet = fleet().await;
    let holder = with_skew_check(&fleet);
    let guard = lock_that_expires_early(&fleet, &holder).await;
    let rival = with_skew_check(&fleet);
    let error = eventually(HANG, "the clock to be noticed", async || {
        let error = rival.try_lock("order").await.err().ok_or("a second lock was granted")?;
        if is_skewed(&error) { Ok(error) } else { Err(error.to_string()) }
    })
    .await;
    assert!(error.to_string().contains("ahead of ours, see max_clock_skew"), "{error}");

    fleet[0].set_clock(0);
    // It may have expired locks in the meantime.
    let ready_in = quarantined_first(&rival).await;
    assert!(ready_in > LONG_TTL - HANG, "{ready_in:?}");
    assert!(!guard.is_lost());
}

/// No lock is requested while the clock is wrong, so the periodic look at the server has to detect
/// it.
#[tokio::test]
async fn the_quarantine_after_a_restart_with_a_wrong_clock_restarts_when_the_clock_is_corrected() {
    let fleet = fleet().await;
    let holder = with_skew_check(&fleet);
    provision(&holder).await;

    let guard = holder.lock("order").await.unwrap();
    eventually(HANG, "all three to have the key", async || fleet.total_keys().await == 3).await;
    fleet[2].delete("order").await;
    fleet[0].set_clock(-JUMP_MILLIS);
    fleet.restart(0).await;
    eventually(HANG, "the quarantine to begin", async || {
        let mut connection = fleet[0].connection().await;
        let mut ask = redis::cmd("HGET");
        ask.arg("{redlock}:node").arg("why");
        let why: Option<String> = ask.query_async(&mut connection).await.unwrap();
        why.as_deref() == Some("clock")
    })
    .await;
    fleet[0].set_clock(0);
    let rival = with_skew_check(&fleet);
    let ready_in = quarantined_first(&rival).await;

    assert!(ready_in > LONG_TTL - HANG, "{ready_in:?}");
    assert!(!guard.is_lost());
}

/// The other two servers decide each vote before the server with the wrong clock has answered.
#[tokio::test]
async fn a_wrong_clock_is_detected_in_an_answer_that_arrives_after_the_decision() {
    let fleet = fleet().await;
    let proxy = Proxy::in_front_of(&fleet[0]).await;
    let urls = [proxy.url(), fleet[1].url(), fleet[2].url()];
    let make = || settings(&urls, LONG_TTL).fleet("clocks").max_clock_skew(SKEW).build().unwrap();
    let holder = Redlock::new(make());
    provision(&holder).await;

    let guard = holder.lock("order").await.unwrap();
    eventually(HANG, "all three to have the key", async || fleet.total_keys().await == 3).await;
    fleet[2].delete("order").await;
    proxy.delay_replies(Duration::from_millis(200));
    fleet[0].set_clock(JUMP_MILLIS);
    holder.lock("another").await.unwrap().release().await;
    eventually(HANG, "the server to be closed", async || {
        let mut connection = fleet[0].connection().await;
        let mut ask = redis::cmd("HGET");
        ask.arg("{redlock}:node").arg("why");
        let why: Option<String> = ask.query_async(&mut connection).await.unwrap();
        why.as_deref() == Some("clock")
    })
    .await;
    fleet[0].set_clock(0);
    let rival = Redlock::new(make());
    let ready_in = quarantined_first(&rival).await;

    assert!(ready_in > LONG_TTL - HANG, "{ready_in:?}");
    assert!(!guard.is_lost());
}

async fn quarantined_first(redlock: &Redlock) -> Duration {
    eventually(HANG, "the first to be in quarantine", async || {
        let error = redlock.try_lock("order").await.err().ok_or("a second lock was granted")?;
        match error.servers().first().map(|report| &report.answer) {
            Some(ServerAnswer::Quarantined { ready_in }) => Ok(*ready_in),
            _ => Err(error.to_string()),
        }
    })
    .await
}

/// Without the setting two hold the same lock.
#[tokio::test]
async fn without_max_clock_skew_a_clock_that_is_set_forward_allows_a_second_lock() {
    let fleet = fleet().await;
    let holder = Redlock::new(builder(&fleet).build().unwrap());
    let guard = lock_that_expires_early(&fleet, &holder).await;
    let rival = Redlock::new(builder(&fleet).build().unwrap());
    let second = eventually(HANG, "a second lock", async || rival.try_lock("order").await).await;
    assert!(!guard.is_lost() && !second.is_lost());
}

#[tokio::test]
async fn a_server_with_a_wrong_clock_prevents_no_lock_and_confirms_no_extension() {
    for ahead in [-JUMP_MILLIS, JUMP_MILLIS] {
        let fleet = fleet().await;
        let redlock = with_skew_check(&fleet);
        provision(&redlock).await;

        fleet[0].set_clock(ahead);
        let guard =
            eventually(HANG, "a lock of the others", async || redlock.try_lock("order").await)
                .await;
        fleet.kill(1);
        eventually(HANG, "an extension to fail", async || guard.extend(LONG_TTL).await.is_err())
            .await;
        let error = redlock.try_lock("another").await.unwrap_err();

        assert!(error.is_unavailable(), "{error}");
        assert!(!guard.is_lost(), "the old validity remains");
    }
}

#[derive(Debug)]
struct WrongClock(SystemClock);

impl Clock for WrongClock {
    fn now(&self) -> Moment {
        self.0.now()
    }

    fn unix_micros(&self) -> u64 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        u64::try_from((now + 2 * LONG_TTL).as_micros()).unwrap()
    }
}

#[tokio::test]
async fn a_client_with_a_wrong_clock_gets_no_lock_and_does_not_affect_other_clients() {
    let fleet = fleet().await;
    let right = with_skew_check(&fleet);
    provision(&right).await;
    let wrong: Config =
        builder(&fleet).max_clock_skew(SKEW).clock(WrongClock(SystemClock::new())).build().unwrap();
    let wrong = Redlock::new(wrong);
    let behind =
        |answer: &ServerAnswer| matches!(answer, ServerAnswer::Skewed { ahead: false, .. });

    eventually(HANG, "all three to disagree", async || {
        let error = wrong.try_lock("order").await.unwrap_err();
        error.is_unavailable() && error.servers().iter().filter(|n| behind(&n.answer)).count() == 3
    })
    .await;

    eventually(HANG, "a lock", async || right.try_lock("order").await).await.release().await;
}

/// The clock is right again when the state of the server is next read.
#[tokio::test]
async fn a_clock_that_is_ahead_for_one_batch_causes_a_quarantine() {
    let fleet = Fleet::start(3).await;
    let is_ahead = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&is_ahead);
    let first = FakeServer::in_front_of(&fleet[0], move |command| {
        let jumps = command.name() == "TIME" && shared.swap(false, Ordering::SeqCst);
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 60;
        let time = [seconds, 0].map(|part| Reply::Bulk(part.to_string()));
        jumps.then(|| Reply::Array(time.into()))
    });
    let urls = [first.url(), fleet[1].url(), fleet[2].url()];
    let config = settings(&urls, LONG_TTL).server_deadline(HANG);
    let redlock = Redlock::new(config.max_clock_skew(Duration::from_secs(50)).build().unwrap());
    provision(&redlock).await;
    all_vote(&redlock).await;
    // The other two servers disagree, so the attempt waits for all three answers.
    fleet[1].set_foreign("order", "another process", LONG_TTL).await;

    is_ahead.store(true, Ordering::SeqCst);
    redlock.try_lock("order").await.unwrap_err();

    eventually(HANG, "the quarantine to begin", async || {
        let why: Option<String> = fleet[0].try_run("HGET {redlock}:node why").await.unwrap();
        why.as_deref() == Some("clock")
    })
    .await;
}

fn simulated_process(cluster: &Cluster, skew: Duration) -> Redlock {
    let set = |config: ConfigBuilder| {
        let config = config.ttl(Duration::from_secs(10)).server_deadline(Duration::from_secs(1));
        config.max_clock_skew(skew)
    };
    cluster.redlock_with(set).unwrap()
}

/// A lock that the third server lacks, so that the first server decides the attempt of a rival.
async fn lock_on_two_servers(cluster: &Cluster, holder: &Redlock) -> Guard {
    cluster.server(2).lose_requests(true);
    let guard = holder.try_lock("order").renew(false).await.unwrap();
    sleep(Duration::from_millis(1)).await;
    cluster.server(2).lose_requests(false);
    guard
}

/// The replies are the same as those of a server with the right time that stalls for 800 ms.
#[tokio::test(start_paused = true)]
async fn a_clock_that_is_ahead_by_less_than_the_round_trip_causes_a_quarantine() {
    let cluster = Cluster::new(3);
    let server = cluster.server(0);
    let holder = simulated_process(&cluster, Duration::from_millis(50));
    let rival = simulated_process(&cluster, Duration::from_millis(50));
    all_vote(&holder).await;
    let began = Instant::now();
    let guard = lock_on_two_servers(&cluster, &holder).await;
    all_vote(&rival).await;

    sleep(Duration::from_secs(5)).await;
    server.delay(Duration::from_millis(400));
    server.step_clock(400_000);
    rival.try_lock("order").await.unwrap_err();
    sleep_until(began + Duration::from_millis(9_610)).await;
    assert_eq!(server.holder("order"), None);
    server.step_clock(-400_000);
    server.heal();

    assert!(!guard.is_lost());
    assert!(!server.votes(), "it has dropped the key of a valid lease");
}

#[tokio::test(start_paused = true)]
async fn a_stall_causes_a_quarantine_only_if_it_is_longer_than_max_clock_skew() {
    for (skew, votes) in [(50, false), (500, true)] {
        let cluster = Cluster::new(3);
        let holder = simulated_process(&cluster, Duration::from_millis(skew));
        let rival = simulated_process(&cluster, Duration::from_millis(skew));
        all_vote(&holder).await;
        let _guard = lock_on_two_servers(&cluster, &holder).await;
        all_vote(&rival).await;

        cluster.server(0).pause();
        let stall = async {
            sleep(Duration::from_millis(200)).await;
            cluster.server(0).resume();
        };
        let (denied, ()) = tokio::join!(rival.try_lock("order").into_future(), stall);
        sleep(Duration::from_secs(1)).await;

        assert_eq!(cluster.server(0).votes(), votes, "with {skew} ms: {denied:?}");
    }
}
