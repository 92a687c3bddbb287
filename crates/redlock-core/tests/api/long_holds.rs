//! A `min_hold` that is longer than `max_ttl`, which is 30 seconds here.
#![cfg(feature = "test-util")]

use std::time::Duration;

use redlock_core::locks::Released;
use redlock_core::testing::Cluster;
use redlock_core::{Config, ErrorKind, LockRequest, Redlock};
use tokio::time::{sleep, timeout};

use crate::jobs::service;

const SECOND: Duration = Duration::from_secs(1);
const HOLD: Duration = Duration::from_secs(300);

fn job(redlock: &Redlock) -> LockRequest {
    redlock.lock("job").min_hold(HOLD).server_wait(60 * SECOND)
}

async fn run(redlock: &Redlock) -> Result<(), ErrorKind> {
    job(redlock).run(async |_| ()).await.map_err(|error| error.kind())
}

/// Checks that the job can't run until shortly before `rest` has passed, and can run shortly after.
async fn is_held_for(rest: Duration, redlock: &Redlock) {
    sleep(rest - 2 * SECOND).await;
    assert_eq!(run(redlock).await, Err(ErrorKind::Contended));
    sleep(4 * SECOND).await;
    assert_eq!(run(redlock).await, Ok(()));
}

/// The key of a job with a `min_hold` above `max_ttl` stays locked for the hold, even if the job
/// fails, is killed or loses its lock.
#[tokio::test(start_paused = true)]
async fn a_long_hold_outlasts_renewals_and_a_lost_lock_while_the_lease_stays_short() {
    for servers in [1, 3] {
        let (cluster, [one, other]) = service(servers).await;
        let guard = job(&one).await.unwrap();
        sleep(20 * SECOND).await;
        assert!((SECOND..=10 * SECOND).contains(&guard.remaining()));
        assert!(guard.extend(5 * SECOND).await.unwrap() <= 10 * SECOND);

        // Like a killed process, it sends nothing that arrives.
        cluster.servers().for_each(|server| server.lose_requests(true));
        sleep(11 * SECOND).await;
        assert!(guard.is_lost());

        drop(guard);
        sleep(9 * SECOND).await;
        cluster.heal();
        is_held_for(HOLD - 40 * SECOND, &other).await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_lock_in_memory_can_have_a_long_hold() {
    let redlock = Redlock::in_memory();
    let token = redlock.lock("adopted").await.unwrap().into_token();
    let lock = |key| redlock.lock(key).min_hold(HOLD);

    let held = (
        lock("adopted").adopt(&token).await.unwrap(),
        lock("permit").permits(1).await.unwrap(),
        lock("read").read().await.unwrap(),
        lock("written").write().await.unwrap(),
        redlock.lock_all(["a", "b"]).min_hold(HOLD).await.unwrap(),
    );
    sleep(20 * SECOND).await;
    drop(held);

    for (pause, is_free) in [(HOLD - 21 * SECOND, false), (2 * SECOND, true)] {
        sleep(pause).await;
        let found = [
            redlock.try_lock("adopted").await.is_ok(),
            redlock.try_lock("permit").permits(1).await.is_ok(),
            redlock.try_lock("read").write().await.is_ok(),
            redlock.try_lock("written").read().await.is_ok(),
            redlock.try_lock("a").await.is_ok(),
            redlock.try_lock("b").await.is_ok(),
        ];
        assert_eq!(found, [is_free; 6]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_hold_does_not_lengthen_a_quarantine_and_the_job_never_runs_beside_itself() {
    let (cluster, [one, other]) = service(3).await;

    let first = job(&one).await.unwrap();
    sleep(20 * SECOND).await;
    cluster.servers().for_each(|server| server.restart_empty());
    let second = timeout(40 * SECOND, job(&other).into_future()).await;

    assert!(second.is_ok_and(|second| second.is_ok()));
    assert!(first.is_lost());
}

#[tokio::test(start_paused = true)]
async fn a_job_that_outlasts_its_long_hold_frees_the_key_when_it_ends() {
    let (_cluster, [one, other]) = service(3).await;
    let guard = job(&one).await.unwrap();
    sleep(HOLD + 60 * SECOND).await;
    assert_eq!(run(&other).await, Err(ErrorKind::Contended));
    assert_eq!(guard.release().await, Released::Released);
    assert_eq!(run(&other).await, Ok(()));
}

/// The outage begins between the grant and the command that stores the hold.
#[tokio::test(start_paused = true)]
async fn the_work_begins_only_when_its_long_hold_is_stored() {
    for (outage, runs) in [(SECOND, true), (8 * SECOND, false)] {
        let (cluster, [one, other]) = service(1).await;
        let server = cluster.server(0);

        server.delay(Duration::from_millis(20));
        let requested = async { one.try_lock("job").min_hold(HOLD).await.map(|g| g.into_token()) };
        let (locked, ()) = tokio::join!(requested, async {
            let granted = async {
                while server.holder("job").is_none() {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            timeout(SECOND, granted).await.unwrap();
            server.lose_requests(true);
            sleep(outage).await;
            cluster.heal();
        });
        if runs {
            locked.unwrap();
            is_held_for(HOLD, &other).await;
        } else {
            assert!(locked.unwrap_err().is_unavailable());
            sleep(5 * SECOND).await;
            assert_eq!(run(&other).await, Ok(()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_dropped_at_any_moment_leaves_no_long_hold() {
    let (cluster, [one, other]) = service(3).await;
    cluster.servers().for_each(|server| server.delay(Duration::from_millis(10)));
    for millis in (0..).step_by(3) {
        if timeout(Duration::from_millis(millis), job(&one).into_future()).await.is_ok() {
            break;
        }
        sleep(SECOND).await;
        assert!(!other.inspect("job").await.unwrap().held, "dropped after {millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_hold_up_to_max_ttl_is_the_ttl_of_the_lease() {
    let redlock = Cluster::new(1).redlock();
    let guard = redlock.lock("job").wait(60 * SECOND).min_hold(30 * SECOND).await.unwrap();
    assert!(guard.remaining() > 29 * SECOND);
    let short = Redlock::new(Config::memory().max_ttl(10 * SECOND).build().unwrap());
    let guard = short.lock("job").min_hold(30 * SECOND).await.unwrap();
    assert!(guard.remaining() < 10 * SECOND);
}
