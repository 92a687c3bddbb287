//! A handler that fails without having called `begin_work`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{FromRequestParts, Path, State};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use http::StatusCode;
use http::request::Parts;
use redlock_core::testing::Cluster;
use redlock_core::{Key, Redlock};
use redlock_tests::{HANG, Log, eventually, own_process};
use tokio::time::sleep;
use tonic::Status;
use tonic::service::Routes;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::{LockResource, LockScope, Locked, RedlockLayer, Rejection, key};
use tracing::Level;

use crate::support::{problem, text};
use crate::{Store, Work, is_replayed, keyed, once, send};

/// No lock has this much time left.
const TOO_LONG: Duration = Duration::from_hours(1);

async fn unfinished(layer: &IdempotencyLayer) -> usize {
    layer.detached().finished().await;
    layer.recovery().unfinished(usize::MAX).await.unwrap().len()
}

#[tokio::test]
async fn a_charge_before_a_500_is_not_repeated_when_a_response_would_have_expired() {
    let work = Work::ungated();
    let layer = once(&Store::default()).keep_for(Duration::from_secs(1));
    let app = work.app(layer.clone());

    let failed = send(&app, keyed("failed").header("answer", 500), "").await;
    send(&app, keyed("later"), "").await;
    let has_expired = async || !is_replayed(&send(&app, keyed("later"), "").await);
    eventually(HANG, "a later response has expired", has_expired).await;
    let charges = work.times();
    let retry = send(&app, keyed("failed"), "").await;

    assert_eq!(failed.status(), 500);
    assert_eq!(retry.status(), 409);
    assert_eq!(work.times(), charges);
    let listed = layer.recovery().unfinished(9).await.unwrap();
    assert_eq!(problem(retry).await["record_id"], listed[0].0.to_string());
}

