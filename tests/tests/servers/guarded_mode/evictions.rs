//! Servers that evict keys: the first eviction is a loss of data. `entries` has the time after it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use redlock_core::config::{CheckPolicy, Safety, ServerCheck};
use redlock_core::locks::Released;
use redlock_core::{Guard, LockError, Redlock};
use redlock_tests::{
    FakeServer, HANG, LONG_TTL, Log, RedisServer, Reply, all_answer, eventually, own_process,
    provision,
};
use tracing::Level;

use super::{SHORT, settings};

const LIMIT: u64 = 32 << 20;

async fn evicting(policy: &str) -> RedisServer {
    RedisServer::options().maxmemory(LIMIT, policy).start().await
}

/// A process that is connected to an open server.
async fn process(url: &str, ttl: Duration) -> Redlock {
    let redlock = Redlock::new(settings(&[url], ttl).build().unwrap());
    provision(&redlock).await;
    all_answer(&redlock).await;
    redlock
}

async fn lock(redlock: &Redlock, renews: bool) -> Guard {
    redlock.lock("order").renew(renews).wait(HANG).await.unwrap()
}

async fn evicted_keys(server: &RedisServer) -> u64 {
    let stats: String = server.try_run("INFO stats").await.unwrap();
    stats.lines().find_map(|line| line.strip_prefix("evicted_keys:")).unwrap().parse().unwrap()
}

/// Makes the server evict every key that its policy allows, and gives it room again.
async fn evict_all(server: &RedisServer) {
    server.config_set("maxmemory", "1").await;
    eventually(HANG, "the lock to be evicted", async || server.get("order").await.is_none()).await;
    server.config_set("maxmemory", &LIMIT.to_string()).await;
    assert!(evicted_keys(server).await > 0);
}

/// Writes an entry of a quarter of a megabyte, as a cache would.
async fn cache(server: &RedisServer) {
    let key = format!("cache:{}", fastrand::u64(..));
    server.set_foreign(&key, &"x".repeat(1 << 18), 60 * LONG_TTL).await;
}

/// Tries to get the lock of another process until the error is the wanted one.
async fn denied(rival: &Redlock, key: &str, is_wanted: impl Fn(&LockError) -> bool) -> LockError {
    eventually(HANG, "the error", async || {
        let error = rival.try_lock(key).await.expect_err("a second holder");
        if is_wanted(&error) { Ok(error) } else { Err(error) }
    })
    .await
}

fn names_eviction(error: &LockError) -> bool {
    let parts = ["may have evicted", "after one max_ttl"];
    error.is_quarantined() && parts.iter().all(|part| error.to_string().contains(part))
}

#[tokio::test]
async fn a_server_with_an_eviction_policy_grants_locks_by_default_while_it_is_not_full() {
    for policy in ["volatile-lru", "allkeys-lru"] {
        let server = evicting(policy).await;
        let holder = process(&server.url(), LONG_TTL).await;
        let rival = process(&server.url(), LONG_TTL).await;

        let guard = lock(&holder, false).await;
        assert!(guard.fencing_token().is_some());

        denied(&rival, "order", LockError::is_contended).await;
        assert_eq!(guard.release().await, Released::Released);
    }
}

/// Evicts a renewed lock, and follows it through the quarantine to its next holder.
async fn outlasts_its_eviction(policy: &str) {
    let server = evicting(policy).await;
    let holder = process(&server.url(), SHORT).await;
    let rival = process(&server.url(), SHORT).await;
    let guard = lock(&holder, true).await;
    evict_all(&server).await;
    denied(&rival, "order", LockError::is_quarantined).await;
    denied(&rival, "order", LockError::is_contended).await;
    assert!(!guard.is_lost(), "{:?}", guard.state());
    let token = guard.fencing_token();
    assert_eq!(guard.release().await, Released::Released);
    assert!(lock(&rival, false).await.fencing_token() > token);
}

