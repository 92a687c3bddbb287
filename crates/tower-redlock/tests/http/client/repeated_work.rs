//! A lock that is refused after the handler has charged.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::routing::{MethodRouter, any};
use axum::{Extension, Router};
use http::{Method, Request, StatusCode};
use redlock_core::Redlock;
use tower::Layer;
use tower_redlock::client::RetryLayer;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockScope, RedlockLayer, Rejection};

use super::{Answer, send};

#[derive(Clone)]
struct Shop {
    redlock: Redlock,
    charges: Arc<AtomicUsize>,
}

impl Shop {
    fn new() -> Self {
        Self { redlock: Redlock::in_memory(), charges: Arc::default() }
    }

    fn charge(&self) {
        self.charges.fetch_add(1, Ordering::SeqCst);
    }

    fn charges(&self) -> usize {
        self.charges.load(Ordering::SeqCst)
    }

    fn locks(&self) -> RedlockLayer {
        RedlockLayer::scope_only(self.redlock.clone())
    }

    /// Sends a request with retries, while another holder has the ledger for one TTL.
    async fn call(&self, method: Method, route: MethodRouter<Self>) -> Answer {
        let _busy = self.redlock.lock("ledger").renew(false).await.unwrap();
        let app = Router::new().route("/", route).with_state(self.clone());
        let request = Request::builder().method(method);
        send::<_, Body, _>(RetryLayer::new().layer(app), request, "").await.unwrap()
    }
}

async fn charge_between_locks(shop: State<Shop>, scope: LockScope) -> Result<(), Rejection> {
    scope.lock("account").await?;
    shop.charge();
    scope.lock("ledger").await?;
    Ok(())
}

async fn charge_before_own_lock(shop: State<Shop>) -> Result<(), Rejection> {
    shop.charge();
    let ledger = shop.redlock.try_lock("ledger").await.map_err(Rejection::from);
    ledger.map_err(Rejection::after_work)?.release().await;
    Ok(())
}

async fn charge_under_lock(shop: State<Shop>, scope: LockScope) -> Result<(), Rejection> {
    scope.lock("ledger").await?;
    shop.charge();
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_refused_after_a_charge_is_final_for_an_unsafe_method() {
    for method in [Method::POST, Method::PATCH, Method::PUT, Method::DELETE] {
        for route in [any(charge_between_locks), any(charge_before_own_lock)] {
            let shop = Shop::new();

            let answer = shop.call(method.clone(), route.layer(shop.locks())).await;

            assert_eq!(shop.charges(), 1, "{method}");
            assert_eq!(answer.status, StatusCode::LOCKED);
            assert!(answer.text.contains(r#""retry_repeats_work":true"#), "{}", answer.text);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_after_a_charge_is_final() {
    let shop = Shop::new();
    let pay = async |shop: State<Shop>, Extension(closed): Extension<Redlock>| {
        shop.charge();
        Rejection::from(closed.try_lock("ledger").await.unwrap_err()).after_work()
    };
    let closed = Redlock::in_memory();
    closed.shutdown(Duration::ZERO).await;

    let answer = shop.call(Method::POST, any(pay).layer(Extension(closed))).await;

    assert_eq!(shop.charges(), 1);
    assert_eq!(answer.status, StatusCode::INTERNAL_SERVER_ERROR);
}

#[tokio::test(start_paused = true)]
async fn a_423_of_the_application_without_retry_after_is_final_without_a_key() {
    let shop = Shop::new();
    let locks = shop.locks().on_rejection(Rejection::status);

    let answer = shop.call(Method::PUT, any(charge_between_locks).layer(locks)).await;

    assert_eq!(shop.charges(), 1);
    assert_eq!(answer.status, StatusCode::LOCKED);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_refused_before_the_charge_is_retried() {
    for method in [Method::POST, Method::PUT, Method::DELETE] {
        let shop = Shop::new();

        let answer = shop.call(method, any(charge_under_lock).layer(shop.locks())).await;

        assert_eq!(answer.status, StatusCode::OK);
        assert!(answer.tries > 1);
        assert_eq!(shop.charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_safe_method_is_retried_after_its_second_lock_was_refused() {
    let shop = Shop::new();

    let answer = shop.call(Method::GET, any(charge_between_locks).layer(shop.locks())).await;

    assert_eq!(answer.status, StatusCode::OK);
    assert!(answer.tries > 1);
}

#[tokio::test(start_paused = true)]
async fn a_recorded_request_is_retried_until_its_handler_finishes() {
    let shop = Shop::new();
    let pay = async |shop: State<Shop>, record: PendingRecord, scope: LockScope| {
        scope.lock("account").await?;
        let work = record.begin_work();
        if record.unfinished_since().is_none() {
            shop.charge();
        }
        scope.lock("ledger").await?;
        Ok::<_, Rejection>(work.finish(StatusCode::CREATED))
    };
    let once = IdempotencyLayer::new(shop.redlock.clone(), MemoryRecords::new())
        .shared_between_callers()
        .rerun_after(Duration::ZERO);

    let answer = shop.call(Method::POST, any(pay).layer((once, shop.locks()))).await;

    assert_eq!(answer.status, StatusCode::CREATED);
    assert!(answer.tries > 1);
    assert_eq!(shop.charges(), 1);
}
