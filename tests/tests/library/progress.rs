//! A request that waits gets what is free, and is answered in time. All times are virtual.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::try_join_all;
use redlock_core::config::WakeUp::{self, Poll, Push};
use redlock_core::testing::Cluster;
use redlock_tests::progress::Kind::{self, Lock, Permit, Read, Write};
use redlock_tests::progress::{Call, Millis, Process, Request, Workload};
use tokio::time::{Instant, sleep, timeout};

/// Processes that are 1 ms away from one server.
fn workload(wake_ups: &[WakeUp], requests: impl IntoIterator<Item = Request>) -> Workload {
    let processes = wake_ups.iter().map(|&wake_up| Process { distance: 1, wake_up }).collect();
    Workload { servers: 1, minority_dies_at: None, processes, requests: Vec::from_iter(requests) }
}

/// The calls of one run for each seed, all of which keep the bounds.
fn checked(workload: &Workload, seeds: Range<u64>) -> Vec<Call> {
    let calls = |seed| {
        let run = workload.run(seed);
        assert_eq!(run.violations(), [""; 0], "seed {seed} with {:?}", workload.processes);
        run.calls
    };
    seeds.flat_map(calls).collect()
}

fn assert_granted_within(limit: Millis, kind: Kind, calls: &[Call]) {
    let of_kind = calls.iter().filter(|call| call.request.kind == kind);
    let worst = of_kind.max_by_key(|call| (!call.is_granted(), call.waited())).unwrap();
    assert!(worst.is_granted() && worst.waited() <= limit, "{worst:?}");
}

fn every(step: usize, times: Range<Millis>) -> impl Iterator<Item = Millis> {
    times.step_by(step)
}

/// `sim --progress` runs more seeds, and prints the calls of one.
#[test]
fn random_workloads_keep_the_bounds() {
    for seed in 0..30 {
        checked(&Workload::of_seed(seed), seed..seed + 1);
    }
}

#[test]
fn a_seed_determines_its_run() {
    for seed in 0..3 {
        let calls = || format!("{:?}", Workload::of_seed(seed).run(seed).calls);
        assert_eq!(calls(), calls());
    }
}

#[test]
fn a_burst_for_permits_is_answered_when_its_wait_ends() {
    for (permits, requests, wait, hold) in [(2, 12, 14, 2), (2, 12, 0, 1), (5, 200, 1_000, 50)] {
        let burst = vec![Request::new(0, Permit(permits), Some(wait), hold); requests];
        checked(&workload(&[Push], burst), 0..4);
    }
}

#[test]
fn a_busy_process_finds_the_permits_that_another_has_released() {
    for wake_up in [Push, Poll] {
        let other = Request::new(0, Permit(20), None, 100).at([0; 15]);
        let busy = Request::new(1, Permit(20), Some(2_000), 10).at(10..600);
        let mut calls = checked(&workload(&[wake_up; 2], other.chain(busy)), 0..1);
        calls.retain(|call| call.request.at > 500);
        assert_granted_within(10, Permit(20), &calls);
    }
}

#[test]
fn permits_that_are_released_together_are_taken_together() {
    let other = Request::new(0, Permit(100), None, 300).at([0; 100]);
    let waiting = Request::new(1, Permit(100), Some(2_000), 900).at([200; 100]);
    let calls = checked(&workload(&[Push; 2], other.chain(waiting)), 0..1);
    assert_granted_within(130, Permit(100), &calls);
}

#[test]
fn a_dead_server_does_not_hide_a_release() {
    for kind in [Lock(0), Permit(1), Write] {
        // The server dies before it is watched, or meanwhile.
        for dies_at in [0, 2_200] {
            let holder = Request::new(0, kind, None, 2_300).at([0]);
            let waiter = Request::new(1, kind, Some(9_000), 1).at([50]);
            let one = workload(&[Push; 2], holder.chain(waiter));
            let three = Workload { servers: 3, minority_dies_at: Some(dies_at), ..one };
            assert_granted_within(2_400, kind, &checked(&three, 0..6));
        }
    }
}

