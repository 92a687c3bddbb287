//! Terms on real servers, and a leader whose runtime stalls.

use std::future::pending;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use redlock_core::election::Term;
use redlock_core::status::Provisioned;
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{Fleet, HANG, Proxy, eventually, provision};
use tokio::runtime;
use tokio::sync::mpsc;
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::{sleep, timeout};

use super::candidate;

/// So long that the short TTL makes no speed test of a lock.
const SERVER_DEADLINE: Duration = Duration::from_secs(2);

/// Also the time of a quarantine. It has room for two server deadlines.
const SHORT: Duration = Duration::from_secs(6);

fn redlock(urls: &[String]) -> Redlock {
    let config = Config::servers(urls)
        .key_prefix("")
        .ttl(SHORT)
        .max_ttl(SHORT)
        .server_deadline(SERVER_DEADLINE);
    Redlock::new(config.build().unwrap())
}

async fn provisioned(fleet: &Fleet) -> Redlock {
    let redlock = redlock(&fleet.urls());
    assert_eq!(provision(&redlock).await, Provisioned::New);
    redlock
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_term_lasts_through_a_rolling_restart_of_all_servers() {
    let fleet = Fleet::start(3).await;
    let mut leader = candidate(&provisioned(&fleet).await, "leads");
    let term = leader.next_term().await;
    let mut follower = candidate(&redlock(&fleet.urls()), "follows");

    for server in &fleet {
        server.restart().await;
        eventually(HANG, "a renewal to set the key again", async || {
            assert!(!term.is_lost(), "{:?}", term.state());
            server.get("mailer").await.as_deref() == Some(term.token().as_str())
        })
        .await;
    }

    assert!(leader.terms.is_empty() && follower.terms.is_empty());

    leader.run.abort();
    assert!(follower.next_term().await.fencing_token() > term.fencing_token());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_election_goes_on_after_all_servers_were_killed_and_restarted() {
    let fleet = Fleet::start(3).await;
    let mut candidate = candidate(&provisioned(&fleet).await, "leads");

    let term = candidate.next_term().await;
    let token = term.fencing_token();
    (0..3).for_each(|server| fleet.kill(server));
    term.dropped().await;
    for server in &fleet {
        server.restart().await;
    }

    assert!(candidate.next_term().await.fencing_token() > token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_leader_does_not_continue_its_work_after_another_one_leads() {
    let fleet = Fleet::start(3).await;
    let other = provisioned(&fleet).await;
    let (sender, mut terms) = mpsc::unbounded_channel();
    let (resume, resumed) = channel::<()>();
    let urls = fleet.urls();

    let leader = thread::spawn(move || {
        let work = async |term: Term| {
            sender.send(term.clone()).unwrap();
            // Stalls the whole runtime.
            let _resumed = resumed.recv();
            yield_now().await;
            term.fencing_token()
        };
        let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { redlock(&urls).election("mailer").run(work).await.unwrap() })
    });
    let mut next_term = async || timeout(HANG, terms.recv()).await.unwrap().unwrap();

    let stalled = next_term().await;
    // Its lease is renewed all the same.
    for server in &fleet {
        server.delete("mailer").await;
    }
    let mut rival = candidate(&other, "rival");
    let term = rival.next_term().await;
    assert!(term.fencing_token() > stalled.fencing_token());
    eventually(HANG, "the loss", async || stalled.is_lost()).await;

    drop(resume);
    rival.run.abort();
    let next = next_term().await;
    assert!(next.fencing_token() > term.fencing_token());
    let worked = spawn_blocking(|| leader.join().unwrap()).await.unwrap();
    assert_eq!(worked, next.fencing_token(), "the work of the stalled term returned");
    assert_eq!(stalled.ensure(Duration::ZERO).unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_candidate_leads_once_if_every_leader_resigns() {
    let fleet = Fleet::start(3).await;
    provisioned(&fleet).await;
    let (sender, mut leaders) = mpsc::unbounded_channel();
    for label in ["one", "two", "three"] {
        // A long pause after a term, so that a slow machine does not matter.
        let pause = Duration::from_secs(20);
        let config =
            Config::servers(fleet.urls()).key_prefix("").ttl(pause).retry_interval(pause, pause);
        let config = config.server_deadline(Duration::from_secs(5)).label(label);
        let redlock = Redlock::new(config.build().unwrap());
        let sender = sender.clone();
        tokio::spawn(redlock.election("mailer").run(move |term| {
            let _test_is_over = sender.send(term.token().label().to_owned());
            term.resign();
            pending::<()>()
        }));
    }
    let mut led = Vec::new();

    for _ in 0..3 {
        led.push(timeout(HANG, leaders.recv()).await.unwrap().unwrap());
    }
    led.sort_unstable();

    assert_eq!(led, ["one", "three", "two"]);
}

/// The task of the work resigns as soon as the lock is released, which takes a round trip.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_output_counts_although_a_task_of_the_work_notices_the_end_of_the_term() {
    let fleet = Fleet::start(3).await;
    let mut proxies = Vec::new();
    for server in &fleet {
        proxies.push(Proxy::in_front_of(server).await);
    }
    let urls: Vec<String> = proxies.iter().map(Proxy::url).collect();
    let redlock = redlock(&urls);
    provision(&redlock).await;
    proxies.iter().for_each(|proxy| proxy.delay_replies(Duration::from_millis(100)));
    let mut terms = 0;

    let led = redlock.election("mailer").run(|term| {
        terms += 1;
        tokio::spawn(async move {
            while term.ensure(Duration::ZERO).is_ok() {
                sleep(Duration::from_millis(1)).await;
            }
            term.resign();
        });
        async { "done" }
    });

    assert_eq!(timeout(HANG, led).await.unwrap().unwrap(), "done");
    assert_eq!(terms, 1);
}
