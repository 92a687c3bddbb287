//! A client that ends its request body cleanly after an early response, such as that of a timeout
//! outside of the layer. `network::disconnecting_clients` has the real protocols.

use std::convert::Infallible;
use std::future::ready;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::{MethodRouter, post};
use futures_util::{StreamExt, stream};
use http::header::{CONTENT_LENGTH, ETAG};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, StreamBody};
use redlock_core::Redlock;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tower::ServiceExt;
use tower_http::timeout::TimeoutLayer;
use tower_redlock::RedlockLayer;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::read_body::ReadBodyLayer;
use tower_redlock::records::MemoryRecords;

use crate::{is_held, with_key};

const SECOND: Duration = Duration::from_secs(1);

/// The timeout answers at this second.
const TIMEOUT: u32 = 2;
const BEFORE: u32 = TIMEOUT - 1;
const AFTER: u32 = TIMEOUT + 1;

/// What the handler has saved.
type Saved = watch::Sender<Option<String>>;

fn lock(redlock: &Redlock, key: &'static str) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), move |_: &Parts| key)
}

fn finish_within(redlock: &Redlock) -> RedlockLayer {
    lock(redlock, "order").finish_within(60 * SECOND).unwrap()
}

fn once(redlock: &Redlock) -> IdempotencyLayer {
    IdempotencyLayer::new(redlock.clone(), MemoryRecords::new()).shared_between_callers()
}

/// A body without a length that yields "part", and ends with trailers at this second.
fn ends_at(second: u32) -> Body {
    let end = Instant::now() + second * SECOND;
    let trailers = stream::once(async move {
        sleep_until(end).await;
        let checksum = (ETAG, HeaderValue::from_static("7"));
        Frame::trailers(HeaderMap::from_iter([checksum]))
    });
    let frames = stream::iter([Frame::data(Bytes::from("part"))]).chain(trailers);
    Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)))
}

/// Begins to read at this second, and saves a whole body after the timeout.
fn reads_at(second: u32, saved: &Saved) -> MethodRouter {
    let saved = saved.clone();
    post(async move |body: Body| {
        sleep(second * SECOND).await;
        let Ok(body) = body.collect().await else { return };
        sleep(AFTER * SECOND).await;
        saved.send_replace(Some(String::from_utf8(body.to_bytes().into()).unwrap()));
    })
}

/// Gets the response of the timeout, and returns when each handler has ended.
async fn upload(route: MethodRouter, request: http::request::Builder, body: Body) {
    let timeout = TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, TIMEOUT * SECOND);
    let app = Router::new().route("/", route).layer(timeout);
    let response = app.oneshot(request.body(body).unwrap()).await.unwrap();
    assert_eq!(response.status(), StatusCode::GATEWAY_TIMEOUT);
    sleep(5 * SECOND).await;
}

fn request() -> http::request::Builder {
    with_key("/", "1")
}

#[tokio::test(start_paused = true)]
async fn a_body_without_a_length_fails_unless_it_was_read_before_the_early_response() {
    let redlock = Redlock::in_memory();
    let order = || lock(&redlock, "order");
    let saved = Saved::default();

    for (reads, ends, expected) in
        [(0, AFTER, None), (AFTER, BEFORE, None), (0, BEFORE, Some("part"))]
    {
        let routes = [
            reads_at(reads, &saved).layer(order()),
            reads_at(reads, &saved).layer(finish_within(&redlock)),
            reads_at(reads, &saved).layer((lock(&redlock, "outer"), order())),
            reads_at(reads, &saved).layer((lock(&redlock, "outer"), finish_within(&redlock))),
            reads_at(reads, &saved).layer((RedlockLayer::scope_only(redlock.clone()), order())),
        ];

        for (case, route) in routes.into_iter().enumerate() {
            upload(route, request(), ends_at(ends)).await;

            assert_eq!(saved.send_replace(None).as_deref(), expected, "{reads} {ends} {case}");
            assert!(!is_held(&redlock, "order").await, "{reads} {ends} {case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_body_that_declares_its_length_is_read_after_the_early_response() {
    let redlock = Redlock::in_memory();
    let saved = Saved::default();

    for layer in [lock(&redlock, "order"), finish_within(&redlock)] {
        let by_header = (request().header(CONTENT_LENGTH, 4), ends_at(AFTER));
        let by_size_hint = (request(), Body::from("part"));
        for (request, body) in [by_header, by_size_hint] {
            upload(reads_at(AFTER, &saved).layer(layer.clone()), request, body).await;

            assert_eq!(saved.send_replace(None).as_deref(), Some("part"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_buffered_body_is_whole_even_if_its_trailers_hide_its_length() {
    let redlock = Redlock::in_memory();
    let saved = Saved::default();
    let order = || lock(&redlock, "order");
    let routes = [
        reads_at(BEFORE + 1, &saved).layer((ReadBodyLayer::new(100, 60 * SECOND), order())),
        reads_at(BEFORE + 1, &saved).layer((once(&redlock), order())),
    ];

    for (case, route) in routes.into_iter().enumerate() {
        upload(route, request(), ends_at(BEFORE)).await;

        assert_eq!(saved.send_replace(None).as_deref(), Some("part"), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_under_finish_within_does_a_handler_that_skips_the_error_go_on() {
    let redlock = Redlock::in_memory();
    let saved = Saved::default();
    let table = saved.clone();
    let resumable = post(async move |body: Body| {
        let errors = body.into_data_stream().filter(|part| ready(part.is_err())).count().await;
        sleep(SECOND).await;
        table.send_replace(Some(format!("{errors} error")));
    });

    for (layer, expected) in
        [(finish_within(&redlock), Some("1 error")), (lock(&redlock, "order"), None)]
    {
        upload(resumable.clone().layer(layer), request(), ends_at(AFTER)).await;

        assert_eq!(saved.send_replace(None).as_deref(), expected);
        assert_eq!(is_held(&redlock, "order").await, expected.is_none());
    }
}

/// hyper does so when a handler forwards its body to another service.
#[tokio::test(start_paused = true)]
async fn a_reader_that_asks_for_the_end_before_it_polls_gets_the_error_too() {
    let saved = Saved::default();
    let table = saved.clone();
    let forwards = post(async move |mut body: Body| {
        body.frame().await.unwrap().unwrap();
        sleep(AFTER * SECOND).await;
        let fails = !body.is_end_stream() && body.frame().await.is_some_and(|it| it.is_err());
        table.send_replace(Some(format!("fails: {fails}")));
    });
    let end = Instant::now() + AFTER * SECOND;
    let body = Body::new(EndsSilently { part: Some("part".into()), end });

    upload(forwards.layer(lock(&Redlock::in_memory(), "order")), request(), body).await;

    assert_eq!(saved.borrow().as_deref(), Some("fails: true"));
}

/// Like an HTTP/2 body, it reports its end as soon as that has arrived, without a poll.
struct EndsSilently {
    part: Option<Bytes>,
    end: Instant,
}

impl http_body::Body for EndsSilently {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.part.take().map(|part| Ok(Frame::data(part))))
    }

    fn is_end_stream(&self) -> bool {
        self.part.is_none() && self.end <= Instant::now()
    }
}
