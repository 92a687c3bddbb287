//! A winner has had a bare majority, and then one of its servers has failed.

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::testing::Cluster;
use redlock_core::{ErrorKind, LockRequest, Redlock};
use tokio::time::{Instant, sleep};

use super::{HOURLY, MILLISECOND, NIGHTLY, SECOND, connect, job, machine, run};

fn process(cluster: &Cluster, label: &str, safety: Safety) -> Redlock {
    cluster.redlock_with(|builder| machine(builder, label).safety(safety)).unwrap()
}

/// Runs a job of a new process, which does not reach the server `missed`.
async fn run_without(cluster: &Cluster, missed: usize, request: LockRequest) {
    cluster.server(missed).refuse_connections(true);
    assert_eq!(run(request).await, Ok(()));
    cluster.server(missed).refuse_connections(false);
}

/// Returns the results of a new process and of a running one, each of which starts the job `late`
/// after a winner whose key only one server still shows.
async fn losers(
    request: impl Fn(&Redlock) -> LockRequest,
    safety: Safety,
    late: Duration,
) -> [Result<(), ErrorKind>; 2] {
    let loser = async |is_running| {
        let cluster = Cluster::new(3);
        run_without(&cluster, 2, request(&process(&cluster, "winner", safety))).await;
        sleep(late).await;
        let loser = process(&cluster, "loser", safety);
        if is_running {
            connect(&loser).await;
        }
        cluster.server(0).pause();
        run(request(&loser)).await
    };
    [loser(false).await, loser(true).await]
}

#[tokio::test(start_paused = true)]
async fn a_loser_skips_the_job_quietly_at_any_second_of_the_hold() {
    for safety in [Safety::Guarded, Safety::Plain] {
        for late in 0..30 {
            let results = losers(|redlock| job(redlock, NIGHTLY), safety, late * SECOND).await;
            assert_eq!(results, [Err(ErrorKind::Contended); 2], "{safety:?}, {late} s late");
        }
    }
}

/// A later loser may get the permit, because one request for a permit makes several attempts.
#[tokio::test(start_paused = true)]
async fn a_loser_of_the_only_permit_skips_the_job_quietly() {
    for late in 0..=24 {
        let permit = |redlock: &Redlock| job(redlock, NIGHTLY).permits(1);
        let results = losers(permit, Safety::Guarded, late * SECOND).await;
        assert_eq!(results, [Err(ErrorKind::Contended); 2], "{late} s late");
    }
}

#[tokio::test(start_paused = true)]
async fn the_hourly_job_reports_no_error_up_to_the_end_of_the_hold() {
    for safety in [Safety::Guarded, Safety::Plain] {
        for left in (1..=40).chain([600, 3_300]) {
            let late = HOURLY - left * SECOND;
            let results = losers(|redlock| job(redlock, HOURLY), safety, late).await;
            assert_eq!(results, [Err(ErrorKind::Contended); 2], "{safety:?}, {left} s left");
        }
    }
}

/// The attempt of one loser leaves a key that expires long after the key of the winner.
#[tokio::test(start_paused = true)]
async fn late_losers_do_not_hide_the_end_of_the_hold_from_each_other() {
    for late in 20..29 {
        let cluster = Cluster::new(3);
        let start = |label| job(&process(&cluster, label, Safety::Guarded), NIGHTLY);
        run_without(&cluster, 2, start("winner")).await;
        sleep(late * SECOND).await;
        cluster.server(0).pause();

        let results = tokio::join!(run(start("one")), async {
            sleep(100 * MILLISECOND).await;
            run(start("other")).await
        });

        assert_eq!(<[_; 2]>::from(results), [Err(ErrorKind::Contended); 2], "{late} s late");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stall_during_the_retries_does_not_let_a_loser_outwait_the_hold() {
    let cluster = Cluster::new(3);
    let start = |label| job(&process(&cluster, label, Safety::Guarded), NIGHTLY);
    run_without(&cluster, 2, start("winner")).await;
    sleep(20 * SECOND).await;
    cluster.server(0).pause();

    let (result, ()) = tokio::join!(run(start("loser")), async {
        sleep(5 * SECOND).await;
        cluster.server(1).pause();
        sleep(6 * SECOND).await;
        cluster.heal();
    });

    assert_eq!(result, Err(ErrorKind::Contended));
    assert_eq!(run(start("next")).await, Ok(()), "the loser has left the key free");
}

/// Two servers have the keys of different machines, and only the silent server could tell whether
/// one of them has won.
#[tokio::test(start_paused = true)]
async fn a_doubt_that_remains_is_reported_after_half_of_the_hold_or_ten_seconds() {
    for (hold, limit) in [(12, 6), (30, 10)] {
        for has_permits in [false, true] {
            let cluster = Cluster::new(3);
            let start = |label, hold| {
                let request = job(&process(&cluster, label, Safety::Plain), hold);
                if has_permits { request.permits(1) } else { request }
            };
            run_without(&cluster, 1, start("one", NIGHTLY)).await;
            cluster.server(0).flush();
            run_without(&cluster, 2, start("other", NIGHTLY)).await;
            cluster.server(0).pause();

            let began = Instant::now();
            let error = start("third", hold * SECOND).await.unwrap_err();

            assert!(error.is_unavailable(), "{error}");
            assert_eq!(error.retry_after(), None);
            let waited = began.elapsed();
            assert!(waited > (limit - 1) * SECOND && waited <= limit * SECOND, "{waited:?}");
        }
    }
}
