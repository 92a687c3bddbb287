//! Responses whose body is cut or late, problem details, and pauses with a fraction.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use futures_util::{StreamExt, stream};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tower::{Layer, Service, ServiceExt, service_fn};
use tower_redlock::client::{RetryLayer, Tries};

use super::{patient, send};

/// A service with this first response. Later ones are whole.
fn first(
    response: impl Fn() -> Response<Body> + Clone + Send + 'static,
) -> impl Service<Request<Body>, Response = Response<Body>, Error = io::Error, Future: Send>
+ Clone
+ Send
+ 'static {
    let calls = Arc::new(AtomicUsize::new(0));
    service_fn(move |_: Request<Body>| {
        let is_first = calls.fetch_add(1, Ordering::SeqCst) == 0;
        std::future::ready(Ok(if is_first { response() } else { Response::new("charged".into()) }))
    })
}

fn with(header: (&str, &str), body: Body) -> Response<Body> {
    Response::builder().header(header.0, header.1).body(body).unwrap()
}

fn truncated() -> Body {
    Body::from_stream(stream::iter([Ok("cha"), Err(io::Error::other("cut"))]))
}

fn stalled() -> Body {
    Body::from_stream(stream::iter([Ok::<_, io::Error>("cha")]).chain(stream::pending()))
}

fn post() -> Request<Body> {
    Request::post("/").body(Body::empty()).unwrap()
}

#[tokio::test]
async fn a_request_is_repeated_if_its_connection_ends_within_a_small_response() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());

    tokio::spawn(async move {
        for body in ["", "cha", "charged"] {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"500 cents") {
                request.push(stream.read_u8().await.unwrap());
            }
            let response = format!("HTTP/1.1 201 Created\r\ncontent-length: 7\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    let answer = send(patient(), Request::post(&url), "500 cents").await.unwrap();

    assert_eq!(answer.status, StatusCode::CREATED);
    assert_eq!(answer.text, "charged");
    assert_eq!(answer.tries, 3);
}

#[tokio::test(start_paused = true)]
async fn a_cut_response_of_any_kind_leads_to_another_try() {
    for header in [
        ("content-length", "65536"),
        ("content-type", "application/json"),
        ("transfer-encoding", "chunked"),
        ("idempotent-replayed", "true"),
    ] {
        for request in [Request::post("/"), Request::get("/")] {
            let client = RetryLayer::new().layer(first(move || with(header, truncated())));
            let answer = send(client, request, "").await.unwrap();
            assert_eq!(answer.text, "charged", "{header:?}");
            assert_eq!(answer.tries, 2, "{header:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_response_that_stalls_leads_to_another_try_after_the_try_timeout() {
    let service = first(|| with(("content-length", "7"), stalled()));
    let client = RetryLayer::new().try_timeout(Duration::from_secs(2)).layer(service);
    let response = client.oneshot(post()).await.unwrap();
    assert_eq!(response.extensions().get::<Tries>().unwrap().get(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_response_that_is_large_or_late_is_returned_with_the_rest_unread() {
    for (header, millis) in [
        (("content-length", "65537"), 0),
        (("content-type", "text/event-stream"), 0),
        (("content-type", "Text/Event-Stream; charset=utf-8"), 0),
        (("content-type", "application/x-ndjson"), 0),
        (("content-type", "application/json"), 250),
        (("content-length", "7"), 60_000),
    ] {
        let client = RetryLayer::new().layer(first(move || with(header, stalled())));
        let began = Instant::now();
        let mut body = client.oneshot(post()).await.unwrap().into_body();
        assert_eq!(began.elapsed().as_millis(), millis, "{header:?}");
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "cha");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cut_response_is_returned_if_no_try_may_follow() {
    for layer in [RetryLayer::new().max_retry(0), RetryLayer::new().methods([])] {
        let client = layer.layer(first(|| with(("content-length", "7"), truncated())));
        let response = client.oneshot(post()).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert!(response.into_body().collect().await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_may_have_a_fraction() {
    for (value, problem, millis) in [
        ("4.0", "", 4_000),
        ("0.25", "", 250),
        (".5", "", 500),
        ("4.", "", 4_000),
        (" 4 ", "", 4_000),
        ("4.0.0", "", 0),
        ("-4.0", "", 0),
        ("NaN", "", 0),
        ("inf", "", 0),
        (".", "", 0),
        ("9", r#"{"retry_after_ms":1500.0}"#, 1_500),
    ] {
        let busy = move || {
            let response = Response::builder().status(429).header("retry-after", value);
            let response = response.header("content-type", "application/problem+json");
            response.body(problem.into()).unwrap()
        };
        let layer = RetryLayer::new().retry_interval(Duration::ZERO, Duration::ZERO);

        let began = Instant::now();
        let answer = send(layer.layer(first(busy)), Request::post("/"), "").await.unwrap();

        assert_eq!(answer.tries, 2, "{value}");
        assert_eq!(began.elapsed().as_millis(), millis, "{value}");
    }
}

/// Returns the number of tries if the first response is this problem, with capitals in its media
/// type.
async fn tries_after_problem(status: u16, kind: &'static str) -> u32 {
    let problem = move || {
        let response = Response::builder().status(status);
        let response = response.header("content-type", "Application/Problem+JSON; charset=utf-8");
        response.body(format!(r#"{{"type":"https://a/#{kind}"}}"#).into()).unwrap()
    };
    send(RetryLayer::new().layer(first(problem)), Request::post("/"), "").await.unwrap().tries
}

#[tokio::test(start_paused = true)]
async fn a_lost_lock_is_retried_in_any_letter_case_of_the_media_type() {
    assert_eq!(tries_after_problem(500, "lock-lost").await, 2);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_is_final_in_any_letter_case_of_the_media_type() {
    assert_eq!(tries_after_problem(409, "outcome-unknown").await, 1);
}
