//! Inner services that are not always ready: concurrency limits, buffers, and services that fail.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use http::{HeaderName, Request, Response, StatusCode};
use redlock_core::Redlock;
use redlock_tests::{HANG, eventually};
use tokio::task::JoinHandle;
use tower::buffer::Buffer;
use tower::limit::ConcurrencyLimit;
use tower::{Layer, Service, ServiceExt, service_fn};
use tower_redlock::layer::{Disconnect, Lost, RedlockService, ResponseBody};
use tower_redlock::{RedlockLayer, key};

use crate::support::Gate;

fn keyed(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), key::header(HeaderName::from_static("x-order")))
}

fn order(number: usize) -> Request<Body> {
    Request::post("/").header("x-order", number).body(Body::empty()).unwrap()
}

fn locked(number: usize) -> String {
    format!("header:x-order:{number}")
}

async fn is_held(redlock: &Redlock, number: usize) -> bool {
    redlock.inspect(&*locked(number)).await.unwrap().held
}

/// A service that runs `$limit` handlers at a time under `$layer`. The handlers wait at `$gate`.
macro_rules! limited {
    ($layer:expr, $limit:expr, $gate:expr) => {{
        let gate = $gate.clone();
        let handler = service_fn(move |_: Request<Body>| {
            let gate = gate.clone();
            async move {
                gate.pass().await;
                Ok::<_, Infallible>(Response::new(Body::empty()))
            }
        });
        $layer.layer(ConcurrencyLimit::new(handler, $limit))
    }};
}

type Answer = Response<ResponseBody<Body>>;

fn send<S>(service: &RedlockService<S>, number: usize) -> JoinHandle<Answer>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send + 'static,
{
    let service = service.clone();
    tokio::spawn(async move { service.oneshot(order(number)).await.unwrap() })
}

async fn status(answer: JoinHandle<Answer>) -> StatusCode {
    tokio::time::timeout(HANG, answer).await.expect("a response in time").unwrap().status()
}

#[tokio::test]
async fn a_request_that_waits_for_its_lock_uses_no_permit_of_an_inner_limit() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let service = limited!(keyed(&redlock).wait(HANG), 2, gate);
    let first = send(&service, 1);

    gate.entered().await;
    let waiting: Vec<_> = (0..5).map(|_| send(&service, 1)).collect();
    tokio::task::yield_now().await;
    let other = send(&service, 2);
    gate.entered().await;
    gate.open();

    for answer in waiting.into_iter().chain([first, other]) {
        assert_eq!(status(answer).await, StatusCode::OK);
    }
}

#[tokio::test]
async fn detached_handlers_count_towards_an_inner_limit() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let layer = keyed(&redlock).on_disconnect(Disconnect::Detach);
    let detached = layer.detached();
    let service = limited!(layer, 2, gate);

    for number in 0..2 {
        let request = send(&service, number);
        gate.entered().await;
        request.abort();
    }
    let waiting: Vec<_> = (2..50).map(|number| send(&service, number)).collect();
    eventually(HANG, "the last request has its lock", async || is_held(&redlock, 49).await).await;
    assert_eq!(detached.len(), 2, "no other handler begins");

    for request in &waiting[1..] {
        request.abort();
    }
    eventually(HANG, "the lock of a cancelled request is released", async || {
        !is_held(&redlock, 49).await
    })
    .await;
    gate.open();
    tokio::time::timeout(HANG, detached.finished()).await.expect("the handlers end");

    assert_eq!(status(waiting.into_iter().next().unwrap()).await, StatusCode::OK);
    assert_eq!(gate.finished(), 3, "the handlers of cancelled requests do not begin");
}

#[tokio::test]
async fn a_request_that_loses_its_lock_while_it_waits_for_a_permit_is_not_handled() {
    for on_lost in [Lost::Abort, Lost::Continue] {
        let redlock = Redlock::in_memory();
        let gate = Gate::default();
        let service = limited!(keyed(&redlock).on_lost(on_lost), 1, gate);
        let running = send(&service, 1);

        gate.entered().await;
        let waiting = send(&service, 2);
        eventually(HANG, "the lock is held", async || is_held(&redlock, 2).await).await;
        redlock.shutdown(Duration::ZERO).await;
        assert_eq!(status(waiting).await, StatusCode::SERVICE_UNAVAILABLE, "{on_lost:?}");

        gate.open();
        let _ended = status(running).await;
        assert!(gate.finished() <= 1, "{on_lost:?}");
    }
}

