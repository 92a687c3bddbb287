//! Locks retry and succeed while servers stall, are unavailable, or are distant.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::config::{ConfigBuilder, Safety};
use redlock_core::locks::Released;
use redlock_core::status::ServerAnswer;
use redlock_core::testing::Cluster;
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{
    Fleet, HANG, LONG_TTL, Proxy, RedisServer, all_answer, eventually, in_step_with, provision,
};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

const MODES: [Safety; 2] = [Safety::Plain, Safety::Guarded];

async fn proxies(fleet: &Fleet) -> Vec<Proxy> {
    join_all(fleet.iter().map(Proxy::in_front_of)).await
}

/// Waits until the servers vote, and returns the configuration.
async fn usable(proxies: &[Proxy], safety: Safety) -> ConfigBuilder {
    let config = Config::servers(proxies.iter().map(Proxy::url)).key_prefix("").safety(safety);
    let config = config.server_deadline(Duration::from_secs(2));
    let first = Redlock::new(config.clone().build().unwrap());
    provision(&first).await;
    first.shutdown(HANG).await;
    config
}

#[tokio::test]
async fn no_lock_fails_if_all_servers_stall_longer_than_the_deadline() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let proxies = proxies(&fleet).await;
        let config = usable(&proxies, safety).await.server_deadline(STALL_DEADLINE);
        let redlock = Redlock::new(config.build().unwrap());
        redlock.lock("order").await.unwrap().release().await;
        // A busy machine can only prolong the stall, so the best of several rounds counts.
        let mut failures = Vec::new();

        for _ in 0..5 {
            failures = failures_during_a_stall(&fleet, &redlock).await;
            if failures.is_empty() {
                break;
            }
            fleet.eventually_empty(HANG).await;
            // A server that hangs twice within a second is treated as down.
            sleep(Duration::from_secs(1)).await;
        }

        assert_eq!(failures, [""; 0], "{safety:?}");
    }
}

/// As with a limit on the CPU time of a container.
#[tokio::test]
async fn answers_count_that_arrived_while_this_process_was_paused() {
    let fleet = Fleet::start(3).await;
    let config = Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain);
    let redlock = Redlock::new(config.server_deadline(Duration::from_millis(50)).build().unwrap());
    all_answer(&redlock).await;
    // A busy machine can only prolong a pause, so the best of several rounds counts.
    let mut errors = Vec::new();

    for _ in 0..10 {
        all_answer(&redlock).await;
        let pauses = tokio::spawn(async {
            loop {
                std::thread::sleep(Duration::from_millis(60));
                yield_now().await;
            }
        });
        let locks = (0..8).map(|number| redlock.try_lock(format!("order:{number}")).into_future());
        errors = join_all(locks).await.into_iter().filter_map(Result::err).collect();
        pauses.abort();
        if errors.is_empty() {
            return;
        }
    }
    panic!("{errors:?}");
}

const STALL_DEADLINE: Duration = Duration::from_secs(1);

