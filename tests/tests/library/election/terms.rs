//! Terms begin and end, on simulated servers in virtual time.

use std::future::pending;
use std::time::Duration;

use redlock_core::election::{Role, Term};
use redlock_core::locks::LeaseState;
use redlock_core::testing::Cluster;
use redlock_core::{ErrorKind, Redlock};
use redlock_tests::HANG;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::{PAUSE, SECOND, TTL, candidate};

#[tokio::test(start_paused = true)]
async fn the_output_of_the_work_ends_the_election_and_releases_the_lock() {
    let redlock = Redlock::in_memory();
    let output = redlock.election("mailer").run(|term| async move { term.key().clone() }).await;
    assert_eq!(output.unwrap().as_bytes(), b"mailer");
    assert!(redlock.try_lock("mailer").await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn invalid_options_are_reported_at_once() {
    let redlock = Redlock::in_memory();

    let _leader = redlock.lock("mailer").await.unwrap();
    for election in [
        redlock.election(""),
        redlock.election("mailer").ttl(HANG),
        redlock.election("mailer").label("two words"),
    ] {
        let run = timeout(HANG, election.run(|_term| async {})).await.expect("no retry");
        assert_eq!(run.unwrap_err().kind(), ErrorKind::Invalid);
    }

    assert_eq!(
        redlock.election("").watch().changed().await.unwrap_err().kind(),
        ErrorKind::Invalid
    );
}

#[tokio::test(start_paused = true)]
async fn another_process_leads_within_the_ttl_after_the_leader_has_died() {
    for candidates in 1..=5 {
        let cluster = Cluster::new(3);

        let dies = cluster.redlock().lock("mailer").ttl(TTL).await.unwrap();
        let (sender, mut led) = mpsc::unbounded_channel();
        for _ in 0..candidates {
            let sender = sender.clone();
            let election = cluster.redlock().election("mailer").ttl(TTL);
            tokio::spawn(election.run(move |_term| {
                let _test_is_over = sender.send(Instant::now());
                pending::<()>()
            }));
        }
        sleep(SECOND * fastrand::u32(60..90)).await;
        assert!(led.is_empty());

        // Without its guard the lock is neither renewed nor released.
        let _token = dies.into_token();
        let died = Instant::now();
        let vacant = timeout(HANG, led.recv()).await.unwrap().unwrap() - died;
        assert!(vacant <= TTL + SECOND / 5, "{vacant:?} with {candidates} candidates");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_renewal_keeps_the_term_and_a_missed_one_ends_it_in_time() {
    let cluster = Cluster::new(3);
    let mut candidate = candidate(&cluster.redlock(), "one");

    let mut term = candidate.next_term().await;
    for _ in 0..20 {
        cluster.servers().for_each(|server| server.pause());
        sleep(TTL / 2).await;
        cluster.heal();
        sleep(TTL).await;
        assert_eq!(term.state(), LeaseState::Held);

        cluster.servers().for_each(|server| server.pause());
        let token = term.fencing_token();
        let validity = term.remaining();
        assert!(term.dropped().await <= validity + SECOND / 100);
        cluster.heal();
        term = candidate.next_term().await;
        assert!(term.fencing_token() > token);
    }
}

#[tokio::test(start_paused = true)]
async fn the_election_goes_on_after_a_long_outage() {
    let cluster = Cluster::new(3);
    let mut candidate = candidate(&cluster.redlock(), "one");

    candidate.next_term().await;
    cluster.servers().for_each(|server| server.pause());
    sleep(3600 * SECOND).await;
    assert!(candidate.terms.is_empty());

    let healed = Instant::now();
    cluster.heal();
    candidate.next_term().await;
    assert!(healed.elapsed() <= 2 * PAUSE, "{:?}", healed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_election_goes_on_after_all_servers_lost_their_data() {
    let cluster = Cluster::new(3);
    let redlock = cluster.redlock();
    let mut candidate = candidate(&redlock, "one");

    let term = candidate.next_term().await;
    let token = term.fencing_token();
    cluster.servers().for_each(|server| server.restart_empty());
    term.dropped().await;
    let next = candidate.next_term().await;

    assert!(next.fencing_token() > token);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_resigns_is_replaced_by_the_other_candidate() {
    let cluster = Cluster::new(3);

    let mut first = candidate(&cluster.redlock(), "first");
    let mut second = candidate(&cluster.redlock(), "second");
    let mut term = tokio::select! {
        term = first.next_term() => term,
        term = second.next_term() => {
            (first, second) = (second, first);
            term
        }
    };

    for _ in 0..50 {
        sleep(TTL).await;
        term.resign();
        assert_eq!(term.ensure(Duration::ZERO).unwrap_err().kind(), ErrorKind::Lost);
        assert!(term.dropped().await.is_zero());

        let vacant = Instant::now();
        term = second.next_term().await;
        assert!(vacant.elapsed() < PAUSE, "{:?}", vacant.elapsed());
        assert!(first.terms.is_empty());
        (first, second) = (second, first);
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_candidate_that_resigns_leads_again_after_a_pause() {
    let cluster = Cluster::new(3);
    let mut candidate = candidate(&cluster.redlock(), "one");
    for _ in 0..3 {
        let term = candidate.next_term().await;
        term.resign();
        let resigned = Instant::now();
        let next = candidate.next_term().await;
        assert!(resigned.elapsed() >= PAUSE && resigned.elapsed() < PAUSE + SECOND);
        next.resign();
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_of_ensure_ends_the_term_and_not_the_election() {
    let cluster = Cluster::new(3);
    let mut terms = 0;
    let work = |term: Term| {
        terms += 1;
        let is_first = terms == 1;
        let cluster = cluster.clone();
        async move {
            if is_first {
                cluster.servers().for_each(|server| server.pause());
                sleep(TTL * 9 / 10).await;
                let checked = term.ensure(2 * SECOND);
                cluster.heal();
                checked?;
            }
            term.ensure(2 * SECOND)
        }
    };

    cluster.redlock().election("mailer").run(work).await.unwrap().unwrap();

    assert_eq!(terms, 2);
}

#[tokio::test(start_paused = true)]
async fn an_error_of_ensure_that_no_term_could_avoid_is_returned() {
    let work = |term: Term| async move { term.ensure(TTL) };
    let redlock = Redlock::in_memory();
    let run = timeout(HANG, redlock.election("mailer").ttl(TTL).run(work)).await;
    let output = run.expect("the work returns in its first term").unwrap();
    assert_eq!(output.unwrap_err().kind(), ErrorKind::Expired);
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_the_work_passes_the_leadership_on() {
    let cluster = Cluster::new(3);
    let election = cluster.redlock().election("mailer");

    let leadership = election.watch();
    let panics = tokio::spawn(election.run(|_term| async { panic!("out of stamps") }));
    let panicked: Result<Result<(), _>, _> = panics.await;
    assert!(panicked.unwrap_err().is_panic());
    assert_eq!(leadership.role(), Role::Unknown);

    let start = Instant::now();
    candidate(&cluster.redlock(), "next").next_term().await;
    assert!(start.elapsed() < SECOND);
}

#[tokio::test(start_paused = true)]
async fn dropping_the_election_drops_the_work_and_passes_the_leadership_on() {
    let cluster = Cluster::new(3);
    let mut leader = candidate(&cluster.redlock(), "one");

    let term = leader.next_term().await;
    leader.run.abort();
    assert!(term.dropped().await.is_zero());

    let start = Instant::now();
    candidate(&cluster.redlock(), "next").next_term().await;
    assert!(start.elapsed() < SECOND);
}

#[tokio::test(start_paused = true)]
async fn shutdown_ends_the_election_of_leaders_followers_and_processes_that_pause() {
    let cluster = Cluster::new(3);
    let [leads, follows, pauses] = [(); 3].map(|()| cluster.redlock());
    let mut pausing = candidate(&pauses, "pauses");

    pausing.next_term().await.resign();
    let mut leader = candidate(&leads, "leads");
    let term = leader.next_term().await;
    let follower = candidate(&follows, "follows");

    // The first one still leaves the leadership to others.
    sleep(SECOND / 100).await;
    let mut leadership = follows.election("mailer").watch();
    leadership.changed().await.unwrap();

    for (redlock, run) in [(follows, follower.run), (pauses, pausing.run), (leads, leader.run)] {
        assert_eq!(redlock.shutdown(SECOND).await.unreleased, 0);
        let start = Instant::now();
        let error = timeout(HANG, run).await.unwrap().unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Closed);
        assert!(start.elapsed() < SECOND / 10);
    }

    term.dropped().await;
    assert_eq!(leadership.changed().await.unwrap_err().kind(), ErrorKind::Closed);
}
