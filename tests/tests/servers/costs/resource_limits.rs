//! Thousands of keys at once, keys of any size, and an endless reply.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::config::Safety;
use redlock_core::locks::Released;
use redlock_core::status::Provisioned;
use redlock_core::{Config, ErrorKind, Key, Redlock};
use redlock_tests::{FakeServer, Fleet, HANG, LONG_TTL, RedisServer, Reply, provision};
use tokio::time::timeout;

async fn provisioned(fleet: &Fleet) -> Redlock {
    let config = Config::servers(fleet.urls())
        .ttl(LONG_TTL)
        .max_ttl(LONG_TTL)
        .server_deadline(Duration::from_secs(15))
        .key_prefix("shop:")
        .label("hostile");
    let redlock = Redlock::new(config.build().unwrap());
    assert_eq!(provision(&redlock).await, Provisioned::New);
    redlock
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_keys_can_be_locked_and_released_at_once() {
    const KEYS: usize = 10_000;
    let fleet = Fleet::start(3).await;
    let redlock = provisioned(&fleet).await;

    let locks = (0..KEYS).map(|number| {
        let redlock = redlock.clone();
        tokio::spawn(async move { redlock.lock(format!("order:{number}")).wait(HANG).await })
    });
    let guards = join_all(locks.collect::<Vec<_>>()).await;
    let guards: Vec<_> = guards.into_iter().map(|guard| guard.unwrap().unwrap()).collect();

    assert!(guards.iter().all(|guard| !guard.is_lost()));
    assert!(fleet.total_keys().await >= 2 * KEYS);

    let released = join_all(guards.into_iter().map(redlock_core::Guard::release)).await;
    assert!(released.iter().all(|released| *released == Released::Released));
    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_key_of_a_megabyte_is_refused_with_a_short_error_unless_it_is_hashed() {
    let fleet = Fleet::start(3).await;
    let redlock = provisioned(&fleet).await;
    let key = "secret".repeat(200_000);
    let error = redlock.lock(&key).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    let shown = format!("{error} {error:?}");
    assert!(shown.contains("1200000 bytes") && shown.contains("1 to 512"), "{shown}");
    assert!(shown.len() < 1000 && !shown.contains("secret"), "{shown}");

    let hashed = Key::hashed(&key);
    let guard = redlock.lock(&hashed).await.unwrap();
    assert!(redlock.try_lock(Key::hashed(&key)).await.unwrap_err().is_contended());
    assert_ne!(Key::hashed(&key[1..]), hashed);
    let keys = fleet.keys().await;
    assert!(keys.values().flatten().all(|key| key.len() < 100), "{keys:?}");
    guard.release().await;
    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn an_endless_reply_does_not_extend_the_deadline() {
    let push = b">0\r\n".repeat(100_000);
    let server = RedisServer::start().await;
    let floods = FakeServer::in_front_of(&server, move |command| {
        (command.name() == "SET").then(|| Reply::Endless(push.clone()))
    });
    let config = Config::servers([floods.url()])
        .key_prefix("")
        .safety(Safety::Plain)
        .max_retry(0)
        .server_deadline(Duration::from_millis(200));
    let redlock = Redlock::new(config.build().unwrap());

    let locked = timeout(HANG, redlock.lock("order").into_future()).await;
    let error = locked.expect("the deadline passes").unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}
