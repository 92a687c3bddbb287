//! TTLs and other times of a lock that the configuration does not allow.

use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_core::{Config, ErrorKind, Key, Redlock};
use serde::Deserialize;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockResource, Locked, RedlockLayer};

use crate::keyed;
use crate::support::{problem, send};

#[test]
fn a_layer_is_not_built_with_a_ttl_or_max_hold_that_the_configuration_does_not_allow() {
    let config = Config::memory().max_ttl(Duration::from_secs(10)).build().unwrap();
    let redlock = Redlock::new(config);
    for ttl in [Duration::ZERO, Duration::from_secs(11), Duration::MAX] {
        let error = keyed(&redlock).ttl(ttl).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("ttl = "), "{error}");
    }
    assert!(keyed(&redlock).ttl(Duration::from_secs(10)).is_ok());

    let error = keyed(&redlock).max_hold(Duration::ZERO).unwrap_err();
    assert!(error.to_string().contains("max_hold"), "{error}");
    let once = IdempotencyLayer::new(redlock, MemoryRecords::new()).shared_between_callers();
    assert!(once.lock(|lock| lock.ttl(Duration::MAX)).is_err());
}

#[tokio::test]
async fn a_locked_argument_with_an_invalid_ttl_is_500() {
    #[derive(Deserialize)]
    struct Invalid;
    impl LockResource for Invalid {
        fn lock_key(&self) -> Key {
            Key::hashed("k")
        }

        fn ttl(&self) -> Option<Duration> {
            Some(Duration::ZERO)
        }
    }

    let handler = post(|_: Locked<Path<Invalid>>| async {});
    let layer = RedlockLayer::scope_only(Redlock::in_memory());

    let response = send(Router::new().route("/", handler).layer(layer), Request::post("/")).await;

    assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(
        problem(response).await["type"],
        "https://docs.rs/tower-redlock/#lock-misconfigured"
    );
}
