//! Jobs in a service, also when it stops. The tests of `redlock run` have further cases of the same
//! acquisition.
#![cfg(feature = "test-util")]

use std::time::Duration;

use redlock_core::testing::Cluster;
use redlock_core::{ErrorKind, LockRequest, Redlock};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// The request of the guide.
fn job(redlock: &Redlock) -> LockRequest {
    redlock.lock("report").min_hold(30 * SECOND).server_wait(60 * SECOND)
}

async fn run(redlock: &Redlock) -> Result<(), ErrorKind> {
    job(redlock).run(async |_| ()).await.map_err(|error| error.kind())
}

/// Servers that have granted a lock, and two instances.
pub(crate) async fn service(servers: usize) -> (Cluster, [Redlock; 2]) {
    let cluster = Cluster::new(servers);
    let instances = [cluster.redlock(), cluster.redlock()];
    for instance in &instances {
        instance.lock("first").wait(60 * SECOND).await.unwrap().release().await;
    }
    (cluster, instances)
}

#[tokio::test(start_paused = true)]
async fn one_instance_runs_a_job_that_is_due_during_a_quarantine() {
    for servers in [1, 3] {
        let (cluster, [one, other]) = service(servers).await;
        cluster.servers().for_each(|server| server.restart());
        sleep(15 * SECOND).await;
        let night: [_; 3] = tokio::join!(run(&one), run(&other), run(&other)).into();
        let count = |result| night.iter().filter(|run| **run == result).count();
        assert_eq!((count(Ok(())), count(Err(ErrorKind::Contended))), (1, 2), "{night:?}");
    }
}

/// The servers restart with their data between two machines that start the job.
#[tokio::test(start_paused = true)]
async fn a_job_is_not_repeated_after_a_restart_that_kept_its_key() {
    let (cluster, [one, other]) = service(1).await;
    assert_eq!(run(&one).await, Ok(()));
    cluster.server(0).restart();
    sleep(5 * SECOND).await;
    assert_eq!(run(&other).await, Err(ErrorKind::Contended));
}

