//! A lock needs a majority of the servers, whether the others are dead, hung or unreachable.

use std::time::{Duration, Instant};

use redlock_core::locks::Released;
use redlock_core::status::ServerAnswer;
use redlock_core::{ErrorKind, Redlock};
use redlock_tests::{Fleet, HANG, Proxy, all_answer, eventually, lock_server, plain_config};
use tokio::time::timeout;

const SERVER_DEADLINE: Duration = Duration::from_secs(2);

/// A failure of a server.
#[derive(Clone, Copy, Debug)]
enum Failure {
    /// The process is killed: connections break, and new ones are refused.
    Killed,
    /// The process is suspended: the kernel accepts connections, but nothing is answered.
    Hung,
    /// The server runs, but its address refuses connections.
    Refusing,
}

impl Failure {
    /// The reported reason for a missing vote must match the failure.
    fn assert_explains(self, answer: &ServerAnswer) {
        let explained = match (self, answer) {
            // The command timed out, or the server was already known to hang.
            (Self::Hung, ServerAnswer::TimedOut) => true,
            // The client reconnects after a timeout, and gets no answer to that either.
            (Self::Hung, ServerAnswer::Refused(reason)) => reason.contains("no connection"),
            (
                Self::Killed | Self::Refusing,
                ServerAnswer::Failed(reason) | ServerAnswer::Refused(reason),
            ) => {
                let reasons = ["refused", "closed", "broken pipe", "reset"];
                reasons.iter().any(|words| reason.to_lowercase().contains(words))
            }
            _ => false,
        };
        assert!(explained, "{self:?}: {answer:?}");
    }
}

const FAILURES: [Failure; 3] = [Failure::Killed, Failure::Hung, Failure::Refusing];

/// Servers behind proxies.
struct Servers {
    fleet: Fleet,
    proxies: Vec<Proxy>,
}

impl Servers {
    async fn start(n: usize) -> Self {
        let fleet = Fleet::start(n).await;
        let mut proxies = Vec::new();
        for server in fleet.iter() {
            proxies.push(Proxy::in_front_of(server).await);
        }
        Self { fleet, proxies }
    }

    fn redlock(&self, deadline: Duration) -> Redlock {
        let servers = self.proxies.iter().map(|proxy| lock_server(proxy.url()));
        let config = plain_config(servers).server_deadline(deadline);
        Redlock::new(config.build().unwrap())
    }

    async fn fail(&self, server: usize, failure: Failure) {
        match failure {
            Failure::Killed => self.fleet.kill(server),
            Failure::Hung => self.fleet.pause(server),
            Failure::Refusing => {
                self.proxies[server].refuse().await;
                self.proxies[server].cut().await;
            }
        }
    }

    async fn heal(&self, server: usize, failure: Failure) {
        match failure {
            Failure::Killed => self.fleet.restart(server).await,
            Failure::Hung => self.fleet.resume(server),
            Failure::Refusing => self.proxies[server].accept().await,
        }
    }
}

async fn locks_work_with_failed_servers(n: usize, bad: usize, failure: Failure) {
    // Much longer than all steps together, so that the test fails if one of them waits for the
    // deadline.
    let deadline = Duration::from_secs(20);
    let servers = Servers::start(n).await;
    let redlock = servers.redlock(deadline);
    all_answer(&redlock).await;
    for server in 0..bad {
        servers.fail(server, failure).await;
    }
    let start = Instant::now();
    for round in 0..20 {
        let guard = redlock.try_lock("order").await;
        let guard = guard.unwrap_or_else(|error| panic!("{failure:?}, round {round}: {error}"));
        let error = redlock.try_lock("order").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Contended, "{failure:?}: {error}");
        assert_eq!(guard.release().await, Released::Released, "{failure:?}");
    }
    assert!(start.elapsed() < deadline, "{failure:?}: {:?}", start.elapsed());

    let new_client = servers.redlock(deadline);
    let guard =
        new_client.lock("order").wait(HANG).await.expect("a new client acquires it as well");
    assert_eq!(guard.release().await, Released::Released);

    for server in 0..bad {
        servers.heal(server, failure).await;
    }
    servers.fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_work_with_one_of_three_servers_killed_hung_or_unreachable() {
    for failure in FAILURES {
        locks_work_with_failed_servers(3, 1, failure).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_work_with_two_of_five_servers_killed_hung_or_unreachable() {
    for failure in FAILURES {
        locks_work_with_failed_servers(5, 2, failure).await;
    }
}

async fn locks_recover_after_an_outage(failure: Failure) {
    let servers = Servers::start(3).await;
    let redlock = servers.redlock(SERVER_DEADLINE);
    all_answer(&redlock).await;
    for server in [0, 2] {
        servers.fail(server, failure).await;
    }

    // The first request detects the outage, the second one already knows it.
    for _ in 0..2 {
        let start = Instant::now();
        let error = redlock.try_lock("order").await.unwrap_err();
        let took = start.elapsed();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{failure:?}: {error}");
        assert!(took < 2 * SERVER_DEADLINE, "{failure:?}: {took:?}");
        assert!(error.retry_after().is_some());
        assert_eq!(error.servers().len(), 3);
        for server in [0, 2] {
            let answer = &error.servers()[server].answer;
            failure.assert_explains(answer);
        }
        // The decision does not wait for the healthy server.
        let healthy = &error.servers()[1].answer;
        let granted = &ServerAnswer::Granted;
        let not_yet = &ServerAnswer::NoAnswer;
        assert!(healthy == granted || healthy == not_yet, "{failure:?}: {error}");
    }
    // A server that is known to be down does not delay a retry.
    let error = timeout(2 * SERVER_DEADLINE, redlock.lock("order").into_future()).await.unwrap();
    assert_eq!(error.unwrap_err().kind(), ErrorKind::Unavailable);

    // A busy machine can only make the recovery seem slower, so the best of several rounds counts.
    let mut best = Duration::MAX;
    for _ in 0..5 {
        for server in [0, 2] {
            servers.heal(server, failure).await;
        }
        let start = Instant::now();
        let guard = eventually(HANG, "a lock", async || redlock.try_lock("order").await).await;
        best = best.min(start.elapsed());
        guard.release().await;
        servers.fleet.eventually_empty(HANG).await;
        if best < Duration::from_secs(1) {
            return;
        }
        for server in [0, 2] {
            servers.fail(server, failure).await;
        }
        eventually(HANG, "no lock", async || redlock.try_lock("order").await.is_err()).await;
    }
    panic!("{failure:?}: back in use after {best:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_recover_within_a_second_after_two_of_three_servers_were_killed() {
    locks_recover_after_an_outage(Failure::Killed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_recover_within_a_second_after_two_of_three_servers_hung() {
    locks_recover_after_an_outage(Failure::Hung).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_recover_within_a_second_after_two_of_three_servers_were_unreachable() {
    locks_recover_after_an_outage(Failure::Refusing).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_request_acquires_the_lock_when_the_servers_are_back() {
    let servers = Servers::start(3).await;
    let redlock = servers.redlock(SERVER_DEADLINE);
    all_answer(&redlock).await;

    servers.fleet.kill(0);
    servers.fleet.kill(1);
    let waiting = tokio::spawn(redlock.lock("order").wait(HANG).into_future());
    eventually(HANG, "the outage to be known", async || redlock.ready().await.is_err()).await;
    servers.fleet.restart(0).await;
    servers.fleet.restart(1).await;
    waiting.await.unwrap().unwrap().release().await;
}
