//! Every request that waits for a key reports why there is no lock, not only the first one in the
//! queue.

use std::time::Duration;

use futures_util::future::{FutureExt, join_all};
use redlock_core::config::{ConfigBuilder, Safety};
use redlock_core::testing::Cluster;
use redlock_core::{Config, ErrorKind, LockError, Redlock};
use redlock_tests::{Fleet, HANG, RedisServer, all_answer, eventually, provision};
use tokio::time::{Instant, timeout};

const WAIT: Duration = Duration::from_secs(1);

const MODES: [Safety; 2] = [Safety::Plain, Safety::Guarded];

fn settings(fleet: &Fleet, safety: Safety) -> ConfigBuilder {
    let deadline = Duration::from_secs(2);
    Config::servers(fleet.urls())
        .key_prefix("")
        .safety(safety)
        .server_deadline(deadline)
        .label("waiting")
}

/// A client whose servers vote.
async fn redlock(fleet: &Fleet, safety: Safety) -> Redlock {
    let redlock = Redlock::new(settings(fleet, safety).build().unwrap());
    provision(&redlock).await;
    redlock
}

/// The errors of five requests for one key that all wait for a second.
async fn errors_of_five_requests(redlock: &Redlock) -> Vec<LockError> {
    let requests = (0..5).map(|_| redlock.lock("order").wait(WAIT).into_future());
    let all = timeout(HANG, join_all(requests)).await.expect("all requests end");
    all.into_iter().map(Result::unwrap_err).collect()
}

/// Checks that each error reports unavailable servers and the reason.
fn all_report(errors: &[LockError], reason: &str, case: &str) {
    for (number, error) in errors.iter().enumerate() {
        let context = format!("{case}, request {number}: {error}");
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{context}");
        assert!(error.to_string().contains(reason), "{context}");
    }
}

async fn fill(fleet: &Fleet) {
    for server in fleet {
        server.config_set("maxmemory-policy", "noeviction").await;
        server.config_set("maxmemory", "1").await;
    }
}

#[tokio::test]
async fn all_waiting_requests_report_a_quarantine() {
    let fleet = Fleet::start(3).await;
    let redlock = Redlock::new(settings(&fleet, Safety::Guarded).build().unwrap());
    all_answer(&redlock).await;

    let errors = errors_of_five_requests(&redlock).await;
    all_report(&errors, "quarantined", "quarantine");

    for error in errors {
        assert!(error.is_quarantined(), "{error}");
        assert!(error.retry_after() > Some(WAIT), "{:?}", error.retry_after());
    }
}

#[tokio::test]
async fn all_waiting_requests_report_full_servers() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(&fleet, safety).await;
        fill(&fleet).await;
        all_report(&errors_of_five_requests(&redlock).await, "OOM", &format!("{safety:?}"));
    }
}

#[tokio::test]
async fn all_waiting_requests_report_servers_with_another_configuration() {
    let fleet = Fleet::start(3).await;
    let _theirs = redlock(&fleet, Safety::Guarded).await;
    let other = settings(&fleet, Safety::Guarded).fleet("other fleet");
    let redlock = Redlock::new(other.build().unwrap());
    all_report(&errors_of_five_requests(&redlock).await, "CONFIG", "another configuration");
}

#[tokio::test]
async fn all_waiting_requests_report_a_key_of_another_type() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(&fleet, safety).await;
        for server in &fleet {
            server.run(&["RPUSH", "order", "of another program"]).await;
        }
        all_report(&errors_of_five_requests(&redlock).await, "WRONGTYPE", &format!("{safety:?}"));
    }
}

