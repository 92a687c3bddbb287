//! Keys with a value of another program: the retry time depends on its expiry.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::config::Safety;
use redlock_core::locks::Released;
use redlock_core::{Config, ErrorKind, LockError, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, RedisServer, all_answer, guarded_config, provision};
use tokio::time::timeout;

const MODES: [Safety; 2] = [Safety::Plain, Safety::Guarded];

const KEY: &str = "order:42";

async fn redlock(fleet: &Fleet, safety: Safety) -> Redlock {
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .safety(safety)
        .ttl(Duration::from_secs(20))
        .server_deadline(Duration::from_secs(2))
        .max_retry(1)
        .label("foreign");
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    all_answer(&redlock).await;
    redlock
}

async fn set_without_expiry(server: &RedisServer) {
    server.run(&["SET", KEY, "of another program"]).await;
}

async fn set_for(server: &RedisServer, seconds: u64) {
    server.set_foreign(KEY, "of another program", Duration::from_secs(seconds)).await;
}

/// The errors of all kinds of requests for the key.
async fn errors(redlock: &Redlock) -> Vec<LockError> {
    let mut errors = vec![
        redlock.try_lock(KEY).await.map(drop).unwrap_err(),
        redlock.lock(KEY).await.map(drop).unwrap_err(),
        redlock.lock_all(["a", KEY]).await.map(drop).unwrap_err(),
        redlock.with_lock(KEY, async |_| ()).await.unwrap_err(),
    ];
    let wait = Duration::from_millis(300);
    let waiting = (0..5).map(|_| redlock.lock(KEY).wait(wait).into_future());
    let waiting = timeout(HANG, join_all(waiting)).await.expect("all requests end");
    errors.extend(waiting.into_iter().map(Result::unwrap_err));
    errors
}

#[tokio::test]
async fn a_large_foreign_value_does_not_affect_other_keys() {
    for safety in MODES {
        let fleet = Fleet::start(1).await;
        let config = guarded_config(fleet.urls()).safety(safety).server_deadline(HANG);
        let redlock = Redlock::new(config.max_retry(1).build().unwrap());
        provision(&redlock).await;
        all_answer(&redlock).await;

        // More than a connection accepts.
        fleet[0].set_foreign(KEY, &"x".repeat(20 << 20), LONG_TTL).await;
        let waits = redlock.lock(KEY).wait(Duration::from_secs(1)).await.unwrap_err();
        assert_eq!(waits.kind(), ErrorKind::Contended, "{waits}");

        for _ in 0..10 {
            redlock.lock("other").await.unwrap().release().await;
        }
    }
}

#[tokio::test]
async fn no_retry_time_is_reported_for_a_foreign_value_that_never_expires() {
    for safety in MODES {
        for on in [2, 3] {
            let fleet = Fleet::start(3).await;
            let redlock = redlock(&fleet, safety).await;

            for server in fleet.iter().take(on) {
                set_without_expiry(server).await;
            }

            for (number, error) in errors(&redlock).await.into_iter().enumerate() {
                let context = format!("{safety:?}, on {on}, {number}: {error}");
                assert_eq!(error.kind(), ErrorKind::Contended, "{context}");
                assert_eq!(error.retry_after(), None, "{context}");
                assert_eq!(error.holder(), None, "{context}");
                let reason = "never expires, so it belongs to another program; set `key_prefix`";
                assert!(context.contains(reason), "{context}");
            }

            let inspection = redlock.inspect(KEY).await.unwrap();
            assert!(inspection.held, "{safety:?}, on {on}");
            assert_eq!(inspection.free_in, None, "on {on}");
            assert_eq!(inspection.holder, None, "on {on}");
        }
    }
}

#[tokio::test]
async fn a_foreign_value_on_one_of_three_servers_costs_one_vote_and_hides_no_retry_time() {
    for safety in MODES {
        for foreign in 0..3 {
            let fleet = Fleet::start(3).await;
            let rival = redlock(&fleet, safety).await;
            let redlock = redlock(&fleet, safety).await;

            set_without_expiry(&fleet[foreign]).await;
            let guard = redlock.lock(KEY).label("holder").await.unwrap();
            let left = guard.remaining();

            for (number, error) in errors(&rival).await.into_iter().enumerate() {
                let context = format!("{safety:?}, on {foreign}, {number}: {error}");
                assert_eq!(error.kind(), ErrorKind::Contended);
                assert_eq!(error.holder(), Some("holder"));
                let free_in = error.retry_after().expect(&context);
                assert!(free_in > left / 3 && free_in <= Duration::from_secs(20), "{context}");
            }

            let inspection = rival.inspect(KEY).await.unwrap();
            assert!(inspection.held, "{inspection:?}");
            assert!(inspection.free_in > Some(left / 3), "{inspection:?}");
            assert_eq!(guard.release().await, Released::Released);
            assert_eq!(fleet[foreign].get(KEY).await.as_deref(), Some("of another program"));
        }
    }
}

#[tokio::test]
async fn the_retry_time_for_foreign_values_is_when_a_majority_has_expired() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(&fleet, safety).await;
        for (server, seconds) in fleet.iter().zip([100, 200, 300]) {
            set_for(server, seconds).await;
        }
        let second_expires = Duration::from_secs(150)..=Duration::from_secs(200);
        let promised = |error: &LockError| error.retry_after().unwrap();
        let error = redlock.try_lock(KEY).await.unwrap_err();
        // Two answers are a majority of three.
        let any_two = Duration::from_secs(150)..=Duration::from_secs(300);

        assert!(any_two.contains(&promised(&error)), "{safety:?}: {error}");

        // One value expires, one never does, and the third server is free.
        fleet[0].delete(KEY).await;
        set_without_expiry(&fleet[2]).await;
        let error = redlock.try_lock(KEY).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Contended);
        assert!(second_expires.contains(&promised(&error)), "{safety:?}: {error}");

        let inspection = redlock.inspect(KEY).await.unwrap();
        assert!(inspection.held);
        assert!(second_expires.contains(&inspection.free_in.unwrap()));
    }
}

#[tokio::test]
async fn a_foreign_list_and_a_dead_server_make_a_key_unavailable_and_not_contended() {
    for safety in MODES {
        let fleet = Fleet::start(3).await;
        let redlock = redlock(&fleet, safety).await;

        fleet[0].run(&["RPUSH", KEY, "of another program"]).await;
        redlock.lock(KEY).await.unwrap().release().await;
        fleet.kill(1);

        for error in errors(&redlock).await {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{safety:?}: {error}");
            // With the dead server the key could be locked.
            assert!(!error.is_occupied(), "{safety:?}: {error}");
        }
    }
}
