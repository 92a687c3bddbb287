//! One server that Sentinels fail over.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlock_core::__private::KeyReader;
use redlock_core::config::{ConfigBuilder, Credentials, Server};
use redlock_core::locks::Released;
use redlock_core::status::Provisioned;
use redlock_core::{Config, Guard, Redlock};
use redlock_tests::{
    HANG, History, Proxy, Sentinels, Stamp, all_answer, check, eventually, provision,
};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// The time to live of most locks. It has room for two server deadlines.
const TTL: Duration = Duration::from_secs(6);

fn redlock(server: impl Into<Server>) -> Redlock {
    redlock_with(TTL, server)
}

fn redlock_with(ttl: Duration, server: impl Into<Server>) -> Redlock {
    // A short TTL makes no speed test of a lock.
    let config = settings(ttl, server).server_deadline((ttl / 4).max(2 * SECOND));
    Redlock::new(config.build().unwrap())
}

/// For tests whose subject is a short time. These tests repeat each call that has to succeed.
fn hurried(ttl: Duration, server: impl Into<Server>) -> Redlock {
    Redlock::new(settings(ttl, server).server_deadline(ttl / 4).build().unwrap())
}

fn settings(ttl: Duration, server: impl Into<Server>) -> ConfigBuilder {
    Config::servers([server])
        .key_prefix("")
        .ttl(ttl)
        .max_ttl(ttl)
        .retry_interval(Duration::from_millis(5), Duration::from_millis(20))
        .reconnection_interval(Duration::from_millis(5), Duration::from_millis(50))
}

async fn provisioned(sentinels: &Sentinels) -> Redlock {
    let redlock = redlock(sentinels.url());
    let provisioned = provision(&redlock).await;
    assert_eq!(provisioned, Provisioned::New);
    redlock
}

#[tokio::test]
async fn locks_need_a_majority_of_the_sentinels() {
    let mut sentinels = Sentinels::start().await;
    let redlock = redlock_with(2 * TTL, sentinels.url());

    assert_eq!(provision(&redlock).await, Provisioned::New);

    let by_code = redlock_with(2 * TTL, Server::sentinel("mymaster", sentinels.urls()));
    let guard = redlock.lock("order").await.unwrap();
    assert_eq!(sentinels.primary().await.keys().await, ["order"]);
    assert!(by_code.try_lock("order").await.unwrap_err().is_contended());

    let readers = KeyReader::connect(redlock.config()).await;
    let reader = readers.into_iter().flatten().next().unwrap();
    assert!(reader.unwrap().token(b"order").await.unwrap().is_some());
    assert_eq!(guard.release().await, Released::Released);
    assert_eq!(redlock.health().await.unwrap()[0].servers[0].server, "mymaster/0");

    sentinels.kill(0);
    // Longer than a connection is used without a majority.
    let end = Instant::now() + 4 * SECOND;
    while Instant::now() < end {
        redlock.lock("order").await.unwrap().release().await;
    }
    sentinels.kill(1);
    let error = eventually(HANG, "no further locks", async || {
        redlock
            .try_lock("order")
            .await
            .err()
            .filter(|error| error.to_string().contains("127.0.0.1"))
    });
    let error = error.await.to_string();

    assert!(error.contains("no majority of its Sentinels names its address"), "{error}");
}

#[tokio::test]
async fn a_killed_primary_allows_no_second_lock_and_its_replica_grants_the_next_one() {
    let sentinels = Sentinels::start().await;
    let holder = provisioned(&sentinels).await;
    let rival = redlock(sentinels.url());
    all_answer(&rival).await;
    let guard = holder.lock("order").renew(false).wait(HANG).await.unwrap();
    let primary = sentinels.primary().await;

    primary.kill();
    let next = eventually(HANG, "the next lock", async || rival.try_lock("order").await).await;
    assert!(guard.is_lost());
    assert!(next.fencing_token() > guard.fencing_token());
    assert_ne!(sentinels.primary().await.port(), primary.port());
    assert_eq!(next.release().await, Released::Released);

    let again = eventually(HANG, "the next lock", async || holder.try_lock("order").await).await;
    assert_eq!(again.release().await, Released::Released);
}

#[tokio::test]
async fn a_former_primary_that_never_became_a_replica_grants_no_lock_that_it_lacks() {
    let sentinels = Sentinels::start().await;
    let first = redlock(sentinels.url());

    eventually(HANG, "a server that votes", async || first.provision().await).await;
    let former = sentinels.primary().await;
    former.pause();
    let next = redlock(sentinels.url());
    let guard =
        eventually(HANG, "the next primary", async || next.try_lock("order").renew(false).await)
            .await;
    former.resume();
    sentinels.fail_over_now().await;
    assert_eq!(sentinels.primary().await.port(), former.port());

    let rival = redlock(sentinels.url());
    let _next = eventually(HANG, "the next lock", async || rival.try_lock("order").await).await;
    assert!(guard.is_lost());
}

#[tokio::test]
async fn a_process_that_reaches_no_sentinel_loses_its_lock_before_the_new_primary_grants_it() {
    let sentinels = Sentinels::start().await;
    let mut proxies = Vec::new();
    for port in sentinels.ports() {
        proxies.push(Proxy::start(port).await);
    }
    let urls = proxies.iter().map(|proxy| Sentinels::url_of(proxy.port()));

    let cut_off = redlock_with(2 * TTL, Server::sentinel("mymaster", urls));
    assert_eq!(provision(&cut_off).await, Provisioned::New);

    let guard = cut_off.lock("order").wait(HANG).await.unwrap();
    let rival = redlock_with(2 * TTL, sentinels.url());
    let next = async {
        let next = eventually(HANG, "the next lock", async || rival.try_lock("order").await).await;
        (next, guard.is_lost())
    };
    let failover = async {
        proxies.iter().for_each(Proxy::blackhole);
        sentinels.fail_over().await;
        // The previous primary still renews the lock.
        assert!(!guard.is_lost());
    };
    let ((next, was_lost), ()) = tokio::join!(next, failover);

    assert!(was_lost);
    assert!(next.fencing_token() > guard.fencing_token());
}