#[test]
fn a_writer_waits_only_for_the_reads_that_have_begun() {
    for (wake_up, processes) in [(Push, 1), (Poll, 1), (Push, 8), (Poll, 8)] {
        let readers = (0..8).map(|reader| Request {
            at: 100 * reader as Millis,
            loop_until: 8_000,
            ..Request::new(1 + reader % processes, Read, Some(5_000), 1_000)
        });
        let writer = Request::new(0, Write, Some(5_000), 10).at([1_050]);

        let calls = checked(&workload(&[wake_up; 9], readers.chain(writer)), 0..3);

        // A process that has not met the writer yet may hit its free slot once more.
        assert_granted_within(2_200, Write, &calls);
        assert_granted_within(2_500, Read, &calls);
    }
}

#[test]
fn a_flood_of_readers_does_not_starve_a_writer_that_polls() {
    for (wait, hold) in [(Some(0), 20), (Some(0), 200), (Some(1_000), 200), (None, 200)] {
        let flood = |process| Request::new(process, Read, wait, hold).at(every(8, 0..1_500));
        let writer = Request::new(0, Write, Some(5_000), 10).at([300]);
        let calls = checked(&workload(&[Poll; 3], writer.chain(flood(1)).chain(flood(2))), 0..1);
        assert_granted_within(800, Write, &calls);
    }
}

#[test]
fn readers_that_queue_for_slots_do_not_keep_the_writer_key_from_a_writer() {
    let readers = (0..90).map(|reader| Request {
        at: 7 * reader as Millis,
        loop_until: 3_000,
        ..Request::new(1 + reader % 3, Read, Some(5_000), 500)
    });
    let writer = Request::new(0, Write, Some(5_000), 10).at([800, 2_200]);
    let calls = checked(&workload(&[Poll, Push, Push, Push], readers.chain(writer)), 0..2);
    assert_granted_within(1_200, Write, &calls);
}

#[test]
fn readers_do_not_wait_for_each_other_after_a_write() {
    for wake_up in [Push, Poll] {
        let reads = |process| Request::new(process, Read, None, 20).at(every(10, 0..1_000));
        let writer = Request::new(0, Write, Some(1_000), 200).at([100]);
        let workload = workload(&[wake_up; 5], (1..5).flat_map(reads).chain(writer));
        let mut calls = checked(&workload, 0..1);
        calls.retain(|call| call.request.at > 700);
        assert_granted_within(20, Read, &calls);
    }
}

#[test]
fn readers_whose_wait_is_over_are_answered_together() {
    let burst = Request::new(0, Read, Some(100), 10).at([20; 300]);
    let writer = Request::new(1, Write, None, 90).at([0]);
    let calls = checked(&workload(&[Push; 2], writer.chain(burst)), 0..1);
    assert!(calls.iter().all(|call| call.waited() < 120));
}

#[test]
fn a_reader_gets_a_turn_between_the_writers_of_a_process() {
    for (wake_up, process) in [(Push, 0), (Push, 1), (Poll, 1)] {
        let writers = Request { loop_until: 2_500, ..Request::new(0, Write, Some(5_000), 100) };
        let reader = Request::new(process, Read, Some(5_000), 10).at([50]);
        let calls = checked(&workload(&[wake_up; 2], writers.at([0; 2]).chain(reader)), 0..1);
        assert_granted_within(1_300, Read, &calls);
    }
}

#[test]
fn a_rare_visitor_gets_a_busy_key_and_causes_no_refusals() {
    for wake_ups in [[Push, Push], [Push, Poll], [Poll, Poll]] {
        let mut rng = fastrand::Rng::with_seed(0);
        let busy =
            Request::new(0, Lock(0), Some(1_000), 5).at((0..1_100).map(|_| rng.u64(..10_000)));
        let visitor = Request::new(1, Lock(0), Some(2_000), 5).at(every(500, 0..10_000));
        let calls = checked(&workload(&wake_ups, busy.chain(visitor)), 0..1);
        assert_granted_within(1_200, Lock(0), &calls);
    }
}

