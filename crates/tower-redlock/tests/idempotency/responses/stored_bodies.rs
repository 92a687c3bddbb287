//! The bodies and trailers of stored responses.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::response::Response;
use axum::routing::any;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use http::{HeaderMap, Request, StatusCode};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use redlock_tests::HANG;
use tokio::net::{TcpListener, TcpStream};
use tower_http::catch_panic::CatchPanicLayer;

use crate::support::{problem, text};
use crate::{Store, is_replayed, keyed, once, send};

fn app<S>(
    max: usize,
    frames: impl Fn() -> S + Clone + Send + Sync + 'static,
) -> (Router, Arc<AtomicUsize>)
where
    S: Stream<Item = Result<Frame<Bytes>, io::Error>> + Send + 'static,
{
    let done = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&done);
    let handler = move || async move {
        count.fetch_add(1, Ordering::SeqCst);
        (StatusCode::CREATED, Body::new(StreamBody::new(frames())))
    };
    // After a panic, the lock is released in the background.
    let layer = once(&Store::default()).lock(|lock| Ok(lock.wait(HANG))).unwrap();
    let layer = layer.max_response_body(max);
    (Router::new().route("/", any(handler)).layer(layer), done)
}

fn data(bytes: &'static str) -> Result<Frame<Bytes>, io::Error> {
    Ok(Frame::data(Bytes::from_static(bytes.as_bytes())))
}

fn trailers() -> Result<Frame<Bytes>, io::Error> {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", "0".parse().unwrap());
    trailers.insert("x-csrf-token", "secret".parse().unwrap());
    Ok(Frame::trailers(trailers))
}

