//! The recipe of `docs/locks/overload.md` for a route with idempotency keys and a lock.

use std::convert::Infallible;

use axum::body::Body;
use axum::error_handling::HandleErrorLayer;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use axum::{BoxError, Router};
use futures_util::FutureExt;
use http::{StatusCode, request::Builder};
use redlock_core::Redlock;
use redlock_tests::assert_printed;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tower::limit::GlobalConcurrencyLimitLayer;
use tower::{ServiceBuilder, ServiceExt};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::{RedlockLayer, key};

use super::MINUTE;
use crate::{Store, Work, once, send};

/// The number of places in the limit of the recipe.
const PLACES: usize = 10;
const PAYMENTS: usize = 16;

type Once = IdempotencyLayer;
type Order = fn(Once, RedlockLayer) -> MethodRouter<Work>;

async fn withdraw(State(work): State<Work>, request: Request) -> Response {
    work.handle(request).await
}

#[rustfmt::skip]
fn as_printed(once: Once, lock: RedlockLayer) -> MethodRouter<Work> {
    // The recipe begins.
    let limit = GlobalConcurrencyLimitLayer::new(10);
    let withdrawals = post(withdraw)
        .route_layer(lock)
        .route_layer(ServiceBuilder::new().layer(once).layer(limit));
    // The recipe ends.
    withdrawals
}

fn limit() -> GlobalConcurrencyLimitLayer {
    GlobalConcurrencyLimitLayer::new(PLACES)
}

fn with_lock_between(once: Once, lock: RedlockLayer) -> MethodRouter<Work> {
    post(withdraw).route_layer(ServiceBuilder::new().layer(once).layer(lock).layer(limit()))
}

fn with_error_handler_between(once: Once, lock: RedlockLayer) -> MethodRouter<Work> {
    let errors = HandleErrorLayer::new(async |_: Infallible| StatusCode::INTERNAL_SERVER_ERROR);
    let layers = ServiceBuilder::new().layer(once).layer(errors).layer(limit());
    post(withdraw).route_layer(lock).route_layer(layers)
}

fn with_buffer_between(once: Once, lock: RedlockLayer) -> MethodRouter<Work> {
    let errors = HandleErrorLayer::new(async |_: BoxError| StatusCode::INTERNAL_SERVER_ERROR);
    let layers = ServiceBuilder::new().layer(errors).layer(once).buffer(PAYMENTS).layer(limit());
    post(withdraw).route_layer(lock).route_layer(layers)
}

fn with_separate_calls(once: Once, lock: RedlockLayer) -> MethodRouter<Work> {
    post(withdraw).route_layer(lock).route_layer(limit()).route_layer(once)
}

fn account_lock() -> RedlockLayer {
    let account = key::path_params(|id: u64| format!("account:{id}"));
    RedlockLayer::new(Redlock::in_memory(), account)
}

/// Each instance has its own locks, so to a second instance, the first one has crashed.
fn instance(order: Order, store: &Store, work: &Work) -> Router {
    let withdrawals = order(once(store).shared_between_callers(), account_lock());
    Router::new().route("/{id}", withdrawals).with_state(work.clone())
}

fn payment(account: usize) -> Builder {
    Request::post(format!("/{account}")).header("idempotency-key", "a")
}

/// Sends all payments, and returns when each of them runs or waits for a place.
async fn begin_payments(app: &Router) -> Vec<JoinHandle<Result<Response, Infallible>>> {
    let mut clients = Vec::new();
    for account in 0..PAYMENTS {
        let request = payment(account).body(Body::empty()).unwrap();
        clients.push(tokio::spawn(app.clone().oneshot(request)));
        // Virtual time passes only when no task can continue.
        sleep(MINUTE / 60).await;
    }
    clients
}

/// Returns the statuses that the retries of the waiting payments get after a crash.
async fn retries_after_crash(order: Order) -> Vec<StatusCode> {
    let store = Store::default();
    let _clients = begin_payments(&instance(order, &store, &Work::default())).await;

    let restarted = instance(order, &store, &Work::ungated());
    let mut statuses = Vec::new();
    for account in PLACES..PAYMENTS {
        statuses.push(send(&restarted, payment(account), "").await.status());
    }
    statuses
}

#[test]
fn the_guide_has_the_order_of_layers_that_is_tested() {
    let guide = include_str!("../../../../../docs/locks/overload.md");
    assert_printed(guide, include_str!("concurrency_limit.rs"));
}

#[tokio::test(start_paused = true)]
async fn a_payment_that_waited_for_the_printed_limit_at_a_crash_can_be_repeated() {
    let statuses = retries_after_crash(as_printed).await;

    assert_eq!(statuses, [StatusCode::CREATED; PAYMENTS - PLACES]);
}

/// The guide warns of this.
#[tokio::test(start_paused = true)]
async fn a_crash_interrupts_waiting_payments_unless_the_limit_is_directly_inside() {
    let orders: [(&str, Order); 4] = [
        ("lock", with_lock_between),
        ("error handler", with_error_handler_between),
        ("buffer", with_buffer_between),
        ("separate calls", with_separate_calls),
    ];

    for (name, order) in orders {
        let statuses = retries_after_crash(order).await;

        assert_eq!(statuses, [StatusCode::CONFLICT; PAYMENTS - PLACES], "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_payment_that_is_abandoned_at_the_printed_limit_runs_only_when_it_is_repeated() {
    let work = Work::default();
    let app = instance(as_printed, &Store::default(), &work);
    let clients = begin_payments(&app).await;

    for client in clients {
        client.abort();
        assert!(client.await.unwrap_err().is_cancelled());
    }
    work.gate.open();
    sleep(MINUTE).await;
    assert_eq!(work.times(), PLACES);

    for account in 0..PAYMENTS {
        assert_eq!(send(&app, payment(account), "").await.status(), StatusCode::CREATED);
    }
    assert_eq!(work.times(), PAYMENTS);
}

/// `load_shed` refuses a request only if the service inside of it is not ready.
#[tokio::test]
async fn both_layers_are_ready_while_a_limit_inside_of_them_is_full() {
    let handler = post(async || ());
    let full = ServiceBuilder::new().concurrency_limit(0).service(handler);
    let locked = ServiceBuilder::new().layer(account_lock()).service(full.clone());
    let recorded = ServiceBuilder::new().layer(once(&Store::default())).service(full.clone());

    assert!(!is_ready(full));
    assert!(is_ready(locked));
    assert!(is_ready(recorded));
}

fn is_ready(mut service: impl tower::Service<Request>) -> bool {
    service.ready().now_or_never().is_some()
}
