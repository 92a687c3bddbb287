//! A key with `min_hold` stays locked for this time, however its guard and its process end.
//!
//! A test can't show that a key is locked at a certain moment, because the machine may be slow. It
//! therefore shows that the next lock is acquired no sooner than `min_hold` after the request for
//! the first one.

use std::assert_matches;
use std::future::IntoFuture;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use redlock_core::config::Safety;
use redlock_core::locks::Released;
use redlock_core::{Config, Guard, Redlock};
use redlock_tests::{
    Fleet, HANG, LONG_TTL, Log, all_answer, clean_command, eventually, own_process, provision,
};
use tokio::time::sleep;
use tracing::Level;

const MIN_HOLD: Duration = Duration::from_secs(3);

/// A TTL that ends within a test. It has room for two server deadlines.
const SHORT: Duration = Duration::from_secs(6);

/// A `min_hold` that outlasts the TTL `SHORT`.
const BEYOND_SHORT: Duration = Duration::from_secs(8);

async fn redlock(fleet: &Fleet, safety: Safety, ttl: Duration) -> Redlock {
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .safety(safety)
        .ttl(ttl)
        .max_ttl(LONG_TTL)
        // Below half of the TTL, and otherwise so long that a busy machine does not matter.
        .server_deadline((ttl * 5 / 12).min(Duration::from_secs(10)));
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    all_answer(&redlock).await;
    redlock
}

/// Waits until the key is free, and checks that this took `min_hold` since the first request.
async fn locks_after_min_hold(redlock: &Redlock, min_hold: Duration, first_requested: Instant) {
    let guard = redlock.lock("job").wait(HANG).await.expect("the key is free in the end");
    let elapsed = first_requested.elapsed();
    assert!(elapsed >= min_hold, "the key was free after {elapsed:?}");
    guard.release().await;
}