#[tokio::test]
async fn an_evicted_lock_gets_no_second_holder_and_its_holder_keeps_it() {
    outlasts_its_eviction("volatile-lru").await;
}

#[tokio::test]
async fn tokens_grow_although_the_counters_were_evicted_with_the_lock() {
    outlasts_its_eviction("allkeys-lru").await;
}

/// The server goes into quarantine, as at any first eviction.
#[tokio::test]
async fn eviction_that_is_turned_on_while_processes_are_connected_gives_no_second_holder() {
    for limit in [LIMIT, 0] {
        let server = RedisServer::options().maxmemory(limit, "noeviction").start().await;
        let holder = process(&server.url(), LONG_TTL).await;
        let rival = process(&server.url(), LONG_TTL).await;
        let _guard = lock(&holder, false).await;
        // The rival's connection now relies on the answer that the server has no limit, if it has
        // none.
        rival.lock("other").wait(HANG).await.unwrap().release().await;
        let voted_at = Instant::now();
        server.config_set("maxmemory-policy", "volatile-lru").await;
        eventually(HANG, "evictions for longer than that answer counts", async || {
            evict_all(&server).await;
            voted_at.elapsed() > Duration::from_millis(50)
        })
        .await;
        denied(&rival, "order", names_eviction).await;
    }
}

/// The cache grants locks after one quarantine. The log warns from 80% of its limit.
#[tokio::test]
async fn a_cache_that_stays_full_pauses_once_keeps_held_locks_and_is_logged_before_and_once() {
    own_process!();
    let log = Log::listen(Level::WARN);
    // This policy evicts the lock first.
    let server = evicting("volatile-ttl").await;
    let redlock = process(&server.url(), SHORT).await;

    let guard = lock(&redlock, true).await;
    assert!(log.lines("memory limit").is_empty(), "{}", log.text());

    while server.used_memory().await < LIMIT / 100 * 85 {
        cache(&server).await;
    }
    eventually(HANG, "the warning", async || !log.lines("pauses new locks once").is_empty()).await;
    assert_eq!(evicted_keys(&server).await, 0);

    let rival = process(&server.url(), SHORT).await;
    let evict = async || {
        let before = evicted_keys(&server).await;
        while evicted_keys(&server).await == before {
            cache(&server).await;
        }
    };
    evict().await;
    denied(&redlock, "other", names_eviction).await;
    let _other = eventually(HANG, "a lock during evictions", async || {
        evict().await;
        rival.try_lock("order").await.expect_err("a second holder");
        rival.try_lock("other").await
    })
    .await;
    evict().await;
    denied(&rival, "order", LockError::is_contended).await;

    assert!(!guard.is_lost(), "{:?}", guard.state());
    // Each of the two processes logs once.
    for event in ["near its memory limit", "its locks outlast evictions"] {
        assert_eq!(log.lines(event).len(), 2, "{}", log.text());
    }
}

#[tokio::test]
async fn a_process_that_accepts_evictions_gets_an_evicted_lock_without_a_quarantine() {
    for policy in [CheckPolicy::Warn, CheckPolicy::Ignore] {
        let server = evicting("volatile-lru").await;
        let [holder, rival] = [(); 2].map(|()| {
            let settings = settings(&[server.url()], LONG_TTL).check(ServerCheck::Eviction, policy);
            Redlock::new(settings.build().unwrap())
        });
        provision(&holder).await;

        let guard = lock(&holder, false).await;
        evict_all(&server).await;
        let _second = lock(&rival, false).await;

        assert!(!guard.is_lost());
    }
}

/// Only the process that does not accept evictions is in quarantine.
#[tokio::test]
async fn a_process_with_the_default_check_does_not_stop_one_that_accepts_evictions() {
    let server = evicting("volatile-lru").await;
    let accepting =
        settings(&[server.url()], LONG_TTL).check(ServerCheck::Eviction, CheckPolicy::Warn);
    let accepting = Redlock::new(accepting.build().unwrap());
    let watching = process(&server.url(), LONG_TTL).await;

    for _ in 0..2 {
        let _evicted = lock(&accepting, false).await;
        evict_all(&server).await;
        denied(&watching, "order", names_eviction).await;
        // The wait is shorter than a quarantine.
        accepting.lock("other").wait(HANG).await.unwrap().release().await;
    }
}

