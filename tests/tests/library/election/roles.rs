//! Views of an election report the leader, on simulated servers in virtual time.

use redlock_core::election::{Leadership, Role};
use redlock_core::testing::Cluster;
use redlock_tests::HANG;
use tokio::time::{Instant, sleep, timeout};

use super::{Candidate, PAUSE, SECOND, candidate};

fn following(leader: &str) -> Role {
    Role::Following { leader: Some(leader.into()) }
}

async fn reports(leadership: &mut Leadership, role: &Role) {
    while leadership.role() != *role {
        timeout(HANG, leadership.changed()).await.expect("a change").unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn followers_report_the_leader_and_each_change() {
    let cluster = Cluster::new(3);
    let elections = ["one", "two"].map(|label| cluster.redlock().election("mailer").label(label));
    let mut of_one = elections[0].watch();
    // Neither a second view nor a process that is no candidate affects the others.
    let mut of_two = [elections[1].watch(), elections[1].watch()];
    let mut elsewhere = cluster.redlock().election("mailer").watch();
    assert_eq!(elsewhere.changed().await.unwrap(), Role::Following { leader: None });

    let [one, two] = elections;
    let mut one = Candidate::of(one);
    let mut term = one.next_term().await;
    assert_eq!(of_one.role(), Role::Leading);
    assert_eq!(of_one.changed().await.unwrap(), Role::Leading);
    let mut two = Candidate::of(two);
    for leadership in of_two.iter_mut().chain([&mut elsewhere]) {
        assert_eq!(leadership.changed().await.unwrap(), following("one"));
        assert_eq!(leadership.role(), following("one"));
    }

    for _ in 0..10 {
        term.resign();
        term = two.next_term().await;
        let start = Instant::now();
        reports(&mut of_one, &following("two")).await;
        reports(&mut elsewhere, &following("two")).await;
        assert!(start.elapsed() <= 2 * PAUSE);

        for leadership in &mut of_two {
            reports(leadership, &Role::Leading).await;
        }
        term.resign();
        assert!(term.dropped().await.is_zero());

        term = one.next_term().await;
        reports(&mut of_one, &Role::Leading).await;
        assert_ne!(of_two[0].role(), Role::Leading);
    }

    cluster.servers().for_each(|server| server.pause());
    reports(&mut of_two[0], &Role::Unknown).await;
    assert_eq!(of_one.role(), Role::Leading, "the term is still valid");
    reports(&mut of_one, &Role::Unknown).await;
}

#[tokio::test(start_paused = true)]
async fn a_change_of_the_leader_is_reported_if_each_call_is_dropped_early() {
    let cluster = Cluster::new(3);
    cluster.servers().for_each(|server| server.delay(SECOND / 500));
    let mut leadership = cluster.redlock().election("mailer").watch();

    assert_eq!(leadership.changed().await.unwrap(), Role::Following { leader: None });
    assert!(timeout(2 * HANG, leadership.changed()).await.is_err());

    let mut one = candidate(&cluster.redlock(), "one");
    one.next_term().await;
    let start = Instant::now();
    while leadership.role() != following("one") {
        let _dropped_early = timeout(SECOND / 50, leadership.changed()).await;
        assert!(start.elapsed() <= PAUSE, "no change was reported");
    }
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_short_term_is_reported_at_once() {
    let cluster = Cluster::new(3);
    for followed in 0..10 {
        let election = cluster.redlock().election("mailer");
        let mut leadership = election.watch();
        reports(&mut leadership, &Role::Following { leader: None }).await;
        // The pauses between the reads grow while nothing changes.
        assert!(timeout(followed * SECOND, leadership.changed()).await.is_err());
        let term = tokio::spawn(election.run(|_| sleep(SECOND / 10)));
        while leadership.changed().await.unwrap() != Role::Leading {}
        let began = Instant::now();

        let role = leadership.changed().await.unwrap();

        assert_eq!(role, Role::Following { leader: None });
        assert!(began.elapsed() <= SECOND / 9, "{:?}", began.elapsed());
        term.await.unwrap().unwrap();
    }
}
