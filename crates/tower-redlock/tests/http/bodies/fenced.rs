//! A fenced request whose body arrives after its head.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, State};
use axum::response::Response;
use axum::routing::put;
use axum::{BoxError, Router};
use futures_util::stream;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use redlock_core::{FencingToken, Key};
use tower::ServiceExt;
use tower_http::limit::RequestBodyLimitLayer;
use tower_redlock::fencing::{self, FenceLayer, FenceStore, MemoryFences};
use tower_redlock::key;

use crate::support::{Gate, problem};

type File = Arc<Mutex<Bytes>>;

async fn write(file: State<File>, body: Bytes) {
    *file.lock() = body;
}

fn files(file: &File, fences: impl FenceStore) -> Router {
    let fence = FenceLayer::new(fences, key::path());
    Router::new().route("/", put(write)).route_layer(fence).with_state(Arc::clone(file))
}

/// Like `files`, behind a layer that changes the type of the body.
fn limited_files(file: &File, limit: usize) -> Router {
    let fence = FenceLayer::new(MemoryFences::new(), key::path());
    let layers = (RequestBodyLimitLayer::new(limit), fence);
    Router::new().route("/", put(write)).route_layer(layers).with_state(Arc::clone(file))
}

/// A body that arrives when the gate opens.
fn late(gate: &Gate, text: &'static str) -> Body {
    let gate = gate.clone();
    Body::from_stream(stream::once(async move {
        gate.pass().await;
        Ok::<_, Infallible>(text)
    }))
}

async fn upload(app: Router, token: u64, body: Body) -> Response {
    let request = Request::put("/").header(fencing::HEADER, token);
    app.oneshot(request.body(body).unwrap()).await.unwrap()
}

/// Counts its calls, and fails after the first `working` of them.
struct Counted {
    calls: AtomicUsize,
    working: usize,
}

impl FenceStore for Counted {
    async fn observe(&self, _: &Key, _: FencingToken) -> Result<bool, BoxError> {
        let earlier = self.calls.fetch_add(1, Ordering::SeqCst);
        if earlier < self.working { Ok(true) } else { Err("the store is down".into()) }
    }
}

#[tokio::test]
async fn the_late_body_of_an_old_holder_does_not_overwrite_the_data_of_the_new_one() {
    let file = File::default();
    let app = files(&file, MemoryFences::new());
    let gate = Gate::default();
    let old = tokio::spawn(upload(app.clone(), 1, late(&gate, "old")));
    gate.entered().await;

    upload(app, 2, Body::from("new")).await;
    gate.open();
    let old = old.await.unwrap();

    assert_eq!(*file.lock(), "new");
    assert_eq!(old.status(), StatusCode::PRECONDITION_FAILED);
    assert_eq!(problem(old).await["type"], "https://docs.rs/tower-redlock/#stale-token");
}

#[tokio::test]
async fn a_body_limit_before_the_layer_does_not_remove_the_check_at_the_end() {
    let file = File::default();
    let app = limited_files(&file, 100);
    let gate = Gate::default();
    let old = tokio::spawn(upload(app.clone(), 1, late(&gate, "old")));
    gate.entered().await;

    upload(app, 2, Body::from("new")).await;
    gate.open();
    let old = old.await.unwrap();

    assert_eq!(*file.lock(), "new");
    assert_eq!(old.status(), StatusCode::PRECONDITION_FAILED);
}

#[tokio::test]
async fn a_body_over_a_limit_before_the_layer_is_413() {
    let file = File::default();
    let gate = Gate::default();
    gate.open();

    let too_large = upload(limited_files(&file, 3), 1, late(&gate, "text")).await;
    let fits = upload(limited_files(&file, 4), 1, late(&gate, "text")).await;

    assert_eq!(too_large.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(fits.status(), StatusCode::OK);
}

#[tokio::test]
async fn a_handler_that_reads_only_the_announced_bytes_does_not_get_the_last_of_a_stale_body() {
    let file = File::default();
    let gate = Gate::default();
    let write = async |(file, gate): (File, Gate), mut body: Body| {
        gate.pass().await;
        if let Some(Ok(frame)) = body.frame().await {
            *file.lock() = frame.into_data().unwrap();
        }
    };
    let state = (Arc::clone(&file), gate.clone());
    let app = Router::new().route("/", put(move |body: Body| write(state, body)));
    let fences = Arc::new(MemoryFences::new());
    let app = app.route_layer(FenceLayer::new(Arc::clone(&fences), key::path()));
    let old = tokio::spawn(upload(app, 1, Body::from("old")));
    gate.entered().await;

    upload(files(&file, fences), 2, Body::from("new")).await;
    gate.open();
    let old = old.await.unwrap();

    assert_eq!(*file.lock(), "new");
    assert_eq!(old.status(), StatusCode::PRECONDITION_FAILED);
}

#[tokio::test]
async fn a_body_fails_if_its_token_cannot_be_checked_again() {
    let file = File::default();
    let fences = Counted { calls: AtomicUsize::new(0), working: 1 };

    let response = upload(files(&file, fences), 1, Body::from("text")).await;

    assert_eq!(*file.lock(), "");
    assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert!(!response.headers().contains_key("retry-after"), "the handler has begun");
}

#[tokio::test]
async fn the_late_body_of_the_current_holder_is_written() {
    let file = File::default();
    let app = files(&file, MemoryFences::new());
    let gate = Gate::default();
    let slow = tokio::spawn(upload(app.clone(), 2, late(&gate, "slow")));
    gate.entered().await;

    upload(app, 2, Body::from("fast")).await;
    gate.open();

    assert_eq!(slow.await.unwrap().status(), StatusCode::OK);
    assert_eq!(*file.lock(), "slow");
}

#[tokio::test]
async fn a_request_without_a_body_is_checked_once() {
    let fences = Arc::new(Counted { calls: AtomicUsize::new(0), working: 1 });

    let response = upload(files(&File::default(), Arc::clone(&fences)), 1, Body::empty()).await;

    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(fences.calls.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_body_over_a_limit_is_413() {
    let app = files(&File::default(), MemoryFences::new());
    let limited = Body::new(http_body_util::Limited::new(Body::from("text"), 3));

    let outer = upload(app.clone(), 1, limited).await;
    let inner = upload(app.layer(DefaultBodyLimit::max(3)), 1, Body::from("text")).await;

    assert_eq!(outer.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(inner.status(), StatusCode::PAYLOAD_TOO_LARGE);
}