#[tokio::test]
async fn all_waiting_requests_report_dead_or_silent_servers() {
    for safety in MODES {
        for silent in [false, true] {
            let fleet = Fleet::start(3).await;
            let connected = redlock(&fleet, safety).await;
            let fresh = Redlock::new(settings(&fleet, safety).build().unwrap());
            for server in &fleet {
                if silent { server.pause() } else { server.kill() }
            }
            for (redlock, which) in [(connected, "connected"), (fresh, "fresh")] {
                let case = format!("{safety:?}, silent: {silent}, {which}");
                all_report(&errors_of_five_requests(&redlock).await, "no majority", &case);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn requests_that_waited_during_an_outage_get_their_locks_within_two_pauses_of_its_end() {
    let cluster = Cluster::new(3);
    let redlock = cluster.redlock();
    provision(&redlock).await;
    cluster.servers().for_each(|server| server.pause());
    let wait = |key| redlock.lock(format!("order:{key}")).wait(HANG).into_future();
    let waiting = join_all((0..20).map(wait));

    let restores = async {
        tokio::time::sleep(Duration::from_secs(30)).await;
        cluster.heal();
        Instant::now()
    };
    let (locks, restored) = tokio::join!(async { (waiting.await, Instant::now()) }, restores);
    assert!(locks.0.iter().all(Result::is_ok), "{locks:?}");

    // The servers connect after one pause, and the requests try again after another one.
    let (_, pause) = redlock.config().reconnection_interval();
    let latest = restored + 2 * pause + redlock.config().server_deadline();
    assert!(locks.1 <= latest, "{:?}", locks.1 - restored);
}

#[tokio::test]
async fn a_full_wait_queue_reports_the_quarantine_and_not_a_holder() {
    let fleet = Fleet::start(3).await;
    let config = settings(&fleet, Safety::Guarded).max_waiters(2).build().unwrap();
    let redlock = Redlock::new(config);

    let quarantined = redlock.try_lock("order").await.unwrap_err();
    assert!(quarantined.is_quarantined(), "{quarantined}");

    let first = tokio::spawn(redlock.lock("order").wait(HANG).into_future());
    // An answer without waiting proves that the first attempt has failed.
    eventually(HANG, "the first to have failed", async || {
        let answer = redlock.try_lock("order").into_future().now_or_never();
        matches!(answer, Some(Err(error)) if error.is_quarantined())
    })
    .await;
    let waiting: Vec<_> =
        (0..2).map(|_| tokio::spawn(redlock.lock("order").wait(HANG).into_future())).collect();
    tokio::task::yield_now().await;
    let error = redlock.lock("order").wait(HANG).await.unwrap_err();
    assert!(error.is_quarantined(), "{error}");

    for task in waiting.into_iter().chain([first]) {
        task.abort();
    }
}

#[tokio::test]
async fn queued_requests_report_the_holder_in_another_process_and_its_remaining_time() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let here = redlock(&fleet, safety).await;
        let there = redlock(&fleet, safety).await;

        let held = there.lock("order").label("there").await.unwrap();
        let patient = tokio::spawn(here.lock("order").wait(HANG).into_future());
        eventually(HANG, "the first waiter to know the holder", async || {
            let error = here.try_lock("order").await.unwrap_err();
            error.holder() == Some("there")
        })
        .await;
        let left = held.remaining();
        let requests = (0..6).map(|number| {
            let wait = if number % 2 == 0 { Duration::ZERO } else { WAIT / 4 };
            here.lock("order").wait(wait).into_future()
        });

        for error in join_all(requests).await.into_iter().map(Result::unwrap_err) {
            assert_eq!(error.kind(), ErrorKind::Contended);
            assert_eq!(error.holder(), Some("there"));
            let free_in = error.retry_after().unwrap();
            assert!(free_in < left + WAIT && free_in > left / 2, "{free_in:?} of {left:?}");
        }
        held.release().await;
        patient.await.unwrap().unwrap().release().await;
    }
}

#[tokio::test]
async fn a_request_with_a_short_wait_still_reports_the_outcome_of_the_first_attempt() {
    let fleet = Fleet::start(3).await;
    for safety in MODES {
        let redlock = redlock(&fleet, safety).await;

        redlock.lock("order").await.unwrap().release().await;
        fleet.iter().for_each(RedisServer::pause);
        let requests = [0, 1, 20, 100].map(|wait| {
            let wait = Duration::from_millis(wait);
            redlock.lock("order").wait(wait).into_future()
        });

        for error in join_all(requests).await.into_iter().map(Result::unwrap_err) {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{safety:?}: {error}");
        }
        fleet.iter().for_each(RedisServer::resume);
    }
}
