//! A lock that ends while a payment is still being handled or recovered.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use http::request::Parts;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use tokio::time::sleep;
use tower::{Layer, ServiceExt};
use tower_redlock::RedlockLayer;
use tower_redlock::client::{RetryLayer, Tries};
use tower_redlock::idempotency::PendingRecord;

use crate::callers::default_callers::interrupt;
use crate::support::problem;
use crate::{Store, Work, keyed, once};

type Charges = Arc<AtomicUsize>;

const LIMIT: Duration = Duration::from_secs(1);

const HOUR: Duration = Duration::from_hours(1);

fn account_lock() -> RedlockLayer {
    RedlockLayer::new(Redlock::in_memory(), |_: &Parts| "account").max_hold(LIMIT).unwrap()
}

async fn charge_and_hang(charges: State<Charges>) {
    charges.fetch_add(1, Ordering::SeqCst);
    sleep(HOUR).await;
}

async fn charge_unless_charged(charges: State<Charges>, record: PendingRecord) -> StatusCode {
    let work = record.begin_work();
    if record.unfinished_since().is_none() {
        charge_and_hang(charges).await;
    }
    work.finish(StatusCode::CREATED)
}

/// Sends one payment with retries. Returns the last response and the number of charges.
async fn pay(route: MethodRouter<Charges>) -> (Response, usize) {
    let charges = Charges::default();
    let app: Router = Router::new().route("/", route).with_state(Arc::clone(&charges));
    let request = Request::post("/").body(Body::empty()).unwrap();
    let response = RetryLayer::new().layer(app).oneshot(request).await.unwrap();
    (response.map(Body::new), charges.load(Ordering::SeqCst))
}

#[tokio::test(start_paused = true)]
async fn a_payment_that_nothing_records_is_not_sent_again_after_its_lock_was_lost() {
    let (response, charges) = pay(post(charge_and_hang).layer(account_lock())).await;

    assert_eq!(charges, 1);
    assert_eq!(response.extensions().get::<Tries>().unwrap().get(), 1);
    let problem = problem(response).await;
    assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#lock-lost");
    assert_eq!(problem["retry_repeats_work"], true);
}

#[tokio::test(start_paused = true)]
async fn a_recorded_payment_is_finished_by_its_retry_after_its_lock_was_lost() {
    let layer = || once(&Store::default()).rerun_after(Duration::ZERO);
    let own_lock = post(charge_unless_charged).layer(layer().finish_within(LIMIT).unwrap());
    let inner_lock = post(charge_unless_charged).layer((layer(), account_lock()));

    for route in [own_lock, inner_lock] {
        let (response, charges) = pay(route).await;

        assert_eq!(response.status(), StatusCode::CREATED);
        assert_eq!(charges, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_renews_its_lock_although_the_layer_does_not() {
    let ttl = Duration::from_secs(3);
    let layer = once(&Store::default()).lock(|lock| lock.renew(false).ttl(ttl)).unwrap();
    interrupt(&Work::ungated().app(layer.clone()), keyed("k")).await;
    sleep(2 * ttl).await;
    let recovery = layer.recovery();
    let (id, _) = recovery.unfinished(1).await.unwrap().remove(0);

    let request = recovery.lock(&id).await.unwrap().unwrap();
    sleep(3 * ttl).await;

    assert!(recovery.lock(&id).await.unwrap().is_none());
    request.lease().ensure(Duration::ZERO).unwrap();
}
