//! The readiness of the inner service, the fencing token of a record, and failures of the store.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use futures_util::future::{Ready, ready};
use http::Request;
use redlock_core::Redlock;
use redlock_tests::HANG;
use tokio::time::{Instant, sleep, sleep_until};
use tower::{Layer, Service, ServiceExt};
use tower_redlock::idempotency::{BufferedBody, EXPIRES_IN, IdempotencyLayer};
use tower_redlock::records::MemoryRecords;

use crate::test_store::TestStore;
use crate::{Store, Work, is_replayed, keyed, once, send};

/// A service that panics unless it was polled ready before each call. A clone is not ready.
#[derive(Default)]
struct Strict {
    ready: bool,
}

impl Clone for Strict {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<B> Service<Request<B>> for Strict {
    type Response = Response;
    type Error = Infallible;
    type Future = Ready<Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.ready = true;
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<B>) -> Self::Future {
        assert!(std::mem::take(&mut self.ready), "the service was not polled ready");
        ready(Ok(Response::new(Body::empty())))
    }
}

#[tokio::test]
async fn the_inner_service_is_polled_ready_before_each_call() {
    let mut service = once(&Store::default()).optional().layer(Strict::default());
    for key in ["a", "b"] {
        for request in [keyed(key), Request::post("/")] {
            let ready = ServiceExt::<Request<Body>>::ready(&mut service).await.unwrap();
            let answer = ready.call(request.body(Body::empty()).unwrap()).await.unwrap();
            assert_eq!(answer.status(), 200);
        }
    }
}

#[tokio::test]
async fn a_permit_of_an_inner_limit_is_returned_after_each_request() {
    let service = tower::service_fn(|_: Request<BufferedBody<Body>>| async {
        Ok::<_, Infallible>(Response::new(Body::empty()))
    });
    let limited = tower::limit::ConcurrencyLimit::new(service, 1);
    let mut service = once(&Store::default()).optional().layer(limited);

    for key in [Some("a"), None, Some("a"), Some(""), None, Some("b")] {
        let request = key.map_or_else(|| Request::post("/"), keyed).body(Body::empty()).unwrap();
        let response = async {
            ServiceExt::<Request<Body>>::ready(&mut service).await.unwrap().call(request).await
        };
        tokio::time::timeout(HANG, response).await.expect("a permit of the limit").unwrap();
    }
}

#[tokio::test]
async fn an_attempt_and_its_record_have_the_fencing_token_of_their_lock() {
    let store = Arc::new(TestStore::default());
    let app = Work::ungated().app(
        IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store)).shared_between_callers(),
    );

    send(&app, keyed("a"), "").await;
    send(&app, keyed("b").header("answer", "402"), "").await;
    let tokens = store.tokens.lock().clone();

    let [a, a_saved, b, b_saved] = tokens[..] else { panic!("{tokens:?}") };
    assert!(a.is_some() && b.is_some(), "{tokens:?}");
    assert_eq!((a, b), (a_saved, b_saved));
}

#[tokio::test(start_paused = true)]
async fn a_response_has_an_expiry_only_if_it_is_stored() {
    let failing = TestStore { save_fails: true.into(), ..TestStore::default() };
    let superseded = TestStore { save_is_superseded: true.into(), ..TestStore::default() };
    for (store, recorded) in [(TestStore::default(), true), (failing, false), (superseded, false)] {
        let app = Work::ungated()
            .app(IdempotencyLayer::new(Redlock::in_memory(), store).shared_between_callers());
        let answer = send(&app, keyed("k"), "").await;
        assert_eq!(answer.status(), 201);
        assert_eq!(answer.headers()["number"], "1");
        assert_eq!(answer.headers().contains_key(EXPIRES_IN), recorded);
    }
}

#[tokio::test]
async fn services_with_one_store_and_different_names_have_different_records() {
    let store = Store::default();
    let redlock = Redlock::in_memory();
    let work = Work::ungated();
    let app = |service: &'static str| {
        let layer =
            IdempotencyLayer::new(redlock.clone(), Arc::clone(&store)).shared_between_callers();
        work.app(layer.service(service))
    };

    for (service, replayed) in
        [("billing", false), ("shipping", false), ("billing", true), ("shipping", true)]
    {
        let answer = send(&app(service), keyed("k"), "").await;
        assert_eq!(is_replayed(&answer), replayed, "{service}");
    }

    assert_eq!(work.times(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_request_is_locked_for_as_long_as_the_layer_tries_to_store_its_response() {
    // The limit of the lock, the time of the retry in seconds, and its status.
    for (max_hold, after, status) in [
        (None, 45, 423),
        (None, 110, 423),
        (None, 125, 409),
        (Some(60), 50, 423),
        (Some(60), 62, 409),
    ] {
        let store = Arc::new(TestStore { save_fails: true.into(), ..TestStore::default() });
        let layer = IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store))
            .shared_between_callers();
        let layer = layer.lock(|lock| match max_hold {
            Some(seconds) => lock.max_hold(Duration::from_secs(seconds)),
            None => Ok(lock),
        });
        let app = Work::ungated().app(layer.unwrap());

        let retry_at = Instant::now() + Duration::from_secs(after);
        assert_eq!(send(&app, keyed("k"), "").await.status(), 201);

        sleep_until(retry_at).await;
        assert_eq!(send(&app, keyed("k"), "").await.status(), status, "{max_hold:?}, {after} s");

        store.save_fails.store(false, Ordering::SeqCst);
        sleep(Duration::from_secs(3)).await;
        assert_eq!(is_replayed(&send(&app, keyed("k"), "").await), after < 120);
    }
}

#[tokio::test]
async fn clones_of_a_store_in_memory_share_their_records() {
    let records = MemoryRecords::new();
    let work = Work::ungated();
    let app = |records| {
        work.app(IdempotencyLayer::new(Redlock::in_memory(), records).shared_between_callers())
    };
    send(&app(records.clone()), keyed("k"), "").await;
    assert!(is_replayed(&send(&app(records), keyed("k"), "").await));
    assert!(!is_replayed(&send(&app(MemoryRecords::new()), keyed("k"), "").await));
}