#[tokio::test]
async fn a_request_without_a_lock_waits_for_a_permit_of_an_inner_limit() {
    let gate = Gate::default();
    let service = limited!(RedlockLayer::scope_only(Redlock::in_memory()), 1, gate);
    let first = send(&service, 1);

    gate.entered().await;
    let second = send(&service, 2);
    tokio::task::yield_now().await;
    assert!(!second.is_finished());

    gate.open();
    assert_eq!(status(first).await, StatusCode::OK);
    assert_eq!(status(second).await, StatusCode::OK);
}

/// Panics if it is called without having been polled ready, which `tower::Service` allows.
#[derive(Default)]
struct Strict {
    is_ready: bool,
}

impl Clone for Strict {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<B> Service<Request<B>> for Strict {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = std::future::Ready<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        if !self.is_ready {
            // Pending at first, to test that the layer waits.
            self.is_ready = true;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<B>) -> Self::Future {
        assert!(std::mem::take(&mut self.is_ready), "called without being ready");
        std::future::ready(Ok(Response::new(Body::empty())))
    }
}

#[tokio::test]
async fn the_inner_service_is_polled_ready_before_each_call() {
    let redlock = Redlock::in_memory();
    for policy in [Disconnect::Cancel, Disconnect::Detach] {
        for layer in [keyed(&redlock), RedlockLayer::scope_only(redlock.clone())] {
            let service = layer.on_disconnect(policy).layer(Strict::default());
            for number in 0..3 {
                assert_eq!(status(send(&service, number)).await, StatusCode::OK, "{policy:?}");
            }
        }
    }
}

#[tokio::test]
async fn an_idempotency_layer_polls_the_inner_service_ready_for_every_request() {
    use tower_redlock::idempotency::IdempotencyLayer;
    use tower_redlock::records::MemoryRecords;
    let layer =
        IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new()).shared_between_callers();
    let service = layer.optional().layer(Strict::default());
    for request in [Request::get("/"), Request::post("/").header("idempotency-key", "k")] {
        let answer = service.clone().oneshot(request.body(Body::empty()).unwrap());
        let answer = tokio::time::timeout(HANG, answer).await.expect("a response in time");
        assert_eq!(answer.unwrap().status(), StatusCode::OK);
    }
}

#[tokio::test]
async fn the_lock_is_released_before_an_error_of_poll_ready_is_returned() {
    #[derive(Clone)]
    struct Broken;
    impl Service<Request<Body>> for Broken {
        type Response = Response<Body>;
        type Error = &'static str;
        type Future = std::future::Pending<Result<Response<Body>, &'static str>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), &'static str>> {
            Poll::Ready(Err("broken"))
        }

        fn call(&mut self, _: Request<Body>) -> Self::Future {
            unreachable!("it is never ready")
        }
    }

    let redlock = Redlock::in_memory();

    let outcome = keyed(&redlock).layer(Broken).oneshot(order(1)).await;

    assert_eq!(outcome.unwrap_err(), "broken");
    assert!(!is_held(&redlock, 1).await);
}

#[tokio::test]
async fn requests_that_wait_for_a_lock_do_not_fill_an_inner_buffer() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let inside = gate.clone();
    let handler = service_fn(move |_: Request<Body>| {
        let gate = inside.clone();
        async move {
            gate.pass().await;
            Ok::<_, Infallible>(Response::new(Body::empty()))
        }
    });
    let buffer = Buffer::new(ConcurrencyLimit::new(handler, 2), 1);
    let service = keyed(&redlock).wait(HANG).layer(buffer);
    let request = |number| {
        let service = service.clone();
        tokio::spawn(async move { service.oneshot(order(number)).await.unwrap().status() })
    };
    let first = request(1);

    gate.entered().await;
    let waiting: Vec<_> = (0..5).map(|_| request(1)).collect();
    tokio::task::yield_now().await;
    let other = request(2);
    gate.entered().await;
    gate.open();
    for answer in waiting.into_iter().chain([first, other]) {
        let answer = tokio::time::timeout(HANG, answer).await.expect("a response in time");
        assert_eq!(answer.unwrap(), StatusCode::OK);
    }
}
