//! Locks retry and succeed while servers stall, are unavailable, or are distant.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::{Config, ConfigBuilder, ErrorKind, Redlock, Released, Safety, ServerAnswer};
use redlock_tests::{
    FakeServer, Fleet, HANG, LONG_TTL, Proxy, RedisServer, Reply, all_answer, eventually,
    in_step_with, provision,
};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

const MODES: [Safety; 2] = [Safety::Plain, Safety::Guarded];

async fn proxies(fleet: &Fleet) -> Vec<Proxy> {
    join_all(fleet.iter().map(Proxy::in_front_of)).await
}

/// Waits until the servers vote, and returns the configuration.
async fn usable(proxies: &[Proxy], safety: Safety) -> ConfigBuilder {
    let config = Config::servers(proxies.iter().map(Proxy::url)).safety(safety);
    let config = config.server_deadline(Duration::from_secs(2));
    let first = Redlock::new(config.clone().build().unwrap());
    provision(&first).await;
    first.close(HANG).await;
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
    let config = Config::servers(fleet.urls()).safety(Safety::Plain);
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

#[tokio::test]
async fn the_first_timeout_reconnects_immediately_and_a_second_one_backs_off() {
    let server = RedisServer::start().await;
    let acquisitions = AtomicUsize::new(0);
    let hangs = FakeServer::in_front_of(&server, move |command| {
        let is_lock = command.name() == "SET" && command.args().contains(&"NX".to_owned());
        let is_second = is_lock && acquisitions.fetch_add(1, Ordering::SeqCst) % 2 == 1;
        is_second.then_some(Reply::Silence)
    });
    let never = Duration::from_secs(3600);
    let config = Config::servers([hangs.url()])
        .safety(Safety::Plain)
        .server_deadline(Duration::from_millis(700))
        .reconnection_interval(never, never);
    let redlock = Redlock::new(config.build().unwrap());
    let lock = async |key: &str| match redlock.try_lock(key).await {
        Ok(guard) => {
            guard.release().await;
            ServerAnswer::Granted
        }
        Err(error) => error.servers()[0].answer.clone(),
    };
    assert_eq!(lock("first").await, ServerAnswer::Granted);
    assert_eq!(lock("hangs").await, ServerAnswer::TimedOut);
    assert_eq!(lock("on a new connection").await, ServerAnswer::Granted);
    // On a slow machine there may be more than a second between two timeouts.
    for _ in 0..20 {
        assert_eq!(lock("hangs again").await, ServerAnswer::TimedOut);
        match lock("next").await {
            ServerAnswer::Granted => {}
            ServerAnswer::Refused(reason) if reason.contains("no answer within 700ms") => return,
            answer => panic!("{answer:?}"),
        }
    }
    panic!("the client never backs off");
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

#[tokio::test]
async fn the_first_lock_waits_for_the_connections_to_distant_servers() {
    let fleet = Fleet::start(3).await;
    let proxies = proxies(&fleet).await;
    for safety in MODES {
        for one_way in [25, 50].map(Duration::from_millis) {
            proxies.iter().for_each(Proxy::pass);
            let config = usable(&proxies, safety).await;
            for proxy in &proxies {
                proxy.delay_requests(one_way);
                proxy.delay_replies(one_way);
            }
            // Enough for the round trip of a vote, but less than the two round trips of a
            // connection.
            let config = config.server_deadline(one_way * 39 / 10).build().unwrap();
            // On a busy machine an answer may be late, so one of several clients is enough.
            let mut errors = Vec::new();
            for attempt in 0..5 {
                // Another key, because a late release may follow.
                let key = format!("order:{safety:?}:{one_way:?}:{attempt}");
                match Redlock::new(config.clone()).try_lock(key).await {
                    Ok(_guard) => break,
                    Err(error) => errors.push(error.to_string()),
                }
            }
            assert!(errors.len() < 5, "{safety:?}, {one_way:?}: {errors:?}");
        }
    }
}

/// It refuses locks without a round trip, which must not count as a short one.
#[tokio::test]
async fn a_distant_server_in_quarantine_has_time_to_answer() {
    let fleet = Fleet::start(1).await;
    let proxies = proxies(&fleet).await;
    let lasting = |config: ConfigBuilder| config.ttl(LONG_TTL).max_ttl(LONG_TTL).build().unwrap();
    let redlock = Redlock::new(lasting(usable(&proxies, Safety::Guarded).await));
    let token = redlock.lock("order").await.unwrap().into_token();
    fleet[0].run(&["FLUSHALL"]).await;
    proxies[0].delay_requests(Duration::from_millis(100));
    proxies[0].delay_replies(Duration::from_millis(100));
    let redlock = Redlock::new(lasting(Config::servers([proxies[0].url()])));
    let is_quarantined = async || redlock.try_lock("other").await.unwrap_err().is_quarantined();
    in_step_with(&fleet, async {
        eventually(HANG, "the quarantine", &is_quarantined).await;
        for _ in 0..10 {
            assert!(is_quarantined().await);
            redlock.is_held_by("order", &token).await.expect("an answer in time");
        }
    })
    .await;
}