/// Locks and releases 40 keys while all servers stall for longer than the deadline.
async fn failures_during_a_stall(fleet: &Fleet, redlock: &Redlock) -> Vec<String> {
    fleet.iter().for_each(RedisServer::pause);
    let mut locks = Vec::new();
    let resume = async {
        sleep(STALL_DEADLINE * 11 / 10).await;
        fleet.iter().for_each(RedisServer::resume);
    };
    let request = async {
        for number in 0..40 {
            let redlock = redlock.clone();
            let lock = async move { redlock.lock(format!("order:{number}")).await };
            locks.push(tokio::spawn(lock));
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::join!(resume, request);
    let mut failures = Vec::new();
    for (number, lock) in locks.into_iter().enumerate() {
        match lock.await.unwrap() {
            Ok(guard) => match guard.release().await {
                Released::Released => {}
                other => failures.push(format!("{number}: {other:?}")),
            },
            Err(error) => failures.push(format!("{number}: {error}")),
        }
    }
    failures
}

#[tokio::test]
async fn a_lock_retries_until_unavailable_servers_are_back() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let proxies = proxies(&fleet).await;
        let pause = Duration::from_millis(100);
        let config =
            usable(&proxies, safety).await.max_retry(u32::MAX).retry_interval(pause, pause);
        let redlock = Redlock::new(config.build().unwrap());

        for proxy in &proxies {
            proxy.refuse().await;
        }
        let mut lock = Box::pin(redlock.lock("order").into_future());
        let at_once = timeout(Duration::from_millis(300), &mut lock).await;
        assert!(at_once.is_err(), "{safety:?}: {at_once:?}");

        for proxy in &proxies {
            proxy.accept().await;
        }
        let locked = timeout(HANG, lock).await.expect("it ends");
        assert_eq!(locked.unwrap().release().await, Released::Released, "{safety:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_timeout_reconnects_immediately_unless_no_batch_was_answered_since_the_last_one() {
    let cluster = Cluster::new(1);
    let never = Duration::from_hours(1);
    let redlock = cluster.redlock_with(|config| {
        let config = config.safety(Safety::Plain).server_deadline(Duration::from_millis(700));
        config.reconnection_interval(never, never)
    });
    let redlock = redlock.unwrap();
    let lock = async |key: &str| match redlock.try_lock(key).await {
        Ok(guard) => {
            guard.release().await;
            ServerAnswer::Granted
        }
        Err(error) => error.servers()[0].answer.clone(),
    };

    assert_eq!(lock("first").await, ServerAnswer::Granted);

    for _ in 0..2 {
        cluster.server(0).deliver_late(never);
        assert_eq!(lock("hangs").await, ServerAnswer::TimedOut);
        assert_eq!(lock("on a new connection").await, ServerAnswer::Granted);
    }

    cluster.server(0).delay(Duration::from_millis(400));
    assert_eq!(lock("too late").await, ServerAnswer::TimedOut);
    assert_eq!(lock("too late again").await, ServerAnswer::TimedOut);

    match lock("next").await {
        ServerAnswer::Refused(reason) if reason.contains("no answer within 700ms") => {}
        answer => panic!("{answer:?}"),
    }
}

#[tokio::test]
async fn all_requests_for_a_key_report_unavailable_servers() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let proxies = proxies(&fleet).await;
        let redlock = Redlock::new(usable(&proxies, safety).await.build().unwrap());

        redlock.lock("order").await.unwrap().release().await;
        for proxy in &proxies {
            proxy.refuse().await;
            proxy.cut().await;
        }
        let requests = (0..30).map(|number| {
            let request = redlock.lock("order");
            match number % 3 {
                0 => request.into_future(),
                1 => request.wait(Duration::ZERO).into_future(),
                _ => request.wait(Duration::from_secs(1)).into_future(),
            }
        });
        for (number, locked) in join_all(requests).await.into_iter().enumerate() {
            let error = locked.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{safety:?}, {number}: {error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_lock_waits_for_the_connections_to_distant_servers() {
    let one_way = Duration::from_millis(25);
    for safety in MODES {
        let cluster = Cluster::new(3);
        for server in cluster.servers() {
            server.delay(one_way);
            server.pause();
        }
        // Enough for the round trip of a vote, but not for a connection.
        let redlock =
            cluster.redlock_with(|config| config.safety(safety).server_deadline(3 * one_way));
        let redlock = redlock.unwrap();

        // The pause stands for TCP, TLS and the login, which a simulated connection lacks.
        let handshake = async {
            sleep(14 * one_way).await;
            cluster.servers().for_each(|server| server.resume());
        };
        let (locked, ()) = tokio::join!(redlock.try_lock("order").into_future(), handshake);

        assert!(locked.is_ok(), "{safety:?}: {locked:?}");
    }
}

/// It refuses locks without a round trip, which must not count as a short one.
#[tokio::test]
async fn a_distant_server_in_quarantine_has_time_to_answer() {
    // A single server would get 500 ms, however short its round trips are.
    let fleet = Fleet::start(3).await;
    let proxies = proxies(&fleet).await;
    let lasting = |config: ConfigBuilder| {
        Redlock::new(config.ttl(LONG_TTL).max_ttl(LONG_TTL).build().unwrap())
    };

    let first = lasting(usable(&proxies, Safety::Guarded).await);
    let token = first.lock("order").wait(HANG).await.unwrap().into_token();
    first.shutdown(HANG).await;
    for server in &fleet {
        server.run(&["FLUSHALL"]).await;
    }

    // Just above the 50 ms that a near server gets, because each millisecond of `in_step_with`
    // costs real round trips.
    for proxy in &proxies {
        proxy.delay_requests(Duration::from_millis(30));
        proxy.delay_replies(Duration::from_millis(30));
    }
    in_step_with(&fleet, async {
        let redlock = lasting(Config::servers(proxies.iter().map(Proxy::url)).key_prefix(""));
        let is_quarantined = async || redlock.try_lock("other").await.unwrap_err().is_quarantined();
        eventually(HANG, "the quarantine", &is_quarantined).await;
        // A shorter deadline would apply only after the running one, which is four round trips.
        for _ in 0..6 {
            assert!(is_quarantined().await);
            redlock.is_held_by("order", &token).await.expect("an answer in time");
        }
    })
    .await;
}