/// Locks the key, lets `end` release it, and checks when this process and another one can lock it.
async fn min_hold_outlasts(ttl: Duration, min_hold: Duration, end: impl AsyncFn(Guard)) {
    let fleet = Fleet::start(3).await;
    for safety in [Safety::Plain, Safety::Guarded] {
        let ours = redlock(&fleet, safety, ttl).await;
        let theirs = redlock(&fleet, safety, ttl).await;
        for next in [&ours, &theirs] {
            let requested = Instant::now();
            let guard = ours.lock("job").min_hold(min_hold).await.unwrap();
            end(guard).await;
            locks_after_min_hold(next, min_hold, requested).await;
        }
        fleet.eventually_empty(HANG).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_early_release_keeps_the_key_locked_for_min_hold() {
    min_hold_outlasts(LONG_TTL, MIN_HOLD, async |guard| {
        assert_eq!(guard.release().await, Released::Deferred)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_early_drop_keeps_the_key_locked_for_min_hold() {
    min_hold_outlasts(LONG_TTL, MIN_HOLD, async |guard| drop(guard)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_with_a_short_ttl_stays_locked_for_min_hold() {
    min_hold_outlasts(SHORT, BEYOND_SHORT, async |guard| drop(guard)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_service_keeps_the_key_locked_for_min_hold() {
    let fleet = Fleet::start(3).await;
    for safety in [Safety::Plain, Safety::Guarded] {
        let closes = redlock(&fleet, safety, SHORT).await;
        let other = redlock(&fleet, safety, SHORT).await;

        let requested = Instant::now();
        let guard = closes.lock("job").min_hold(BEYOND_SHORT).await.unwrap();

        assert_eq!(closes.shutdown(HANG).await.unreleased, 0);
        assert_eq!(guard.release().await, Released::Deferred);
        locks_after_min_hold(&other, BEYOND_SHORT, requested).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_service_keeps_the_key_for_the_rest_of_min_hold_and_no_longer() {
    let min_hold = LONG_TTL / 3;
    for (servers, safety) in [(1, Safety::Guarded), (3, Safety::Guarded), (3, Safety::Plain)] {
        let fleet = Fleet::start(servers).await;
        let redlock = redlock(&fleet, safety, LONG_TTL).await;
        let requested = Instant::now();
        let lock = |key| redlock.lock(key).min_hold(min_hold);

        assert_eq!(lock("released").await.unwrap().release().await, Released::Deferred);

        drop(lock("permit").permits(1).await.unwrap());
        drop(redlock.lock_all(["a", "b"]).min_hold(min_hold).await.unwrap());
        let held = lock("held").await.unwrap();
        held.extend(LONG_TTL).await.unwrap();
        drop(held);
        assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);

        for server in &fleet {
            for key in ["released", "permit#0", "a", "b", "held"] {
                let left = server.pttl(key).await.unwrap();
                let least = min_hold - requested.elapsed() - Duration::from_millis(2);
                assert!((least..=min_hold).contains(&left), "{key} in {safety:?}: {left:?}");
            }
        }
    }
}

/// A process that holds the key. It ends when its standard input does.
fn run_job(fleet: &Fleet) -> Child {
    let mut job = clean_command(env!("CARGO_BIN_EXE_run_job"));
    job.arg(MIN_HOLD.as_millis().to_string()).args(fleet.urls());
    let mut job = job.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(job.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "locked\n");
    job
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_that_ends_keeps_the_key_locked_for_min_hold() {
    let fleet = Fleet::start(3).await;
    let other = redlock(&fleet, Safety::Plain, SHORT).await;
    for is_killed in [false, true] {
        let started = Instant::now();
        let mut job = run_job(&fleet);
        if is_killed {
            job.kill().unwrap();
        }
        drop(job.stdin.take());
        assert_eq!(job.wait().unwrap().success(), !is_killed);
        locks_after_min_hold(&other, MIN_HOLD, started).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extension_does_not_end_a_key_before_min_hold() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet, Safety::Plain, LONG_TTL).await;
    let guard = redlock.lock("job").min_hold(LONG_TTL).await.unwrap();
    eventually(HANG, "every vote", async || fleet.total_keys().await == 3).await;
    let validity = guard.extend(LONG_TTL / 4).await.unwrap();

    assert!(validity > LONG_TTL / 2, "{validity:?}");
    for server in &fleet {
        assert!(server.pttl("job").await.unwrap() > LONG_TTL / 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_releases_a_key_before_min_hold() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet, Safety::Guarded, LONG_TTL).await;
    let token = redlock.lock("job").min_hold(LONG_TTL).await.unwrap().into_token();
    assert_eq!(redlock.unlock("job", &token).await.unwrap(), Released::Released);
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_lock_all_releases_its_keys_before_min_hold() {
    let fleet = Fleet::start(3).await;
    let redlock = redlock(&fleet, Safety::Plain, LONG_TTL).await;

    let held = redlock.lock("b").await.unwrap();
    let all = redlock.lock_all(["a", "b"]).min_hold(LONG_TTL).wait(Duration::ZERO);

    assert!(all.await.unwrap_err().is_contended());
    assert_eq!(held.release().await, Released::Released);
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn min_hold_of_several_keys_begins_with_the_last_one() {
    let fleet = Fleet::start(3).await;
    for safety in [Safety::Plain, Safety::Guarded] {
        let ours = redlock(&fleet, safety, SHORT).await;
        let theirs = redlock(&fleet, safety, SHORT).await;
        let held = theirs.lock("last").ttl(LONG_TTL).await.unwrap();
        let all = ours.lock_all(["job", "last"]).min_hold(BEYOND_SHORT).wait(HANG);
        let release = async {
            eventually(HANG, "the first key", async || {
                theirs.inspect("job").await.is_ok_and(|job| job.held)
            })
            .await;
            // The first renewal is later.
            sleep(BEYOND_SHORT / 4).await;
            let released_at = Instant::now();
            held.release().await;
            released_at
        };
        let (guards, requested) = tokio::join!(all.into_future(), release);
        drop(guards.unwrap());
        locks_after_min_hold(&theirs, BEYOND_SHORT, requested).await;
        fleet.eventually_empty(HANG).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hold_beyond_max_ttl_is_on_a_majority_before_the_work_and_no_extension_shortens_it() {
    for servers in [1, 3] {
        let fleet = Fleet::start(servers).await;
        let redlock = redlock(&fleet, Safety::Guarded, LONG_TTL).await;
        let is_stored = async || {
            let mut copies = 0;
            for server in &fleet {
                copies += usize::from(server.pttl("job").await > Some(10 * LONG_TTL));
            }
            copies > servers / 2
        };

        let guard = redlock.lock("job").min_hold(12 * LONG_TTL).await.unwrap();

        assert!(is_stored().await);
        assert!(guard.extend(LONG_TTL).await.unwrap() <= LONG_TTL);
        assert_eq!(guard.release().await, Released::Deferred);
        assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
        assert!(is_stored().await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_a_stopping_process_refuses_is_logged_by_its_name_and_a_taken_one_is_not() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let redlock = Redlock::in_memory();
    let job = |key| redlock.lock(key).name("report").min_hold(MIN_HOLD).server_wait(LONG_TTL);

    job("monday").run(async |_| ()).await.unwrap();
    assert!(job("monday").await.unwrap_err().is_contended());
    assert_eq!(log.lines("job"), [""; 0]);

    redlock.finish_jobs().await;
    assert!(job("tuesday").await.unwrap_err().is_closed());
    let lines = log.lines("scheduled job");
    assert_matches!(&*lines, [line] if line.contains("name=\"report\""), "{}", log.text());
    assert!(!log.text().contains("tuesday"), "{}", log.text());
}