#[tokio::test(start_paused = true)]
async fn a_job_that_reaches_the_servers_too_late_is_skipped_and_leaves_the_key_free() {
    let (cluster, [late, other]) = service(3).await;

    cluster.servers().for_each(|server| server.pause());
    let (skipped, ()) = tokio::join!(job(&late).into_future(), async {
        sleep(20 * SECOND).await;
        cluster.heal();
    });
    let error = skipped.unwrap_err();

    assert!(error.is_unavailable() && error.retry_after().is_none(), "{error:?}");
    assert_eq!(run(&other).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_scheduled_job_never_waits_for_the_holder() {
    let (_cluster, [one, other]) = service(3).await;
    assert_eq!(run(&one).await, Ok(()));
    assert!(job(&other).wait(Duration::MAX).await.unwrap_err().is_contended());
}

#[tokio::test(start_paused = true)]
async fn an_instance_that_stops_leaves_jobs_without_a_lock_to_the_others() {
    let (cluster, [stops, other]) = service(1).await;

    cluster.server(0).restart();
    let began = Instant::now();
    let waits = job(&stops).server_wait(Duration::MAX).into_future();
    let (waited, ()) = tokio::join!(waits, async {
        sleep(5 * SECOND).await;
        stops.finish_jobs().await;
    });

    assert!(waited.unwrap_err().is_closed());
    assert_eq!(began.elapsed(), 5 * SECOND);

    sleep(40 * SECOND).await;
    assert_eq!(run(&stops).await, Err(ErrorKind::Closed));
    assert_eq!(run(&other).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn finish_jobs_waits_for_the_work_and_not_for_the_rest_of_min_hold() {
    let redlock = Redlock::in_memory();

    let _no_job = redlock.lock("other").await.unwrap();
    let running = tokio::spawn(job(&redlock).run(|_| sleep(6 * SECOND)));
    sleep(2 * SECOND).await;
    let began = Instant::now();
    redlock.finish_jobs().await;

    assert_eq!(began.elapsed(), 4 * SECOND);
    running.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn finish_jobs_also_waits_for_a_job_that_begins_while_it_waits() {
    let redlock = Redlock::in_memory();

    let first = tokio::spawn(job(&redlock).run(|_| sleep(7 * SECOND)));
    sleep(SECOND).await;
    let stop = async {
        redlock.finish_jobs().await;
        redlock.shutdown(5 * SECOND).await
    };
    let (closed, later) = tokio::join!(stop, async {
        sleep(3 * SECOND).await;
        // Without `server_wait`, as a rate limit has it. It is not refused.
        redlock.lock("later").min_hold(30 * SECOND).run(|_| sleep(7 * SECOND)).await
    });
    later.unwrap();
    first.await.unwrap().unwrap();

    assert_eq!(closed.left_to_expire, 0);
}

#[tokio::test(start_paused = true)]
async fn finish_jobs_ends_although_workers_keep_taking_locks_with_min_hold() {
    let redlock = Redlock::in_memory();

    for key in ["a", "b"] {
        let redlock = redlock.clone();
        tokio::spawn(async move {
            while redlock.lock(key).min_hold(SECOND).run(|_| sleep(2 * SECOND)).await.is_ok() {}
        });
        sleep(SECOND * 3 / 4).await;
    }
    let began = Instant::now();
    timeout(60 * SECOND, redlock.finish_jobs()).await.unwrap();

    assert!(began.elapsed() <= 2 * 2 * SECOND, "at most two calls: {:?}", began.elapsed());
}

#[test]
fn a_writer_refuses_server_wait() {
    let error = job(&Redlock::in_memory()).write().check().unwrap_err();
    assert!(error.to_string().contains("server_wait = 60s"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn after_a_shutdown_a_key_is_renewed_until_its_guard_is_dropped() {
    for servers in [1, 3] {
        let (cluster, [stops, other]) = service(servers).await;
        let guard = stops.lock("report").await.unwrap();
        assert_eq!(stops.shutdown(5 * SECOND).await.left_to_expire, 1);

        stops.shutdown(5 * SECOND).await;
        drop(stops);
        assert!(guard.is_lost(), "the holder is told to stop");

        sleep(20 * SECOND).await;
        cluster.server(0).restart_empty();
        assert!(other.lock("report").wait(120 * SECOND).await.is_err(), "{servers} servers");
        drop(guard);
        other.lock("report").wait(11 * SECOND).await.unwrap().release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_shutdown_a_key_still_ends_at_its_own_limit() {
    let (_cluster, [stops, other]) = service(3).await;
    let lock = |key| stops.lock(key);

    let _not_renewed = stops.lock("ttl").renew(false).await.unwrap();
    let _limited = lock("max_hold").max_hold(30 * SECOND).await.unwrap();
    let lease = lock("dropped").await.map(|guard| (guard.lease().clone(), guard)).unwrap();
    stops.shutdown(5 * SECOND).await;
    drop(lease.1);
    let held = async || {
        let is_held = async |key| other.inspect(key).await.unwrap().held;
        [is_held("ttl").await, is_held("dropped").await, is_held("max_hold").await]
    };
    sleep(25 * SECOND).await;
    assert_eq!(held().await, [false, false, true]);

    sleep(16 * SECOND).await;
    assert_eq!(held().await, [false; 3]);
}

#[tokio::test(start_paused = true)]
async fn after_a_shutdown_a_key_that_has_run_out_is_not_set_again() {
    let (cluster, [stops, _other]) = service(1).await;

    let _guard = stops.lock("report").await.unwrap();
    stops.shutdown(5 * SECOND).await;
    cluster.server(0).lose_requests(true);
    sleep(15 * SECOND).await;
    cluster.server(0).restart_empty();
    cluster.heal();
    sleep(8 * SECOND).await;

    assert_eq!(cluster.server(0).holder("report"), None);
}

/// The key of a finished job is evicted, and no other machine runs the job. During the first
/// quarantine they skip it with an error.
#[tokio::test(start_paused = true)]
async fn a_job_is_skipped_at_the_first_eviction_and_not_repeated_after_later_ones() {
    for servers in [1, 3] {
        let (cluster, [one, other]) = service(servers).await;
        for second_run in [ErrorKind::Unavailable, ErrorKind::Contended] {
            assert_eq!(run(&one).await, Ok(()));
            cluster.servers().for_each(|server| server.evict());
            sleep(3 * SECOND).await;
            assert_eq!(run(&other).await, Err(second_run));
            sleep(60 * SECOND).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_runs_after_the_first_eviction_if_the_server_has_granted_no_lock_lately() {
    let (cluster, _) = service(1).await;
    sleep(3_600 * SECOND).await;
    cluster.server(0).evict();
    assert_eq!(run(&cluster.redlock()).await, Ok(()));
}

/// An empty server is like a cache on which the first process of a deployment begins its
/// quarantine.
#[tokio::test(start_paused = true)]
async fn an_eviction_during_another_quarantine_skips_a_job_only_if_the_server_has_had_locks() {
    for (has_had_locks, expected) in [(true, Err(ErrorKind::Unavailable)), (false, Ok(()))] {
        let (cluster, [one, _]) = service(1).await;
        let server = cluster.server(0);

        if has_had_locks {
            server.restart()
        } else {
            server.restart_empty()
        }
        sleep(5 * SECOND).await;
        server.evict();

        assert_eq!(run(&one).await, expected);
    }
}

/// In one of these runs, the key expires between the denial and the read of its holder.
#[tokio::test(start_paused = true)]
async fn a_hold_that_ends_during_an_attempt_on_healthy_servers_causes_no_error() {
    for servers in [1, 3] {
        for late in (1_950..2_000).step_by(5) {
            let (cluster, [one, other]) = service(servers).await;
            let short_job = |redlock| job(redlock).ttl(2 * SECOND).min_hold(2 * SECOND);
            drop(short_job(&one).await.unwrap());
            sleep(Duration::from_millis(late)).await;
            cluster.servers().for_each(|server| server.delay(Duration::from_millis(10)));

            let next = short_job(&other).await;

            assert!(next.is_ok(), "{servers} servers, {late} ms late: {next:?}");
        }
    }
}