#[tokio::test(start_paused = true)]
async fn a_failure_after_the_client_has_left_is_listed() {
    let work = Work::default();
    let layer = once(&Store::default());
    let app = work.app(layer.clone());

    tokio::select! {
        _ = send(&app, keyed("k").header("answer", 502), "") => panic!("the gate is closed"),
        () = work.gate.entered() => work.gate.open(),
    }

    assert_eq!(unfinished(&layer).await, 1);
    assert_eq!(send(&app, keyed("k"), "").await.status(), 409);
    assert_eq!(work.times(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_failure_reaches_a_handler_that_looks_its_work_up() {
    let pay = async |record: PendingRecord| match record.unfinished_since() {
        Some(_) => (StatusCode::CREATED, "found the charge"),
        None => (StatusCode::BAD_GATEWAY, "charged, and lost the answer"),
    };
    let layer = once(&Store::default()).rerun_after(Duration::ZERO);
    let app = Router::new().route("/", post(pay)).layer(layer.clone());

    let failed = send(&app, keyed("k"), "").await;
    let retry = send(&app, keyed("k"), "").await;

    assert_eq!(failed.status(), 502);
    assert_eq!(text(retry).await, "found the charge");
    assert_eq!(unfinished(&layer).await, 0);
}

/// A payment service whose first database query fails.
#[derive(Clone, Default)]
struct Shop {
    has_failed: Arc<AtomicBool>,
    charges: Arc<AtomicUsize>,
}

impl Shop {
    fn query(&self) -> Result<(), StatusCode> {
        let has_failed = self.has_failed.swap(true, Ordering::SeqCst);
        if has_failed { Ok(()) } else { Err(StatusCode::INTERNAL_SERVER_ERROR) }
    }

    fn pay(&self, record: &PendingRecord) -> StatusCode {
        let work = record.begin_work();
        let is_paid = record.unfinished_since().is_some() && self.charges() > 0;
        if !is_paid {
            self.charges.fetch_add(1, Ordering::SeqCst);
        }
        work.finish(StatusCode::CREATED)
    }

    fn charges(&self) -> usize {
        self.charges.load(Ordering::SeqCst)
    }
}

/// An extractor that reads the customer from the database.
struct Customer;

impl FromRequestParts<Shop> for Customer {
    type Rejection = StatusCode;

    async fn from_request_parts(_: &mut Parts, shop: &Shop) -> Result<Self, StatusCode> {
        shop.query().map(|()| Self)
    }
}

#[tokio::test(start_paused = true)]
async fn a_query_that_fails_before_begin_work_is_listed_and_its_retry_pays_once() {
    let in_handler = post(async |shop: State<Shop>, record: PendingRecord| {
        shop.query().map(|()| shop.pay(&record))
    });
    let in_extractor =
        post(async |_: Customer, shop: State<Shop>, record: PendingRecord| shop.pay(&record));

    for (case, route) in [("handler", in_handler), ("extractor", in_extractor)] {
        let shop = Shop::default();
        let layer = once(&Store::default()).rerun_after(Duration::ZERO);
        let app = Router::new().route("/", route).layer(layer.clone()).with_state(shop.clone());

        let failed = send(&app, keyed("k"), "").await;
        let listed = unfinished(&layer).await;
        let retry = send(&app, keyed("k"), "").await;
        let duplicate = send(&app, keyed("k"), "").await;

        assert_eq!(failed.status(), 500, "{case}");
        assert_eq!(retry.status(), 201, "{case}");
        assert_eq!(listed, 1, "{case}");
        assert!(is_replayed(&duplicate), "{case}");
        assert_eq!(shop.charges(), 1, "{case}");
        assert_eq!(unfinished(&layer).await, 0, "{case}");
    }
}

#[derive(serde::Deserialize)]
struct Account(u64);

impl LockResource for Account {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.0))
    }
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_failed_ensure_leaves_the_request_unfinished() {
    let of_argument = post(async |account: Locked<Path<Account>>| {
        account.ensure(TOO_LONG).map_err(|_| StatusCode::CONFLICT)
    });
    let of_scope =
        post(async |scope: LockScope| scope.ensure(TOO_LONG).map_err(|_| StatusCode::CONFLICT));
    // A lease knows no request, so its error counts only as a 5xx.
    let of_lease =
        post(async |scope: LockScope| scope.leases()[0].ensure(TOO_LONG).map_err(Rejection::from));
    let lock = || RedlockLayer::new(Redlock::in_memory(), key::path());

    for (number, route) in [of_argument, of_scope, of_lease].into_iter().enumerate() {
        for route in [route.clone(), route.layer(lock())] {
            let layer = once(&Store::default());
            let app = Router::new().route("/{id}", route).layer(layer.clone());

            send(&app, keyed("k").uri("/7"), "").await;

            assert_eq!(unfinished(&layer).await, 1, "route {number}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_at_the_second_lock_leaves_the_request_unfinished_whatever_its_status() {
    let as_grpc: fn(Rejection) -> Response = |rejection| rejection.into_response();
    let as_conflict: fn(Rejection) -> Response = |_| StatusCode::CONFLICT.into_response();

    for (content_type, answer) in [("application/grpc", as_grpc), ("text/plain", as_conflict)] {
        for is_outage in [true, false] {
            let cluster = Arc::new(Cluster::new(1));
            let redlock = cluster.redlock();
            let _busy = redlock.lock("ledger").await.unwrap();
            let lock = RedlockLayer::scope_only(cluster.redlock());
            let pay = async move |scope: LockScope| {
                scope.lock("account").await.unwrap();
                if is_outage {
                    cluster.server(0).pause();
                }
                answer(scope.lock("ledger").await.unwrap_err())
            };
            let layer = once(&Store::default());
            let app = Router::new().route("/", post(pay)).layer(lock).layer(layer.clone());

            send(&app, keyed("k").header("content-type", content_type), "").await;

            assert_eq!(unfinished(&layer).await, usize::from(is_outage), "{content_type}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_503_of_an_inner_layer_leaves_nothing_to_settle() {
    let closed = Redlock::in_memory();
    closed.shutdown(Duration::ZERO).await;
    let own_error = |_: &Rejection| StatusCode::BAD_GATEWAY.into_response();
    let lock = RedlockLayer::new(closed, key::path());

    for (lock, status) in [(lock.clone(), 503), (lock.on_rejection(own_error), 502)] {
        let layer = once(&Store::default());
        let app = Router::new().route("/", post(async || ())).layer(lock).layer(layer.clone());

        let refused = send(&app, keyed("k"), "").await;

        assert_eq!(refused.status(), status);
        assert_eq!(unfinished(&layer).await, 0);
    }
}

#[tokio::test]
async fn an_unknown_grpc_method_leaves_nothing_to_settle() {
    let (_, health) = tonic_health::server::health_reporter();
    let routes = Routes::new(health).into_axum_router();
    let locked = routes.clone().layer(RedlockLayer::new(Redlock::in_memory(), key::path()));

    for routes in [routes, locked] {
        for method in ["/grpc.health.v1.Health/Unknown", "/unknown.Service/Check"] {
            let layer = once(&Store::default());
            let app = routes.clone().layer(layer.clone());
            let call = keyed("k").uri(method).header("content-type", "application/grpc");

            let response = send(&app, call, Bytes::from_static(&[0; 5])).await;

            assert_eq!(response.headers()["grpc-status"], "12", "{method}");
            assert_eq!(unfinished(&layer).await, 0, "{method}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_method_that_passes_on_the_unimplemented_of_another_service_stays_unfinished() {
    let pay = post(async || {
        sleep(Duration::from_millis(10)).await; // the charge, and the call of the other service
        Status::unimplemented("").into_http::<axum::body::Body>()
    });
    let layer = once(&Store::default());
    let app = Router::new().route("/", pay).layer(layer.clone());

    send(&app, keyed("k").header("content-type", "application/grpc"), "").await;

    assert_eq!(unfinished(&layer).await, 1);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_method_that_fails_at_another_backend_stays_unfinished() {
    let unknown = post(async || Status::unimplemented("").into_http::<axum::body::Body>());
    let forward = async |_: Response| {
        sleep(Duration::from_millis(10)).await; // the other backend charges
        Status::unavailable("").into_http::<axum::body::Body>()
    };
    let lock = RedlockLayer::new(Redlock::in_memory(), key::path());
    let layer = once(&Store::default());
    let routes = Router::new().route("/", unknown).layer(lock);
    let app = routes.layer(map_response(forward)).layer(layer.clone());

    send(&app, keyed("k").header("content-type", "application/grpc"), "").await;

    assert_eq!(unfinished(&layer).await, 1);
}

#[tokio::test]
async fn each_failure_that_is_stored_has_a_warning_with_its_id() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app = Work::ungated().app(once(&Store::default()).safe_to_repeat());

    for (key, status) in [("a", 500), ("b", 502), ("declined", 402)] {
        send(&app, keyed(key).header("answer", status), "").await;
    }

    let warnings = log.lines("a server error is stored");
    assert_eq!(warnings.len(), 2);
    assert!(warnings.iter().all(|warning| warning.contains(" id=")), "{warnings:?}");
}

#[tokio::test(start_paused = true)]
async fn an_outage_logs_two_warnings_a_minute_and_one_pass_of_a_recovery_settles_it() {
    own_process!();
    const REQUESTS: usize = 200;
    let log = Log::listen(Level::WARN);
    let work = Work::ungated();
    let layer = once(&Store::default());
    let app = work.app(layer.clone());

    for minute in 1..=2 {
        for number in 0..REQUESTS / 2 {
            let request = || keyed(&format!("{minute}-{number}")).header("answer", 500);
            assert_eq!(send(&app, request(), "").await.status(), 500);
            assert_eq!(send(&app, request(), "").await.status(), 409);
        }
        assert_eq!(log.lines("a handler has failed").len(), minute);
        assert_eq!(log.lines("a request was interrupted").len(), minute);
        sleep(Duration::from_secs(60)).await;
    }
    assert_eq!(unfinished(&layer).await, REQUESTS);

    let recovery = layer.recovery().run(Duration::ZERO, async |recovery, id| {
        recovery.lock(&id).await?.ok_or("not interrupted")?.abort().await.map(drop)
    });
    let _never_ends = tokio::time::timeout(Duration::from_secs(59), recovery).await;

    assert_eq!(unfinished(&layer).await, 0);
    assert_eq!(log.text().lines().count(), 4, "{}", log.text());
    assert_eq!(send(&app, keyed("1-0"), "").await.status(), 201);
}