/// A process that hears nothing of the failover still uses the previous primary. The key of the
/// holder expires there, while its renewals reach the new one.
#[tokio::test]
async fn a_short_lock_has_no_second_holder_on_the_previous_primary() {
    let sentinels = Sentinels::start().await;
    let mut proxies = Vec::new();
    for port in sentinels.ports() {
        proxies.push(Proxy::start(port).await);
    }
    let urls = proxies.iter().map(|proxy| Sentinels::url_of(proxy.port()));
    let cut_off = hurried(SECOND, Server::sentinel("mymaster", urls));
    let holder = hurried(SECOND, sentinels.url());
    provision(&holder).await;
    all_answer(&cut_off).await;

    let guard = holder.lock("order").wait(HANG).await.unwrap();
    let next = async { cut_off.lock("order").wait(3 * SECOND).await.map(|_next| guard.is_lost()) };
    let failover = async {
        proxies.iter().for_each(Proxy::blackhole);
        sentinels.fail_over().await;
    };
    let (was_lost, ()) = tokio::join!(next, failover);

    assert_ne!(was_lost.ok(), Some(false), "two holders");
}

#[tokio::test]
async fn sentinels_may_be_far_away_and_a_credentials_provider_slow() {
    let sentinels = Sentinels::start().await;
    let mut proxies = Vec::new();
    for port in sentinels.ports() {
        let proxy = Proxy::start(port).await;
        proxy.delay_replies(SECOND * 3 / 10);
        proxies.push(proxy);
    }
    let urls = proxies.iter().map(|proxy| Sentinels::url_of(proxy.port()));
    let slow = async || {
        sleep(SECOND * 7 / 2).await;
        Ok::<_, Infallible>(Credentials::new("any"))
    };
    let redlock = hurried(4 * SECOND, Server::sentinel("mymaster", urls).credentials(slow));
    provision(&redlock).await;

    let guard = eventually(HANG, "a lock", async || redlock.lock("order").await).await;
    guard.release().await;
}

/// The locks of two processes on one key.
#[derive(Default)]
struct Locks {
    history: History,
    /// The fencing tokens in the order of the locks, with the holders.
    tokens: Mutex<Vec<(u64, &'static str)>>,
}

impl Locks {
    async fn hold(&self, guard: Guard, holder: &'static str) {
        self.history.acquired("order", holder, Stamp::of(guard.valid_until()));
        self.tokens.lock().push((guard.fencing_token().unwrap().get(), holder));
        sleep(Duration::from_millis(2)).await;
        self.history.released("order", holder);
        guard.release().await;
    }

    /// Waits until both processes have acquired another lock.
    async fn continue_for(&self, holders: [&str; 2]) {
        let len = self.tokens.lock().len();
        eventually(HANG, "locks of both processes", async || {
            let tokens = self.tokens.lock();
            holders.iter().all(|holder| tokens[len..].iter().any(|(_, other)| other == holder))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_two_processes_hold_a_lock_during_a_manual_failover_and_back() {
    const CONNECTED: &str = "stays connected";
    const CONNECTS: &str = "connects for each lock";
    let sentinels = Sentinels::start().await;
    let connected = provisioned(&sentinels).await;
    let locks = Arc::new(Locks::default());

    let stays = tokio::spawn({
        let locks = Arc::clone(&locks);
        async move {
            loop {
                if let Ok(guard) = connected.lock("order").await {
                    locks.hold(guard, CONNECTED).await;
                }
            }
        }
    });
    let connects = tokio::spawn({
        let locks = Arc::clone(&locks);
        let url = sentinels.url();
        async move {
            loop {
                if let Ok(guard) = redlock(&url).lock("order").await {
                    locks.hold(guard, CONNECTS).await;
                }
            }
        }
    });
    for _ in ["the failover", "the failback"] {
        locks.continue_for([CONNECTED, CONNECTS]).await;
        sentinels.fail_over().await;
        locks.continue_for([CONNECTED, CONNECTS]).await;
    }
    stays.abort();
    connects.abort();
    check(&locks.history).assert_exclusive();
    let tokens = locks.tokens.lock();

    assert!(tokens.is_sorted_by(|(earlier, _), (later, _)| earlier < later), "{tokens:?}");
}

#[tokio::test]
async fn the_error_names_sentinels_that_are_down_and_a_name_that_they_do_not_know() {
    let down = "redis+sentinel://127.0.0.1:1,127.0.0.1:2,127.0.0.1:3/mymaster";
    let error = redlock(down).try_lock("order").await.unwrap_err().to_string();
    assert!(
        error.contains("mymaster/0: refused: no majority of its Sentinels names its address"),
        "{error}"
    );
    for sentinel in ["127.0.0.1:1: ", "127.0.0.1:2: ", "127.0.0.1:3: "] {
        assert!(error.contains(sentinel), "{error}");
    }

    let sentinels = Sentinels::start().await;
    let unknown = redlock(Server::sentinel("orders", sentinels.urls()));
    let error = unknown.try_lock("order").await.unwrap_err().to_string();
    assert!(
        error.contains("orders/0: refused: its Sentinels know no primary \"orders\""),
        "{error}"
    );

    let no_sentinel = redlock(Server::sentinel("a", [sentinels.primary().await.url()]));
    let error = no_sentinel.try_lock("order").await.unwrap_err().to_string();
    assert!(error.contains("it is not a Sentinel"), "{error}");
}