/// A reader's token on the writer key is that of an ordinary lock, in all versions.
#[tokio::test(start_paused = true)]
async fn a_reader_that_has_died_with_the_writer_key_delays_no_reader() {
    let cluster = Cluster::new(3);
    let process = || cluster.redlock_at(Duration::ZERO, |config| config.max_readers(4)).unwrap();
    let ours = process();
    let theirs = process();
    let _left_behind = theirs.lock("catalog#w").await.unwrap().into_token();
    let mut held = Vec::new();

    for _ in 0..4 {
        held.push(theirs.try_lock("catalog").read().await.unwrap());
    }
    let waiting = tokio::spawn(ours.lock("catalog").read().wait(Duration::MAX).into_future());
    sleep(Duration::from_millis(250)).await;
    held.pop();
    sleep(Duration::from_millis(110)).await;
    assert!(waiting.is_finished());

    waiting.await.unwrap().unwrap().release().await;
    for _ in 0..20 {
        ours.try_lock("catalog").read().await.unwrap().release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_has_died_delays_readers_for_its_ttl() {
    let cluster = Cluster::new(3);
    let ttl = Duration::from_secs(2);
    let ours = cluster.redlock();
    let theirs = cluster.redlock();

    let mut guards = Vec::from_iter(theirs.lock("catalog").write().ttl(ttl).await.unwrap());
    let died = Instant::now();
    assert!(ours.try_lock("catalog").read().await.is_err());

    // Its slots are free, like those whose readers a writer has still waited for.
    let _left_behind = guards.remove(0).into_token();
    drop(guards);
    let denied = ours.try_lock("catalog").read().await.unwrap_err();
    assert!(denied.is_contended() && denied.retry_after() == Some(ttl), "{denied:?}");

    ours.lock("catalog").read().wait(2 * ttl).await.unwrap().release().await;
    assert_eq!(died.elapsed().as_millis() / 100, ttl.as_millis() / 100);
}

#[test]
fn a_writer_that_gives_up_or_is_cancelled_delays_no_later_reader() {
    for (wait, cancel_after) in [(0, None), (200, None), (5_000, Some(200))] {
        let long_read = Request::new(1, Read, None, 1_000).at([0]);
        let writer = Request { cancel_after, ..Request::new(0, Write, Some(wait), 1) }.at([50]);
        let reads = Request::new(1, Read, Some(0), 5).at(every(5, 0..400));
        let mut calls = checked(&workload(&[Push; 2], long_read.chain(writer).chain(reads)), 0..1);
        calls.retain(|call| wait == 0 || call.request.at > 260);
        assert_granted_within(10, Read, &calls);
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_readers_needs_no_queue_a_second_after_a_write() {
    let cluster = Cluster::new(1);
    let readers = cluster.redlock_with(|config| config.max_waiters(4)).unwrap();
    let read = || readers.try_lock("catalog").read().into_future();

    let writer = cluster.redlock().lock("catalog").write().await.unwrap();
    assert!(read().await.is_err());

    writer.release().await;
    sleep(Duration::from_secs(1)).await;
    try_join_all((0..20).map(|_| read())).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_permit_is_granted_soon_after_an_outage() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock_at(Duration::ZERO, |config| config).unwrap();

    redlock.health().await.unwrap();
    cluster.server(0).pause();
    let permit = tokio::spawn(redlock.lock("api").permits(2).wait(Duration::MAX).into_future());
    let denied = redlock.try_lock("api").permits(2).await.unwrap_err();
    assert!(denied.is_unavailable(), "{denied}");

    cluster.heal();
    redlock.lock("other").wait(Duration::MAX).await.unwrap().release().await;
    timeout(Duration::from_millis(200), permit).await.unwrap().unwrap().unwrap().release().await;
}
