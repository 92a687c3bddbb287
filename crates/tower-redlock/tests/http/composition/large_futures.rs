//! Inner services whose futures are large.
//!
//! A debug build copies a future to the stack for each `async fn` that it passes through. So a
//! layer with several such functions has to box the future of its inner service, or a request
//! overflows the stack.

use std::convert::Infallible;
use std::fmt::Debug;
use std::hint::black_box;
use std::thread;

use axum::body::Body;
use http::{Method, Request, Response, StatusCode};
use redlock_core::Redlock;
use redlock_tests::HANG;
use tokio::runtime;
use tokio::task::yield_now;
use tower::{Layer, Service, ServiceExt, service_fn};
use tower_redlock::client::RetryLayer;
use tower_redlock::fencing::{self, FenceLayer, MemoryFences};
use tower_redlock::idempotency::{self, IdempotencyLayer};
use tower_redlock::layer::Disconnect;
use tower_redlock::read_body::ReadBodyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{RedlockLayer, key};

/// The memory that the handler keeps across an await.
const BUFFER: usize = 64 << 10;

/// A quarter of the stack of a worker thread of tokio, so that room is left for other layers.
const STACK: usize = 512 << 10;

async fn large_handler<B>(_: Request<B>) -> Result<Response<Body>, Infallible> {
    let buffer = [0_u8; BUFFER];
    yield_now().await;
    black_box(&buffer);
    Ok(Response::new(Body::empty()))
}

/// Sends one request on a thread with this `STACK`. An overflow aborts the process.
fn status_of<S, B>(method: Method, service: impl FnOnce() -> S + Send + 'static) -> StatusCode
where
    S: Service<Request<Body>, Response = Response<B>, Error: Debug>,
{
    let request = Request::builder()
        .method(method)
        .header(idempotency::HEADER, "order-1")
        .header(fencing::HEADER, "1")
        .body(Body::empty())
        .unwrap();
    let send = move || {
        let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { service().oneshot(request).await.unwrap().status() })
    };
    thread::Builder::new().stack_size(STACK).spawn(send).unwrap().join().unwrap()
}

fn lock() -> RedlockLayer {
    RedlockLayer::new(Redlock::in_memory(), key::path())
}

fn once() -> IdempotencyLayer {
    IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::default()).shared_between_callers()
}

#[test]
fn a_large_future_runs_under_the_lock_layer() {
    let service = || lock().layer(service_fn(large_handler));
    assert_eq!(status_of(Method::POST, service), StatusCode::OK);
}

#[test]
fn a_large_future_runs_detached() {
    let service = || lock().on_disconnect(Disconnect::Detach).layer(service_fn(large_handler));
    assert_eq!(status_of(Method::POST, service), StatusCode::OK);
}

#[test]
fn a_large_future_runs_for_a_recorded_request() {
    let service = || once().layer(service_fn(large_handler));
    assert_eq!(status_of(Method::POST, service), StatusCode::OK);
}

#[test]
fn a_large_future_runs_for_a_request_that_is_not_recorded() {
    let service = || once().layer(service_fn(large_handler));
    assert_eq!(status_of(Method::GET, service), StatusCode::OK);
}

#[test]
fn a_large_future_runs_under_both_layers() {
    let service = || once().layer(lock().layer(service_fn(large_handler)));
    assert_eq!(status_of(Method::POST, service), StatusCode::OK);
}

#[test]
fn a_large_future_runs_under_the_fence_layer() {
    let fence = || FenceLayer::new(MemoryFences::default(), key::path());
    let service = move || fence().layer(service_fn(large_handler));
    assert_eq!(status_of(Method::POST, service), StatusCode::OK);
}

#[test]
fn a_large_future_runs_under_the_layer_that_reads_bodies() {
    let service = || ReadBodyLayer::new(100, HANG).layer(service_fn(large_handler));
    assert_eq!(status_of(Method::POST, service), StatusCode::OK);
}

#[test]
fn a_large_future_runs_under_the_retry_layer() {
    let service = || RetryLayer::new().layer(service_fn(large_handler));
    assert_eq!(status_of(Method::POST, service), StatusCode::OK);
}
