//! Requests that are repeated or not, without connections and in virtual time.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::middleware::map_response;
use axum::routing::post;
use futures_util::future::join_all;
use futures_util::stream;
use http::response::Builder;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use tokio::time::{Instant, sleep};
use tower::{Layer, Service, ServiceExt, service_fn};
use tower_http::timeout::TimeoutLayer;
use tower_redlock::client::RetryLayer;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;

use super::send;

/// The `Idempotency-Key` of each request that a service got.
type Keys = Arc<Mutex<Vec<Option<HeaderValue>>>>;

/// A service that fails for each request.
fn failing(
    keys: &Keys,
) -> impl Service<Request<Body>, Response = Response<Body>, Error = io::Error, Future: Send>
+ Clone
+ Send
+ 'static {
    let keys = Arc::clone(keys);
    service_fn(move |request: Request<Body>| {
        keys.lock().push(request.headers().get("idempotency-key").cloned());
        async { Err(io::ErrorKind::ConnectionReset.into()) }
    })
}

#[tokio::test(start_paused = true)]
async fn all_tries_of_a_request_have_one_key() {
    let keys = Keys::default();
    let client = RetryLayer::new().max_retry(2).layer(failing(&keys));

    for request in
        [Request::post("/"), Request::patch("/"), Request::post("/").header("idempotency-key", "k")]
    {
        let error = send(client.clone(), request, "").await.unwrap_err();
        assert_eq!(error.tries(), 3);
        let key = error.idempotency_key().unwrap();
        assert_eq!(Some(key), keys.lock().last().unwrap().as_ref());
        assert!(key.is_sensitive(), "`Debug` hides the key of the caller as well");
    }

    let keys: Vec<_> = keys.lock().drain(..).map(Option::unwrap).collect();
    assert!(keys[0].is_sensitive(), "`Debug` hides a new key");

    let keys: Vec<_> = keys.iter().map(|key| key.to_str().unwrap()).collect();
    let one = keys[0];
    let two = keys[3];
    assert_eq!(keys, [one, one, one, two, two, two, "k", "k", "k"]);
    assert_ne!(one, two);

    for key in [one, two] {
        // A string of a structured field (RFC 9651, section 3.3.3).
        let text = key.strip_prefix('"').and_then(|key| key.strip_suffix('"')).unwrap();
        assert!(text.len() == 32 && text.bytes().all(|digit| digit.is_ascii_hexdigit()), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_idempotent_methods_are_repeated_without_a_key() {
    let keys = Keys::default();
    let client = RetryLayer::new().methods([Method::PATCH]).max_retry(1).layer(failing(&keys));

    for (method, tries) in
        [("GET", 2), ("HEAD", 2), ("PUT", 2), ("DELETE", 2), ("POST", 1), ("LOCK", 1)]
    {
        let request = Request::builder().method(method).uri("/");
        let error = send(client.clone(), request, "").await.unwrap_err();
        assert_eq!(error.tries(), tries, "{method}");
        assert_eq!(error.idempotency_key(), None, "{method}");
    }

    assert!(keys.lock().iter().all(Option::is_none));
}

#[tokio::test(start_paused = true)]
async fn a_stream_or_a_large_body_is_sent_once() {
    let keys = Keys::default();
    let client = RetryLayer::new().max_body(4).max_retry(1).layer(failing(&keys));
    let stream = Body::from_stream(stream::iter([Ok::<_, io::Error>("1234")]));
    for (body, tries) in [(stream, 1), (Body::from("12345"), 1), (Body::from("1234"), 2)] {
        let request = Request::post("/").body(body).unwrap();
        assert_eq!(client.clone().oneshot(request).await.unwrap_err().tries(), tries);
    }
    assert!(keys.lock().iter().all(Option::is_some));
}

#[tokio::test(start_paused = true)]
async fn a_request_without_a_response_fails_after_the_timeout() {
    let silent =
        service_fn(|_: Request<Body>| std::future::pending::<io::Result<Response<Body>>>());
    let client = RetryLayer::new().layer(silent);
    let start = Instant::now();
    let error = send(client, Request::post("/"), "").await.unwrap_err();
    assert!(error.is_timeout() && error.lock_error().is_none(), "{error:?}");
    assert_eq!(start.elapsed().as_secs(), 60);
    assert_eq!(error.tries(), 1);

    let client = RetryLayer::new()
        .try_timeout(Duration::from_secs(8))
        .retry_interval(Duration::ZERO, Duration::ZERO)
        .layer(silent);
    let error = send(client, Request::post("/"), "").await.unwrap_err();
    assert!(error.is_timeout() && error.tries() == 8, "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn the_last_response_is_returned_if_the_next_try_would_be_too_late() {
    let busy = service_fn(async |_: Request<Body>| {
        let response = Response::builder().status(StatusCode::SERVICE_UNAVAILABLE);
        Ok::<_, io::Error>(response.header("retry-after", "9").body(Body::empty()).unwrap())
    });
    let start = Instant::now();
    let client = RetryLayer::new().timeout(Duration::from_secs(30)).layer(busy);

    let answer = send(client, Request::post("/"), "").await.unwrap();

    assert_eq!(answer.status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(answer.tries, 4);
    assert_eq!(start.elapsed().as_secs(), 27);
}

#[tokio::test(start_paused = true)]
async fn default_clients_outlast_a_default_quarantine_and_return_at_its_end() {
    let cluster = Cluster::new(1);
    let redlock = cluster.redlock();
    redlock.lock("k").await.unwrap().release().await;
    let once = IdempotencyLayer::new(redlock, MemoryRecords::new()).shared_between_callers();
    let client = RetryLayer::new().layer(Router::new().route("/", post(async || ())).layer(once));
    cluster.server(0).restart_empty();
    let start = Instant::now();
    let pay = async |_| {
        let answer = send::<_, Body, _>(client.clone(), Request::post("/"), "").await.unwrap();
        assert_eq!(answer.status, StatusCode::OK);
        start.elapsed().as_secs()
    };

    let mut seconds = join_all((0..100).map(pay)).await;
    seconds.sort_unstable();

    assert!(seconds[0] >= 30 && seconds[99] <= 32, "{seconds:?}");
}

#[tokio::test(start_paused = true)]
async fn a_response_has_the_key_of_its_tries_and_a_call_with_that_key_does_no_work_again() {
    let work = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&work);
    let pay = async move || {
        count.fetch_add(1, Ordering::SeqCst);
        sleep(Duration::from_secs(100)).await;
        "paid"
    };
    let once =
        IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new()).shared_between_callers();
    let timeout = Duration::from_secs(1);
    let timeout = TimeoutLayer::with_status_code(StatusCode::REQUEST_TIMEOUT, timeout);
    let service = Router::new().route("/", post(pay)).layer(once).layer(timeout);
    let client = RetryLayer::new().layer(service);

    let first = send::<_, Body, _>(client.clone(), Request::post("/"), "").await.unwrap();
    assert!(first.tries > 1, "{first:?}");
    assert!(!first.status.is_success(), "{first:?}");

    let key = first.key.unwrap();
    assert!(key.get().is_sensitive());
    assert!(!format!("{key:?}").contains(key.get().to_str().unwrap()));

    sleep(Duration::from_secs(100)).await;
    let again = Request::post("/").header("idempotency-key", key.get());
    let again = send::<_, Body, _>(client.clone(), again, "").await.unwrap();
    assert_eq!(again.text, "paid");
    assert_eq!(work.load(Ordering::SeqCst), 1);
    assert_eq!(again.key, Some(key));
    assert_eq!(send::<_, Body, _>(client, Request::get("/"), "").await.unwrap().key, None);
}

/// A payment service behind a proxy, which replaces the first response with `failure`. Returns the
/// status that the caller gets, the number of tries, and the number of payments.
async fn pay_behind_a_failing_proxy(retries: RetryLayer, failure: Builder) -> (u16, u32, usize) {
    let payments = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&payments);
    let pay = async move || {
        count.fetch_add(1, Ordering::SeqCst);
        StatusCode::CREATED
    };
    let once =
        IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new()).shared_between_callers();
    let service = Router::new().route("/", post(pay)).layer(once.shared_between_callers());
    let failure = Arc::new(Mutex::new(Some(failure.body(Body::empty()).unwrap())));
    let proxy = service.layer(map_response(move |response: Response<Body>| {
        let failure = failure.lock().take();
        async move { failure.unwrap_or(response) }
    }));

    let client = retries.layer(proxy);
    let answer = send::<_, Body, _>(client, Request::post("/"), "").await.unwrap();

    (answer.status.as_u16(), answer.tries, payments.load(Ordering::SeqCst))
}

#[tokio::test(start_paused = true)]
async fn a_payment_whose_response_a_gateway_or_cloudflare_has_lost_is_replayed() {
    for status in [502, 504, 520, 521, 522, 523, 524] {
        let failure = Response::builder().status(status);
        let outcome = pay_behind_a_failing_proxy(RetryLayer::new(), failure).await;
        assert_eq!(outcome, (201, 2, 1), "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_with_the_retry_after_of_cloudflare_is_retried_only_with_a_longer_timeout() {
    for status in [502, 504, 520, 521, 522, 523, 524] {
        let seconds = if matches!(status, 502 | 520) { 60 } else { 120 };
        let failure = || Response::builder().status(status).header("retry-after", seconds);
        let start = Instant::now();

        assert_eq!(pay_behind_a_failing_proxy(RetryLayer::new(), failure()).await, (status, 1, 1));
        assert_eq!(start.elapsed(), Duration::ZERO, "{status}");

        let patient = RetryLayer::new().timeout(Duration::from_secs(300));
        assert_eq!(pay_behind_a_failing_proxy(patient, failure()).await, (201, 2, 1), "{status}");
        assert_eq!(start.elapsed().as_secs(), seconds, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_other_errors_of_a_proxy_are_final() {
    for status in [403, 500, 505, 519, 525, 526, 530] {
        let failure = Response::builder().status(status);
        let outcome = pay_behind_a_failing_proxy(RetryLayer::new(), failure).await;
        assert_eq!(outcome, (status, 1, 1));
    }
}