#[tokio::test]
async fn a_stream_within_the_size_limit_is_stored() {
    let (app, done) = app(3, || stream::iter([data("1"), data(""), data("23")]));
    for replayed in [false, true] {
        let answer = send(&app, keyed("k"), "").await;
        assert_eq!(answer.status(), StatusCode::CREATED);
        assert_eq!(is_replayed(&answer), replayed);
        assert_eq!(text(answer).await, "123");
    }
    assert_eq!(done.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_stream_beyond_the_size_limit_is_sent_in_full() {
    let (app, _) =
        app(3, || stream::iter([data("1"), data("23"), data("4"), data("5"), trailers()]));
    let read = send(&app, keyed("k"), "").await.into_body().collect().await.unwrap();
    assert_eq!(read.trailers().unwrap()["grpc-status"], "0");
    assert_eq!(read.to_bytes(), "12345");
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::GONE);
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_does_not_end_is_sent_without_buffering() {
    let (app, done) = app(1000, || stream::iter([data("event")]).chain(stream::pending()));
    let mut endless = send(&app, keyed("k"), "").await.into_body();
    let event = tokio::time::timeout(Duration::from_secs(1), endless.frame()).await;
    assert_eq!(event.unwrap().unwrap().unwrap().into_data().unwrap(), "event");
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::GONE);
    assert_eq!(done.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn trailers_are_stored_without_credentials() {
    for frames in [vec!["data"], vec![]] {
        let frames = move || {
            stream::iter(
                frames.clone().into_iter().map(data).chain([trailers()]).collect::<Vec<_>>(),
            )
        };
        let (app, _) = app(10, frames);
        let read = async |response: Response| {
            let read = response.into_body().collect().await.unwrap();
            (read.trailers().cloned().unwrap(), read.to_bytes())
        };

        let (first, sent) = read(send(&app, keyed("k"), "").await).await;
        let answer = send(&app, keyed("k"), "").await;
        assert!(is_replayed(&answer));

        let (again, replayed) = read(answer).await;
        assert_eq!(sent, replayed);
        assert_eq!(first["grpc-status"], "0");
        assert_eq!(again["grpc-status"], "0");
        assert!(first.contains_key("x-csrf-token"));
        assert!(!again.contains_key("x-csrf-token"));
    }
}

#[tokio::test]
async fn a_response_body_that_fails_is_sent_with_its_error_and_the_request_is_not_repeated() {
    let (app, done) = app(10, || stream::iter([data("1"), Err(io::Error::other("cut"))]));

    let first = send(&app, keyed("k"), "").await;
    assert_eq!(first.status(), StatusCode::CREATED);
    assert_eq!(first.body().size_hint().exact(), None);

    let mut body = first.into_body();
    assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "1");
    assert!(!body.is_end_stream());
    assert_eq!(body.frame().await.unwrap().unwrap_err().to_string(), "cut");
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::GONE);
    assert_eq!(done.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_request_whose_response_body_panics_is_not_repeated() {
    let (app, done) = app(10, || stream::once(async { panic!("this panic is part of the test") }));
    let app = app.layer(CatchPanicLayer::new());
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::CONFLICT);
    assert_eq!(done.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn trailers_of_a_replayed_response_are_sent_over_http_1_and_http_2() {
    let handler = || async {
        let frames = stream::iter([data("data"), trailers()]);
        ([("trailer", "grpc-status")], Body::new(StreamBody::new(frames)))
    };
    let app = Router::new().route("/", any(handler)).layer(once(&Store::default()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tokio::spawn(async move { axum::serve(listener, app).await });
    let connect = async || TokioIo::new(TcpStream::connect(address).await.unwrap());
    let (mut one, connection) = http1::handshake(connect().await).await.unwrap();
    let connections = [tokio::spawn(connection.map(drop))];
    let (mut two, connection) =
        http2::handshake(TokioExecutor::new(), connect().await).await.unwrap();

    let connections = connections.into_iter().chain([tokio::spawn(connection.map(drop))]);
    for round in 0..4 {
        let request = Request::post(format!("http://{address}/"))
            .header("host", "localhost")
            .header("te", "trailers")
            .header("idempotency-key", "k")
            .body(Empty::<Bytes>::new())
            .unwrap();
        let answer = match round % 2 {
            0 => one.send_request(request).await.unwrap(),
            _ => two.send_request(request).await.unwrap(),
        };
        assert_eq!(answer.headers().contains_key("idempotent-replayed"), round > 0);

        let read = answer.into_body().collect().await.unwrap();
        let status = read.trailers().map(|trailers| trailers["grpc-status"].clone());
        assert_eq!(status.as_ref().map(|status| status.as_bytes()), Some(&b"0"[..]), "{round}");
        assert_eq!(read.to_bytes(), "data");
    }
    connections.for_each(|connection| connection.abort());
    server.abort();
}

#[tokio::test]
async fn a_response_that_is_too_large_to_store_is_sent_and_its_duplicates_are_410() {
    let done = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&done);
    let handler = move |request: Request<Body>| async move {
        count.fetch_add(1, Ordering::SeqCst);
        let body = if request.headers().contains_key("stream") {
            Body::from_stream(stream::iter([Ok::<_, io::Error>("12345")]))
        } else {
            Body::from("12345")
        };
        (StatusCode::CREATED, body)
    };
    let app =
        Router::new().route("/", any(handler)).layer(once(&Store::default()).max_response_body(4));

    for (number, request) in
        [keyed("large"), keyed("unknown").header("stream", "1")].into_iter().enumerate()
    {
        let key = request.headers_ref().unwrap()["idempotency-key"].clone();
        let first = send(&app, request, "").await;
        assert_eq!(first.status(), StatusCode::CREATED);
        assert!(text(first).await.starts_with("12"));

        let again = send(&app, keyed(key.to_str().unwrap()), "").await;
        assert_eq!(again.status(), StatusCode::GONE);

        let problem = problem(again).await;
        assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#response-not-stored");
        assert!(problem["detail"].as_str().unwrap().contains("201"));
        assert_eq!(done.load(Ordering::SeqCst), number + 1);
    }
}