/// Keys without a TTL keep the server above its limit, so it grants no locks. With a single server,
/// renewed locks keep working.
#[tokio::test]
async fn a_server_that_stays_over_its_limit_keeps_a_held_lock_and_names_eviction() {
    let server = evicting("volatile-lru").await;
    let holder = process(&server.url(), LONG_TTL).await;
    let rival = process(&server.url(), LONG_TTL).await;

    let guard = lock(&holder, false).await;
    // As if keys without a time to live had filled the server.
    server.config_set("maxmemory", "1").await;
    for _ in 0..2 {
        eventually(HANG, "the lock to be evicted", async || server.get("order").await.is_none())
            .await;
        denied(&rival, "order", names_eviction).await;
        eventually(HANG, "an extension", async || guard.extend(LONG_TTL).await).await;
    }

    assert!(!guard.is_lost(), "{:?}", guard.state());
}

/// Evictions go unnoticed in the plain mode, and on a server without `evicted_keys`.
#[tokio::test]
async fn a_server_whose_evictions_would_go_unnoticed_is_refused_with_the_setting_that_accepts_it() {
    let server = evicting("allkeys-lru").await;
    let without_count = FakeServer::in_front_of(&server, |command| {
        (command.name() == "INFO" && command.args() == ["stats"])
            .then(|| Reply::Bulk("# Stats\r\n".into()))
    });
    for (url, safety, why) in [
        (server.url(), Safety::Plain, "the plain mode"),
        (without_count.url(), Safety::Guarded, "no evicted_keys"),
    ] {
        let settings = || settings(&[&url], LONG_TTL).safety(safety);
        let refusing = Redlock::new(settings().build().unwrap());
        let parts = [why, "allkeys-lru", "REDLOCK_CHECKS_EVICTION=warn", "second holder"];
        denied(&refusing, "order", |error| {
            parts.iter().all(|part| error.to_string().contains(part))
        })
        .await;
        let accepting = settings().check(ServerCheck::Eviction, CheckPolicy::Warn);
        let accepting = Redlock::new(accepting.build().unwrap());

        if safety == Safety::Guarded {
            provision(&accepting).await;
        }

        assert_eq!(lock(&accepting, false).await.release().await, Released::Released);
    }
}

#[tokio::test]
async fn only_a_server_with_a_memory_limit_is_asked_for_its_evictions_with_each_lock() {
    const LOCKS: u64 = 100;
    let server = RedisServer::start().await;
    let reads = Arc::new(AtomicU64::new(0));
    let counting = FakeServer::in_front_of(&server, {
        let reads = Arc::clone(&reads);
        move |command| {
            let is_read = command.name() == "INFO" && command.args() == ["stats"];
            reads.fetch_add(is_read.into(), Ordering::Relaxed);
            None
        }
    });
    let redlock = process(&counting.url(), LONG_TTL).await;
    let reads_of_locks = async || {
        let before = reads.load(Ordering::Relaxed);
        for _ in 0..LOCKS {
            lock(&redlock, false).await.release().await;
        }
        reads.load(Ordering::Relaxed) - before
    };

    let began = Instant::now();
    let connections = counting.connections();
    let without_limit = reads_of_locks().await;
    // One read in 50 ms, and two for each connection: in its handshake, and with its first vote.
    let new_connections = (counting.connections() - connections) as u128;

    let most = began.elapsed().as_millis() / 50 + 2 * (1 + new_connections);
    assert!(u128::from(without_limit) <= most, "{without_limit} reads, and not {most}");

    server.config_set("maxmemory", &LIMIT.to_string()).await;
    eventually(HANG, "a read with each lock", async || reads_of_locks().await >= LOCKS).await;
}
