//! Leases are extended, renewed, lost and transferred, for one key or several.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use futures_util::FutureExt;
use redlock_core::clock::{Clock, Moment, SystemClock};
use redlock_core::config::Safety;
use redlock_core::locks::{LeaseState, LostReason, Released};
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{
    Fleet, HANG, LONG_TTL, Proxy, RedisServer, all_answer, eventually, own_process,
};
use tokio::time::timeout;

/// Longer than two server deadlines, and short enough to wait for its end.
const SHORT: Duration = Duration::from_secs(6);

fn redlock<S: AsRef<str>>(urls: &[S], label: &str) -> Redlock {
    let config = Config::servers(urls.iter().map(AsRef::as_ref))
        .key_prefix("")
        .ttl(LONG_TTL)
        .max_ttl(LONG_TTL)
        .server_deadline(Duration::from_secs(2))
        .label(label)
        .safety(Safety::Plain);
    Redlock::new(config.build().unwrap())
}

async fn on(fleet: &Fleet) -> Redlock {
    let redlock = redlock(&fleet.urls(), "lease");
    all_answer(&redlock).await;
    redlock
}

async fn everywhere(fleet: &Fleet) {
    eventually(HANG, "every key", async || fleet.total_keys().await == fleet.len()).await;
}

/// Waits until the servers have run all commands, including background releases.
async fn everything_arrived(redlock: &Redlock) {
    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extension_sets_the_time_to_live_on_every_server() {
    let fleet = Fleet::start(3).await;
    let redlock = on(&fleet).await;

    let guard = redlock.lock("k").await.unwrap();
    everywhere(&fleet).await;
    for ttl in [2 * LONG_TTL, LONG_TTL / 2] {
        let began = Instant::now();
        let validity = guard.extend(ttl).await.unwrap();

        assert!(
            validity <= ttl - ttl / 100 && validity + began.elapsed() > ttl - ttl / 50,
            "{validity:?} of {ttl:?}"
        );

        eventually(HANG, "the new time to live on every server", async || {
            for server in fleet.iter() {
                let left = server.pttl("k").await.expect("the key is there");
                if left > ttl || left + began.elapsed() + Duration::from_millis(2) < ttl {
                    return false;
                }
            }
            true
        })
        .await;
        assert!(guard.remaining() <= validity);
    }

    assert_eq!(guard.release().await, Released::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_of_another_program_is_neither_extended_nor_deleted() {
    let fleet = Fleet::start(3).await;
    let redlock = on(&fleet).await;

    let guard = redlock.lock("k").await.unwrap();
    everywhere(&fleet).await;
    for server in fleet.iter() {
        server.set_foreign("k", "another program", LONG_TTL).await;
    }
    let error = guard.extend(2 * LONG_TTL).await.unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Lost);
    assert_eq!(timeout(HANG, guard.lost()).await.unwrap(), LostReason::TakenOver);
    assert_eq!(guard.release().await, Released::AlreadyExpired);

    everything_arrived(&redlock).await;
    for server in fleet.iter() {
        assert_eq!(server.get("k").await.as_deref(), Some("another program"));
        assert!(server.pttl("k").await.unwrap() <= LONG_TTL);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extension_does_not_restore_a_deleted_key() {
    let fleet = Fleet::start(3).await;
    let redlock = on(&fleet).await;

    let guard = redlock.lock("k").await.unwrap();
    everywhere(&fleet).await;

    // One server without the key is a minority.
    fleet[2].delete("k").await;
    guard.extend(LONG_TTL).await.unwrap();
    fleet[1].delete("k").await;
    let error = guard.extend(LONG_TTL).await.unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
    assert_eq!(guard.state(), LeaseState::Lost(LostReason::TakenOver));
    assert!(guard.remaining().is_zero());
    assert_eq!(guard.release().await, Released::AlreadyExpired);

    everything_arrived(&redlock).await;
    assert_eq!(fleet.total_keys().await, 0, "no extension has set the key, the release left none");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extension_without_a_majority_keeps_the_old_validity() {
    let fleet = Fleet::start(3).await;
    let redlock = on(&fleet).await;

    let guard = redlock.lock("k").await.unwrap();
    everywhere(&fleet).await;
    fleet.pause(0);
    fleet.pause(1);
    let error = guard.extend(10 * LONG_TTL).await.unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(!guard.is_lost());
    assert!(guard.remaining() < LONG_TTL);

    fleet.resume(0);
    fleet.resume(1);
    eventually(HANG, "an extension", async || guard.extend(LONG_TTL).await).await;
    drop(guard);
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shorter_extension_applies_immediately_even_if_its_future_is_dropped() {
    let fleet = Fleet::start(3).await;
    let redlock = on(&fleet).await;

    let guard = redlock.lock("k").renew(false).await.unwrap();
    everywhere(&fleet).await;
    fleet.iter().for_each(RedisServer::pause);
    assert!(guard.extend(SHORT).now_or_never().is_none());
    assert_eq!(timeout(HANG, guard.lost()).await.unwrap(), LostReason::Expired);

    fleet.iter().for_each(RedisServer::resume);
    drop(guard);
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_lease_lasts_until_max_hold() {
    let fleet = Fleet::start(3).await;
    let redlock = on(&fleet).await;
    let max_hold = 2 * SHORT;

    let start = Instant::now();
    let guard = redlock.lock("k").ttl(SHORT).max_hold(max_hold).await.unwrap();
    let other = self::redlock(&fleet.urls(), "other");
    let waiting = other.lock("k").wait(HANG).into_future();
    let waiting = tokio::spawn(async { (waiting.await.unwrap(), Instant::now()) });

    // This deadline is the claim: the renewals end at `max_hold`.
    assert_eq!(timeout(max_hold + SHORT * 4 / 3, guard.lost()).await.unwrap(), LostReason::MaxHold);
    assert!(start.elapsed() >= max_hold, "lost after {:?}", start.elapsed());
    assert_eq!(guard.release().await, Released::AlreadyExpired);

    let (next, acquired) = waiting.await.unwrap();
    assert!(acquired >= start + max_hold, "acquired by another after {:?}", acquired - start);

    next.release().await;
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_ends_at_max_hold_even_if_its_ttl_is_longer() {
    let fleet = Fleet::start(3).await;
    let redlock = on(&fleet).await;
    let max_hold = Duration::from_millis(500);

    let guard = redlock.lock("k").max_hold(max_hold).await.unwrap();

    assert!(guard.remaining() <= max_hold);
    // On a slow machine the lock may already be lost.
    if let Ok(validity) = guard.extend(LONG_TTL).await {
        assert!(validity <= max_hold);
    }
    assert_eq!(timeout(HANG, guard.lost()).await.unwrap(), LostReason::MaxHold);
    assert_eq!(guard.release().await, Released::AlreadyExpired);
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_lease_is_lost_when_its_key_is_deleted() {
    let fleet = Fleet::start(3).await;
    let redlock = on(&fleet).await;

    let guard = redlock.lock("k").ttl(SHORT).await.unwrap();
    everywhere(&fleet).await;
    eventually(HANG, "the loss", async || {
        // A renewal between the two sets the first key again.
        tokio::join!(fleet[0].delete("k"), fleet[1].delete("k"));
        guard.is_lost()
    })
    .await;

    assert_eq!(guard.lost().await, LostReason::TakenOver);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_expires_on_time_even_if_no_server_answers() {
    let fleet = Fleet::start(3).await;
    let mut proxies = Vec::new();
    for server in fleet.iter() {
        proxies.push(Proxy::in_front_of(server).await);
    }
    let urls: Vec<String> = proxies.iter().map(Proxy::url).collect();
    let redlock = redlock(&urls, "lease");

    for (key, silence) in [
        ("hung", &(|| (0..3).for_each(|server| fleet.pause(server))) as &dyn Fn()),
        ("swallowed", &|| proxies.iter().for_each(Proxy::blackhole)),
    ] {
        let guard = redlock.lock(key).ttl(SHORT).wait(HANG).await.unwrap();
        silence();
        // `library/virtual_time.rs` asserts the moment of the report.
        assert_eq!(timeout(HANG, guard.lost()).await.unwrap(), LostReason::Expired, "{key}");
        assert!(guard.remaining().is_zero(), "{key}");
        drop(guard);
        (0..3).for_each(|server| fleet.resume(server));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_guard_does_not_release_the_next_lock() {
    let fleet = Fleet::start(3).await;
    let other = redlock(&fleet.urls(), "other");
    let redlock = on(&fleet).await;

    let stale = redlock.lock("k").renew(false).ttl(SHORT).await.unwrap();
    let successor = other.lock("k").wait(HANG).await.unwrap();
    // On one server the old key may have expired later. Two of three servers are enough.
    assert!(stale.is_lost());

    let error = stale.extend(LONG_TTL).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
    assert_eq!(stale.release().await, Released::AlreadyExpired);

    everything_arrived(&redlock).await;
    assert_eq!(successor.extend(LONG_TTL).await.map(|_| ()).map_err(|error| error.kind()), Ok(()));
    assert!(fleet.total_keys().await >= 2);
    assert_eq!(successor.release().await, Released::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_process_can_extend_and_release_a_lock_with_its_token() {
    let fleet = Fleet::start(3).await;
    let other = redlock(&fleet.urls(), "other");
    let redlock = on(&fleet).await;
    let token = redlock.lock("k").await.unwrap().into_token();
    everywhere(&fleet).await;
    let token = token.as_str().parse().expect("a token can be sent as text");

    let validity = other.extend("k", &token, 10 * LONG_TTL).await.unwrap();
    assert!(validity > 9 * LONG_TTL, "{validity:?}");
    let inspection = other.inspect("k").await.unwrap();
    assert!(inspection.held);
    assert_eq!(inspection.holder.as_deref(), Some("lease"));
    assert!(inspection.free_in.unwrap() > 9 * LONG_TTL);
    assert_eq!(other.unlock("k", &token).await.unwrap(), Released::Released);
    fleet.eventually_empty(HANG).await;

    assert_eq!(other.unlock("k", &token).await.unwrap(), Released::AlreadyExpired);
    assert_eq!(other.extend("k", &token, LONG_TTL).await.unwrap_err().kind(), ErrorKind::Lost);
    assert!(!other.inspect("k").await.unwrap().held);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_lock_drops_the_work_when_the_lock_is_lost() {
    let fleet = Fleet::start(3).await;
    let redlock = on(&fleet).await;
    assert!(redlock.with_lock("k", |lease| async move { !lease.is_lost() }).await.unwrap());
    assert!(fleet.total_keys().await <= 1, "released on a majority before it returns");

    let quick = Redlock::new(
        Config::servers(fleet.urls())
            .key_prefix("")
            .ttl(SHORT)
            .server_deadline(Duration::from_secs(2))
            .safety(Safety::Plain)
            .build()
            .unwrap(),
    );
    let (still_works, dropped) = tokio::sync::oneshot::channel::<()>();
    let work = quick.with_lock("k", async |_| {
        let _still_works = still_works;
        everywhere(&fleet).await;
        for server in fleet.iter() {
            server.delete("k").await;
        }
        std::future::pending::<()>().await;
    });
    let error = timeout(HANG, work).await.unwrap().unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Lost);
    assert!(dropped.await.is_err(), "the work was dropped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_all_avoids_deadlocks_and_locks_all_keys_or_none() {
    let fleet = Fleet::start(3).await;
    let one = on(&fleet).await;
    let two = redlock(&fleet.urls(), "two");
    let keys = ["a", "b", "c"];
    let mut backwards = keys;
    backwards.reverse();
    // Opposite orders without a timeout would deadlock if the keys were not sorted.
    let lock_often = async |keys: [&'static str; 3]| {
        let pauses = (Duration::from_millis(1), Duration::from_millis(5));
        let config = Config::servers(fleet.urls())
            .key_prefix("")
            .ttl(LONG_TTL)
            .max_ttl(LONG_TTL)
            .max_retry(u32::MAX);
        let config = config.safety(Safety::Plain).server_deadline(Duration::from_secs(2));
        let patient = Redlock::new(config.retry_interval(pauses.0, pauses.1).build().unwrap());
        for _ in 0..50 {
            // A deadlock would last until the keys expire.
            let guards = timeout(HANG, patient.lock_all(keys)).await;
            let guards = guards.expect("no deadlock").unwrap();
            assert_eq!(guards.len(), 3);
            for guard in guards {
                guard.release().await;
            }
        }
    };

    tokio::join!(lock_often(keys), lock_often(backwards));

    fleet.eventually_empty(HANG).await;

    let held = one.lock("b").await.unwrap();
    everywhere(&fleet).await;
    assert_eq!(two.lock_all(keys).await.unwrap_err().kind(), ErrorKind::Contended);
    eventually(HANG, "only the held key to be left", async || {
        fleet.keys().await.values().all(|keys| keys == &["b"])
    })
    .await;
    held.release().await;
    fleet.eventually_empty(HANG).await;
}

/// A clock that can be set forward.
#[derive(Debug, Default)]
struct SetClock {
    system: SystemClock,
    secs_ahead: AtomicU64,
}

impl Clock for SetClock {
    fn now(&self) -> Moment {
        let ahead = Duration::from_secs(self.secs_ahead.load(Ordering::Relaxed));
        Moment::from_origin(self.system.now().since(Moment::default()) + ahead)
    }
}

/// The work blocks its thread, or the machine sleeps.
#[tokio::test]
async fn work_that_ends_after_its_lock_is_an_error_although_nothing_could_stop_it() {
    let clock = Arc::new(SetClock::default());
    let redlock = Redlock::new(Config::memory().clock(Arc::clone(&clock)).build().unwrap());
    let works_too_long = || clock.secs_ahead.fetch_add(3_600, Ordering::Relaxed);
    let one = redlock.with_lock("k", async |_| works_too_long()).await;
    let all = redlock.lock_all(["k", "l"]).run(async |_| works_too_long()).await;
    assert_eq!([one, all].map(|done| done.unwrap_err().kind()), [ErrorKind::Lost; 2]);
}

#[tokio::test]
async fn a_loss_that_this_process_caused_is_reported_with_its_cure() {
    own_process!();
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber =
        tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap())).finish();
    // Any thread may notice the loss first.
    tracing::subscriber::set_global_default(subscriber).unwrap();
    let logged = |text: &str| fs::read_to_string(log.path()).unwrap().contains(text);

    let fleet = Fleet::start(1).await;
    let clock = Arc::new(SetClock::default());
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .safety(Safety::Plain)
        .ttl(LONG_TTL)
        .max_ttl(LONG_TTL);
    let redlock = Redlock::new(config.clock(Arc::clone(&clock)).build().unwrap());
    let guard = redlock.lock("k").wait(HANG).await.unwrap();
    clock.secs_ahead.store(2 * LONG_TTL.as_secs(), Ordering::Relaxed);
    let error = guard.extend(LONG_TTL).await.unwrap_err().to_string();
    assert!(error.contains("the clock of this machine was set forward"), "{error}");
    drop(guard);
    assert!(logged("the clock of this machine was set forward"));

    // No thread renews locks in memory while their runtime is blocked.
    let redlock = Redlock::in_memory();
    let ttl = Duration::from_millis(200);
    let guard = redlock.lock("k").ttl(ttl).await.unwrap();
    thread::sleep(2 * ttl);
    let error = guard.ensure(Duration::ZERO).unwrap_err().to_string();
    assert!(error.contains("spawn_blocking"), "{error}");
    drop(guard);
    assert!(logged("spawn_blocking"));

    let guard = redlock.lock("k").renew(false).ttl(ttl).await.unwrap();
    thread::sleep(2 * ttl);
    let error = guard.ensure(Duration::ZERO).unwrap_err().to_string();
    assert!(error.ends_with("its validity ran out"), "{error}");
}
