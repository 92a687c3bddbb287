//! Detached handlers that have neither a client nor a lock.

use std::future::pending;
use std::time::Duration;

use axum::Router;
use axum::routing::{MethodRouter, any};
use http::request::Parts;
use http::{Method, Request};
use redlock_core::Redlock;
use redlock_tests::{HANG, Log, own_process};
use tokio::time::{Instant, sleep, timeout};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::layer::{Disconnect, Lost};
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockScope, RedlockLayer, key};
use tracing::Level;

use crate::support::{Gate, send};

const LIMIT: Duration = Duration::from_secs(1);

fn locking() -> RedlockLayer {
    RedlockLayer::new(Redlock::in_memory(), key::path())
}

fn unlocked() -> RedlockLayer {
    RedlockLayer::scope_only(Redlock::in_memory())
}

fn limited() -> RedlockLayer {
    unlocked().finish_within(LIMIT).unwrap()
}

/// Sends a request whose client waits for longer than the limit, and then leaves.
async fn abandon(route: MethodRouter, method: Method) {
    let request = Request::builder().method(method).header("idempotency-key", "1");
    let response = send(Router::new().route("/", route), request);
    timeout(3 * LIMIT, response).await.expect_err("a waiting client keeps its handler");
}

#[tokio::test(start_paused = true)]
async fn the_unlocked_handler_of_a_safe_method_ends_one_limit_after_its_client_has_left() {
    let without_key =
        RedlockLayer::new(Redlock::in_memory(), key::optional(|_: &Parts| None::<String>));

    for (layer, method) in [
        (locking().methods([Method::POST]), Method::GET),
        (locking(), Method::OPTIONS),
        (unlocked(), Method::HEAD),
        (without_key, Method::GET),
    ] {
        let gate = Gate::default();
        let layer = layer.finish_within(LIMIT).unwrap();

        abandon(any(gate.handler()).layer(layer.clone()), method).await;
        let disconnected_at = Instant::now();
        gate.dropped().await;

        assert_eq!(disconnected_at.elapsed(), LIMIT);
        assert!(layer.detached().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn every_other_detached_handler_finishes() {
    let gate = Gate::default();
    let handler = || any(gate.handler());
    let detaching = || unlocked().on_disconnect(Disconnect::Detach);
    let once = || {
        IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new())
            .shared_between_callers()
            .methods([Method::GET])
    };
    let cases = [
        (handler().layer(limited()), Method::POST),
        (handler().layer(limited()), Method::DELETE),
        (handler().layer(limited().on_lost(Lost::Continue)), Method::GET),
        (handler().layer(detaching()), Method::GET),
        (handler().layer((limited(), detaching())), Method::GET),
        (handler().layer((limited(), locking())), Method::GET),
        (handler().layer((locking(), limited())), Method::GET),
        (handler().layer((limited(), once())), Method::GET),
        (handler().layer((once(), limited())), Method::GET),
    ];
    let count = cases.len();

    for (route, method) in cases {
        abandon(route, method).await;
    }
    sleep(10 * LIMIT).await;
    gate.open();
    sleep(LIMIT).await;

    assert_eq!(gate.finished(), count);
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_a_lock_postpones_the_limit() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("report").await.unwrap();
    let wait = 10 * LIMIT;
    let layer = RedlockLayer::scope_only(redlock).wait(wait).finish_within(LIMIT).unwrap();
    let handler = async |scope: LockScope| {
        scope.lock("report").await.unwrap_err();
        pending::<()>().await;
    };
    let start = Instant::now();

    abandon(any(handler).layer(layer.clone()), Method::GET).await;
    timeout(HANG, layer.detached().finished()).await.expect("the handler ends");

    assert!((wait..wait + 2 * LIMIT).contains(&start.elapsed()), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn only_the_layer_that_drops_a_handler_warns_and_at_most_once_a_minute() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let gate = Gate::default();
    let route = any(gate.handler()).layer((limited().name("outer"), limited().name("inner")));

    for _ in 0..3 {
        abandon(route.clone(), Method::GET).await;
        gate.dropped().await;
    }

    let warnings = log.lines("tower_redlock");
    assert_eq!(warnings.len(), 1, "{warnings:#?}");
    for part in ["inner", "GET", "without a lock", "finish_within"] {
        assert!(warnings[0].contains(part), "{warnings:#?}");
    }
    assert_eq!(log.lines("lost"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn an_inner_layer_that_does_not_detach_hides_no_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let gate = Gate::default();

    abandon(any(gate.handler()).layer((limited(), unlocked())), Method::GET).await;
    gate.dropped().await;

    assert_eq!(log.lines("without a lock was stopped").len(), 1);
}
