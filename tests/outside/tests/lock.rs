//! Locks with the features and the crypto providers of the application.

use std::time::Duration;

use redlock_core::config::{Safety, Server};
use redlock_core::locks::Released;
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_outside::{Redis, block_on};
use tower_redlock::Once;
use tower_redlock::records::{Persistence, RedisRecords};

fn redlock(server: Server) -> Redlock {
    // A busy machine needs seconds for a TLS handshake of a debug build.
    let config = Config::servers([server])
        .key_prefix("")
        .safety(Safety::Plain)
        .ttl(Duration::from_secs(30))
        .server_deadline(Duration::from_secs(14));
    Redlock::new(config.build().unwrap())
}

async fn locks_and_releases(server: Server) {
    let redlock = redlock(server);
    let guard = redlock.lock("order").await.unwrap();
    let refused = redlock.try_lock("order").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Contended, "{refused}");
    assert_eq!(guard.release().await, Released::Released);
}

#[test]
fn locks_work_without_tls() {
    let redis = Redis::start();
    block_on(locks_and_releases(redis.plain()));
}

#[cfg(any(feature = "tls-aws-lc", feature = "tls-ring"))]
#[test]
fn locks_work_over_tls_without_an_installed_crypto_provider() {
    let redis = Redis::start();
    block_on(locks_and_releases(redis.tls()));
}

#[cfg(any(feature = "tls-aws-lc", feature = "tls-ring"))]
#[test]
fn the_error_for_an_untrusted_certificate_authority_names_the_certificate() {
    let redis = Redis::start();
    let error = block_on(async {
        let redlock = redlock(redis.tls_by_the_system());
        redlock.try_lock("order").await.unwrap_err()
    });
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().to_lowercase().contains("certificate"), "{error}");
}

#[cfg(not(any(feature = "tls-aws-lc", feature = "tls-ring")))]
#[test]
fn tls_without_a_provider_is_refused_at_the_start() {
    for url in [
        "rediss://localhost",
        "valkeys://localhost",
        "rediss+cluster://localhost",
        "rediss+sentinel://localhost/main",
    ] {
        let of_locks = Config::servers([url]).key_prefix("{app}:").build().unwrap_err();
        let of_records = block_on(RedisRecords::connect(url, Persistence::Required)).unwrap_err();

        for error in [of_locks.to_string(), of_records.to_string()] {
            assert!(error.contains("the feature `tls-aws-lc`"), "{url}: {error}");
        }
    }
}

#[test]
fn records_in_redis_need_no_feature() {
    let redis = Redis::start();

    let deleted = block_on(async {
        let records = RedisRecords::connect(&redis.url(), Persistence::NotRequired).await.unwrap();
        records.delete_expired().await.unwrap()
    });

    assert_eq!(deleted, 0);
}

#[test]
fn once_needs_no_feature() {
    let redis = Redis::start();

    let values = block_on(async {
        let records = RedisRecords::connect(&redis.url(), Persistence::NotRequired).await.unwrap();
        let once = Once::new("invoices", redlock(redis.plain()), records, Duration::MAX);
        let first = once.run(42, (), async |_| Ok(1)).await.unwrap();
        let second = once.run(42, (), async |_| Ok(2)).await.unwrap();
        [first, second]
    });

    assert_eq!(values, [1, 1]);
}

#[test]
fn the_lock_layer_can_be_built_without_default_features() {
    use tower_redlock::RedlockLayer;
    let layer = RedlockLayer::new(Redlock::in_memory(), tower_redlock::key::path());
    assert!(format!("{layer:?}").contains("RedlockLayer"), "{layer:?}");
}

/// The compiler prefers a method of `Redlock` to that of a trait, so this test would not compile
/// if an application could call one of the two. Both can free the keys of living guards.
#[test]
fn an_application_can_call_neither_close_nor_provision() {
    trait Absent {
        fn close(&self) -> &'static str {
            "absent"
        }

        fn provision(&self) -> &'static str {
            "absent"
        }
    }
    impl Absent for Redlock {}

    let redlock = redlock(Server::from("redis://127.0.0.1:1"));

    assert_eq!(redlock.close(), "absent");
    assert_eq!(redlock.provision(), "absent");
}
