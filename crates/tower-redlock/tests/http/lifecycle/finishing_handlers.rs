//! The default for a request that is dropped: a handler that holds a lock finishes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::Router;
use axum::routing::{MethodRouter, any, post};
use futures_util::future::join_all;
use http::{Method, Request, StatusCode};
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use redlock_tests::{Log, own_process};
use tokio::time::{Instant, sleep, timeout};
use tower_http::timeout::TimeoutLayer;
use tower_http::trace::TraceLayer;
use tower_redlock::layer::{Disconnect, OnUnavailable};
use tower_redlock::{LockScope, RedlockLayer, key};
use tracing::Level;

use crate::is_held;
use crate::support::{Gate, send};

const MOMENT: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);

fn lock(redlock: &Redlock, key: &'static str) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), move |_: &http::request::Parts| key)
}

fn timeout_layer(limit: Duration) -> TimeoutLayer {
    TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, limit)
}

async fn call(route: MethodRouter, method: Method) -> StatusCode {
    let request = Request::builder().method(method).uri("/");
    send(Router::new().route("/", route), request).await.status()
}

/// Sends a request, and leaves after a second.
async fn disconnect(route: MethodRouter, method: Method) {
    timeout(SECOND, call(route, method)).await.expect_err("the request is still running");
}

/// Returns the whole seconds until the handler is dropped.
async fn seconds_until_drop(gate: &Gate) -> u64 {
    let began = Instant::now();
    gate.dropped().await;
    began.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_may_write_under_its_lock_finishes_after_a_disconnect() {
    let redlock = Redlock::in_memory();
    let order = || lock(&redlock, "order");

    for (layer, method) in [
        (order(), Method::POST),
        (order(), Method::GET),
        (order().write(), Method::GET),
        (order().permits(1).unwrap(), Method::GET),
        (order().permits(2).unwrap(), Method::POST),
        (order().read(), Method::POST),
    ] {
        let gate = Gate::default();
        disconnect(any(gate.handler()).layer(layer.clone()), method.clone()).await;
        sleep(29 * SECOND).await;
        assert!(!redlock.held().is_empty(), "{method} {layer:?}");

        gate.open();
        layer.detached().finished().await;
        assert_eq!(gate.finished(), 1, "{method} {layer:?}");
        assert!(redlock.held().is_empty(), "{method} {layer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_has_locked_by_itself_finishes_after_an_outer_timeout() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let pass = gate.handler();
    let handler = async move |scope: LockScope| {
        scope.lock("order").await.unwrap();
        pass().await;
    };
    let layer = RedlockLayer::scope_only(redlock.clone());
    let route = post(handler).layer((timeout_layer(SECOND), layer.clone()));

    assert_eq!(call(route, Method::POST).await, StatusCode::GATEWAY_TIMEOUT);
    sleep(SECOND).await;
    assert!(is_held(&redlock, "order").await);

    gate.open();
    layer.detached().finished().await;
    assert_eq!(gate.finished(), 1);
    assert!(!is_held(&redlock, "order").await);
}

#[tokio::test(start_paused = true)]
async fn a_handler_without_a_lock_or_one_that_only_reads_is_dropped_with_its_request() {
    let redlock = Redlock::in_memory();
    let order = || lock(&redlock, "order");

    for (layer, method) in [
        (RedlockLayer::scope_only(redlock.clone()), Method::POST),
        (order().methods([Method::PUT]), Method::POST),
        (order().read(), Method::GET),
        (order().permits(2).unwrap(), Method::GET),
        (order().on_disconnect(Disconnect::Cancel), Method::POST),
    ] {
        let gate = Gate::default();
        disconnect(any(gate.handler()).layer(layer.clone()), method.clone()).await;
        assert_eq!(seconds_until_drop(&gate).await, 0, "{method} {layer:?}");

        let writer = redlock.lock("order").write().wait(SECOND).await;
        writer.unwrap_or_else(|error| panic!("{method} {layer:?}: {error}")).release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_waits_for_its_first_lock_is_dropped() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    gate.open();
    let pass = gate.handler();
    let handler = async move |scope: LockScope| {
        scope.lock("order").await.unwrap();
        pass().await;
    };

    for layer in [lock(&redlock, "order"), RedlockLayer::scope_only(redlock.clone())] {
        let holder = redlock.lock("order").await.unwrap();
        disconnect(post(handler.clone()).layer(layer.wait(60 * SECOND)), Method::POST).await;
        holder.release().await;
        sleep(SECOND).await;

        assert_eq!(gate.finished(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_whose_client_stays_has_its_task_locals_and_no_time_limit() {
    tokio::task_local!(static TENANT: &'static str);
    let handler = async || {
        sleep(120 * SECOND).await;
        TENANT.get()
    };
    let route = post(handler).layer(lock(&Redlock::in_memory(), "order"));

    let status = TENANT.scope("acme", call(route, Method::POST)).await;

    assert_eq!(status, StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn a_handler_logs_in_the_span_of_its_request_after_a_disconnect() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let handler = async || {
        sleep(2 * SECOND).await;
        tracing::info!("booked");
    };
    let trace = TraceLayer::new_for_http()
        .make_span_with(|_: &axum::extract::Request| tracing::info_span!("request", id = 42));
    let layer = lock(&Redlock::in_memory(), "order");

    disconnect(post(handler).layer((trace, layer.clone())), Method::POST).await;
    layer.detached().finished().await;

    let line = log.lines("booked").pop().expect("the handler finishes");
    assert!(line.contains("id=42"), "{line}");
}

#[tokio::test(start_paused = true)]
async fn a_handler_gets_30_seconds_once_for_all_layers() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let handler = || post(gate.handler());
    let named = |key| lock(&redlock, key);

    for route in [
        handler().layer(named("a")),
        handler().layer((named("b"), named("c"), named("d"))),
        handler().layer((RedlockLayer::scope_only(redlock.clone()), named("e"))),
        handler().layer((named("f"), timeout_layer(20 * SECOND), named("g"))),
    ] {
        disconnect(route, Method::POST).await;

        assert_eq!(seconds_until_drop(&gate).await, 30);
    }
}

#[tokio::test(start_paused = true)]
async fn an_inner_finish_within_keeps_its_longer_limit_and_the_outer_lock() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let inner = lock(&redlock, "inner").finish_within(120 * SECOND).unwrap();
    let route = post(gate.handler()).layer((lock(&redlock, "outer"), inner.clone()));

    disconnect(route, Method::POST).await;
    sleep(100 * SECOND).await;
    assert!(is_held(&redlock, "outer").await);

    gate.open();
    inner.detached().finished().await;
    sleep(MOMENT).await;
    assert_eq!(gate.finished(), 1);
    assert!(!is_held(&redlock, "outer").await);
}

#[tokio::test(start_paused = true)]
async fn the_limit_of_an_outer_layer_is_no_disconnect() {
    let away = Cluster::new(1);
    away.server(0).pause();
    let unlocked = lock(&away.redlock(), "outer").on_unavailable(OnUnavailable::RunUnlocked);

    for outer in [lock(&Redlock::in_memory(), "outer"), unlocked] {
        let gate = Gate::default();
        let outer = outer.max_hold(5 * SECOND).unwrap();
        let route = post(gate.handler()).layer((outer, lock(&Redlock::in_memory(), "inner")));

        assert_eq!(call(route, Method::POST).await, StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(seconds_until_drop(&gate).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hundred_clients_that_time_out_and_retry_lose_no_update_and_leave_no_backlog() {
    static BALANCE: AtomicU32 = AtomicU32::new(0);
    static DEPOSITS: AtomicU32 = AtomicU32::new(0);

    /// Like a statement of a database, the write happens even if the handler is dropped.
    async fn deposit() {
        let balance = BALANCE.load(Ordering::SeqCst);
        let write = tokio::spawn(async move {
            sleep(Duration::from_millis(300)).await;
            BALANCE.store(balance + 1, Ordering::SeqCst);
            DEPOSITS.fetch_add(1, Ordering::SeqCst);
        });
        write.await.unwrap();
    }

    let cluster = Cluster::new(1);
    let instances = Arc::new([(); 2].map(|()| {
        let layer = RedlockLayer::new(cluster.redlock(), key::path());
        post(deposit).layer(layer.wait(10 * SECOND))
    }));
    let end = Instant::now() + 10 * SECOND;

    let clients = (0..100).map(|client| {
        let instances = Arc::clone(&instances);
        tokio::spawn(async move {
            sleep(MOMENT * client).await;
            while Instant::now() < end {
                let instance = instances[client as usize % 2].clone();
                _ = timeout(SECOND / 2, call(instance, Method::POST)).await;
            }
        })
    });
    join_all(clients).await;
    let answer = timeout(SECOND, call(instances[0].clone(), Method::POST)).await;

    assert_eq!(answer, Ok(StatusCode::OK));
    assert!(DEPOSITS.load(Ordering::SeqCst) > 20);
    assert_eq!(BALANCE.load(Ordering::SeqCst), DEPOSITS.load(Ordering::SeqCst));
}
