//! The memory backend has the same outcomes as Redis for the same calls.

use std::time::Duration;

use futures_util::FutureExt;
use redlock_core::config::ConfigBuilder;
use redlock_core::locks::Token;
use redlock_core::status::Provisioned;
use redlock_core::{Config, LockError, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, eventually, provision};

use super::millis;

/// The parts of an outcome that a caller can distinguish, without times.
fn outcome<T: std::fmt::Debug>(result: Result<T, LockError>) -> String {
    match result {
        Ok(value) => format!("{value:?}"),
        Err(error) => {
            let later = error.retry_after().is_some_and(|later| !later.is_zero());
            format!("{:?} by {:?}, later: {later}", error.kind(), error.holder())
        }
    }
}

async fn inspected(redlock: &Redlock, key: &str) -> String {
    let inspected = redlock.inspect(key).await.unwrap();
    format!("{} by {:?}", inspected.held, inspected.holder)
}

type Outcomes = Vec<(&'static str, String)>;

async fn locks(redlock: &Redlock) -> Outcomes {
    let mut outcomes: Outcomes = Vec::new();
    outcomes.push(("ready", outcome(redlock.ready().await)));
    outcomes.push(("not held", inspected(redlock, "order").await));
    let guard = redlock.lock("order").label("first").await.unwrap();
    outcomes.push(("held", inspected(redlock, "order").await));
    outcomes.push(("again", outcome(redlock.try_lock("order").await.map(drop))));
    outcomes.push(("waiting", outcome(redlock.lock("order").wait(millis(20)).await.map(drop))));
    let validity = guard.extend(LONG_TTL * 3 / 2).await;
    outcomes.push(("extended", outcome(validity.map(|validity| validity > LONG_TTL))));
    outcomes
        .push(("other key", outcome(redlock.try_lock("other").await.map(|guard| guard.is_lost()))));
    outcomes.push(("released", format!("{:?}", guard.release().await)));
    outcomes.push(("free", inspected(redlock, "order").await));
    outcomes.push(("dropped", outcome(redlock.try_lock("order").await.map(drop))));
    outcomes.push(("free again after a drop", outcome(redlock.try_lock("order").await.map(drop))));

    let guard = redlock.lock("order").await.unwrap();
    let mut behind = redlock.lock("order").wait(HANG).into_future();
    outcomes.push(("queued", format!("{}", behind.as_mut().now_or_never().is_some())));
    drop(guard);
    outcomes.push(("acquired by the waiter", outcome(behind.await.map(drop))));
    outcomes
}

async fn ends(redlock: &Redlock) -> Outcomes {
    // Longer than two server deadlines.
    let ttl = millis(5_000);
    let mut outcomes: Outcomes = Vec::new();
    let short = redlock.lock("short").ttl(ttl).renew(false).await.unwrap();
    outcomes.push(("expires", format!("{:?}", short.lost().await)));
    eventually(HANG, "the end of the key", async || !redlock.inspect("short").await.unwrap().held)
        .await;
    outcomes.push(("too late", outcome(short.extend(ttl).await)));
    outcomes.push(("released late", format!("{:?}", short.release().await)));

    let long = redlock.lock("long").ttl(ttl).max_hold(2 * ttl + ttl / 5);
    let long = long.await.unwrap();
    outcomes.push(("renewed", format!("{:?}", long.lost().await)));
    let stolen = redlock.lock("stolen").await.unwrap();
    outcomes.push(("unlock", outcome(redlock.unlock("stolen", stolen.token()).await)));
    outcomes.push(("extend after unlock", outcome(stolen.extend(LONG_TTL).await)));
    outcomes.push(("reason", format!("{:?}", stolen.lease().state())));
    outcomes
}

async fn tokens(redlock: &Redlock) -> Outcomes {
    let mut outcomes: Outcomes = Vec::new();
    let mine = redlock.lock("order").await.unwrap().into_token();
    let other: Token = "other:00112233445566778899aabbccddeeff".parse().unwrap();
    outcomes.push(("after into_token", inspected(redlock, "order").await));
    outcomes.push(("unlock with another token", outcome(redlock.unlock("order", &other).await)));
    outcomes
        .push(("extend with another token", outcome(redlock.extend("order", &other, HANG).await)));
    outcomes.push(("still held", inspected(redlock, "order").await));
    let validity = redlock.extend("order", &mine, LONG_TTL * 3 / 2).await;
    outcomes.push(("mine", outcome(validity.map(|validity| validity > LONG_TTL))));
    outcomes.push(("contended", outcome(redlock.try_lock("order").await.map(drop))));
    outcomes.push(("unlocked", outcome(redlock.unlock("order", &mine).await)));
    outcomes.push(("only once", outcome(redlock.unlock("order", &mine).await)));
    outcomes.push(("never created", outcome(redlock.extend("order", &mine, HANG).await)));
    outcomes.push(("still free", inspected(redlock, "order").await));
    outcomes
}

async fn several(redlock: &Redlock) -> Outcomes {
    let mut outcomes: Outcomes = Vec::new();
    let all = redlock.lock_all(["b", "a", "b", "c"]).await.unwrap();
    outcomes.push((
        "all",
        format!("{:?}", all.iter().map(|guard| guard.key().clone()).collect::<Vec<_>>()),
    ));
    outcomes.push(("one of them", outcome(redlock.try_lock("b").await.map(drop))));
    drop(all);
    let taken = redlock.lock("c").await.unwrap();
    outcomes.push(("none", outcome(redlock.lock_all(["a", "b", "c"]).await.map(drop))));
    outcomes.push(("taken back", outcome(redlock.try_lock("a").await.map(drop))));
    taken.release().await;
    outcomes.push(("with", outcome(redlock.with_lock("a", async |lease| lease.is_lost()).await)));
    for (what, request) in [
        ("no key", redlock.lock("")),
        ("long key", redlock.lock("x".repeat(513))),
        ("no ttl", redlock.lock("a").ttl(Duration::ZERO)),
        ("bad label", redlock.lock("a").label("a:b")),
    ] {
        outcomes.push((what, outcome(request.await.map(drop))));
    }
    let held = redlock.lock("a").await.unwrap();
    outcomes.push(("closed", format!("{:?}", redlock.shutdown(HANG).await)));
    outcomes.push(("lost", format!("{:?}", held.lost().await)));
    outcomes.push(("no more", outcome(redlock.lock("a").await.map(drop))));
    outcomes.push(("not ready", outcome(redlock.ready().await)));
    outcomes
}

fn build(settings: ConfigBuilder) -> Redlock {
    let settings =
        settings.ttl(LONG_TTL).max_ttl(LONG_TTL).server_deadline(millis(2_000)).label("contract");
    Redlock::new(settings.retry_interval(millis(5), millis(20)).build().unwrap())
}

#[tokio::test]
async fn the_memory_backend_behaves_like_redis() {
    let fleet = Fleet::start(3).await;

    let memory = build(Config::memory());
    let redis = build(Config::servers(fleet.urls()).key_prefix(""));
    assert_eq!(provision(&redis).await, Provisioned::New);
    assert_eq!(locks(&memory).await, locks(&redis).await);
    assert_eq!(tokens(&memory).await, tokens(&redis).await);

    let (in_memory, on_redis) = tokio::join!(ends(&memory), ends(&redis));
    assert_eq!(in_memory, on_redis);
    assert_eq!(several(&memory).await, several(&redis).await);

    // The shutdown keeps the key of the last guard.
    let is_only_kept_key = async || fleet.keys().await.values().flatten().all(|key| key == "a");
    eventually(HANG, "the release of all other keys", is_only_kept_key).await;
}
