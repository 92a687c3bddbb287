//! HTTP/1 connections whose request is answered before its body has arrived. The connections are
//! pipes in memory, so that the tests run in virtual time.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Path, Request};
use axum::routing::{MethodRouter, get, post};
use axum::serve::Listener;
use futures_util::{StreamExt, stream};
use http::request::Parts;
use http::{StatusCode, Version};
use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;
use redlock_core::{Key, Redlock};
use redlock_tests::HANG;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tower::{ServiceBuilder, ServiceExt};
use tower_http::timeout::RequestBodyTimeoutLayer;
use tower_redlock::fencing::{FenceLayer, MemoryFences};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::read_body::ReadBodyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockResource, Locked, RedlockLayer};

const BODY: &[u8] = &[b'x'; 30_000];
const SIZED: &str = "content-length: 30000";
const CHUNKED: &str = "transfer-encoding: chunked";
const DISCARD_WAIT: Duration = Duration::from_secs(1);
const MAX_DISCARDED: usize = 16 << 20;

/// What one byte of a packed upload is unpacked to.
const UNPACKED: &[u8] = &[0; 4096];

/// Virtual time passes only when all tasks are idle, so the server has reacted after this pause.
const PAUSE: Duration = Duration::from_millis(10);

struct OneConnection(Option<DuplexStream>);

impl Listener for OneConnection {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        let Some(stream) = self.0.take() else { return pending().await };
        (stream, ())
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

struct Connection(BufReader<DuplexStream>);

impl Connection {
    fn new() -> (Self, OneConnection) {
        let (client, server) = duplex(4096);
        (Self(BufReader::new(client)), OneConnection(Some(server)))
    }

    fn to(route: MethodRouter) -> Self {
        let (client, listener) = Self::new();
        tokio::spawn(axum::serve(listener, app(route)).into_future());
        client
    }

    async fn send(&mut self, bytes: impl AsRef<[u8]>) -> io::Result<()> {
        timeout(HANG, self.0.write_all(bytes.as_ref())).await.expect("the server reads or closes")
    }

    async fn begin(&mut self, headers: &[&str]) {
        let head = format!("POST /busy HTTP/1.1\r\nhost: a\r\n{}\r\n\r\n", headers.join("\r\n"));
        self.send(head).await.unwrap();
    }

    /// Reads a whole response.
    async fn status(&mut self) -> u16 {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(timeout(HANG, self.0.read_line(&mut head)).await.unwrap().unwrap(), 0);
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        timeout(HANG, self.0.read_exact(&mut body)).await.unwrap().unwrap();
        head[9..12].parse().unwrap()
    }

    /// Sends the rest of a body, and then another request.
    async fn is_usable_after(&mut self, rest: impl AsRef<[u8]>) -> bool {
        sleep(PAUSE).await;
        self.send(rest).await.is_ok()
            && self.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.is_ok()
            && self.status().await == 204
    }
}

#[derive(Deserialize)]
struct Id(String);

impl LockResource for Id {
    fn lock_key(&self) -> Key {
        Key::hashed(self.0.clone())
    }
}

fn app(route: MethodRouter) -> Router {
    Router::new().route("/{id}", route).route("/", get(async || StatusCode::NO_CONTENT))
}

fn upload() -> MethodRouter {
    post(async |_: Bytes| ())
}

fn locked_upload() -> MethodRouter {
    post(async |_: Locked<Path<Id>>, _: Bytes| ())
}

fn lock(redlock: &Redlock, key: &'static str) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), move |_: &Parts| key)
}

fn once(redlock: &Redlock) -> IdempotencyLayer {
    IdempotencyLayer::new(redlock.clone(), MemoryRecords::new()).shared_between_callers()
}

#[tokio::test(start_paused = true)]
async fn each_refusal_is_immediate_and_leaves_the_connection_usable() {
    let redlock = Redlock::in_memory();
    let closed = Redlock::in_memory();

    let _busy = redlock.lock("busy").await.unwrap();
    closed.shutdown(HANG).await;
    let permits = lock(&redlock, "permits").permits(2).unwrap();
    let hangs = app(post(pending::<()>).layer(permits.clone()));
    for _ in 0..2 {
        tokio::spawn(hangs.clone().oneshot(Request::post("/a").body(Body::empty()).unwrap()));
    }
    sleep(PAUSE).await;
    let no_key = RedlockLayer::new(redlock.clone(), |_: &Parts| Err::<String, _>("no account"));
    let detached = lock(&redlock, "free").finish_within(HANG).unwrap();
    let fence = FenceLayer::new(MemoryFences::new(), |_: &Parts| "invoice");
    let no_header = || once(&redlock).key_header("x-missing".parse().unwrap());
    let stack = ServiceBuilder::new().layer(no_header().optional()).layer(lock(&redlock, "busy"));

    let mut broken = Vec::new();
    for (case, route, status) in [
        ("busy key", upload().layer(lock(&redlock, "busy")), 423),
        ("no permit", upload().layer(permits), 429),
        ("no lock key", upload().layer(no_key), 400),
        ("closed", upload().layer(lock(&closed, "free")), 503),
        ("argument", locked_upload().layer(RedlockLayer::scope_only(redlock.clone())), 423),
        ("argument under a lock", locked_upload().layer(detached), 423),
        ("no fencing token", upload().layer(fence), 428),
        ("no idempotency key", upload().layer(no_header()), 400),
        ("unrecorded", upload().layer(stack), 423),
        ("too large to record", upload().layer(once(&redlock).max_request_body(9)), 413),
        ("too large to read", upload().layer(ReadBodyLayer::new(9, HANG)), 413),
    ] {
        let mut client = Connection::to(route);

        let start = Instant::now();
        client.begin(&[SIZED, "idempotency-key: order-1"]).await;
        assert_eq!(client.status().await, status, "{case}");
        assert!(start.elapsed() < PAUSE, "{case}");
        assert!(!redlock.inspect("free").await.unwrap().held, "{case}");

        if !client.is_usable_after(BODY).await {
            broken.push(case);
        }
    }
    assert!(broken.is_empty(), "{broken:?}");
}

#[tokio::test(start_paused = true)]
async fn a_refusal_in_the_middle_of_a_body_leaves_the_connection_usable() {
    let redlock = Redlock::in_memory();
    let limit = 2 * DISCARD_WAIT;
    for (route, status) in [
        (upload().layer(ReadBodyLayer::new(2, HANG)), 413),
        (upload().layer(ReadBodyLayer::new(9, limit)), 408),
        (upload().layer(lock(&redlock, "free").finish_within(limit).unwrap()), 500),
    ] {
        let mut client = Connection::to(route);
        client.begin(&[CHUNKED, "expect: 100-continue"]).await;
        assert_eq!(client.status().await, 100);

        client.send("3\r\nabc\r\n").await.unwrap();
        assert_eq!(client.status().await, status);

        let rest = "1\r\nx\r\n".repeat(1_000) + "0\r\ndigest: abc\r\n\r\n";
        assert!(client.is_usable_after(rest).await, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn serve_keeps_the_connection_without_a_layer_and_with_another_body_type() {
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();
    let limited = ServiceBuilder::new()
        .map_request(|request: Request| request.map(|body| Limited::new(body, 9)))
        .layer(lock(&redlock, "busy"));

    for (route, status) in [(locked_upload(), 500), (upload().layer(limited), 423)] {
        let (mut client, listener) = Connection::new();
        let server = tower_redlock::serve(listener, app(route), redlock.clone());
        tokio::spawn(server.with_graceful_shutdown(pending()).into_future());
        client.begin(&[SIZED]).await;
        assert_eq!(client.status().await, status);
        assert!(client.is_usable_after(BODY).await, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_briefly_for_the_body_of_a_refused_request() {
    for sent in [BODY.len(), BODY.len() / 2] {
        let redlock = Redlock::in_memory();
        let busy = redlock.lock("busy").await.unwrap();
        let (mut client, listener) = Connection::new();
        let route = upload().layer(lock(&redlock, "busy").wait(HANG));
        let server = tower_redlock::serve(listener, app(route), redlock);
        let server = server.with_graceful_shutdown(sleep(2 * DISCARD_WAIT));
        let server = tokio::spawn(server.into_future());

        client.begin(&[SIZED]).await;
        assert_eq!(client.status().await, 503);

        drop(busy);
        sleep(PAUSE).await;
        client.send(&BODY[..sent]).await.unwrap();
        timeout(DISCARD_WAIT, server).await.unwrap().unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_body_is_discarded_for_one_second_however_many_layers_it_has_passed() {
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();
    let layers = (lock(&redlock, "a"), lock(&redlock, "b"), lock(&redlock, "busy"));
    let mut client = Connection::to(upload().layer(layers));

    client.begin(&[SIZED]).await;
    assert_eq!(client.status().await, 423);

    let start = Instant::now();
    while client.send("x").await.is_ok() {
        sleep(PAUSE).await;
    }
    assert!(start.elapsed().abs_diff(DISCARD_WAIT) <= 2 * PAUSE, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn discarding_ends_with_the_connection() {
    let mut client = Connection::to(upload().layer(ReadBodyLayer::new(9, HANG)));
    let tasks = || Handle::current().metrics().num_alive_tasks();
    let before = tasks();

    client.begin(&[SIZED]).await;
    assert_eq!(client.status().await, 413);

    drop(client);
    sleep(PAUSE).await;
    assert_eq!(tasks(), before);
}

#[tokio::test(start_paused = true)]
async fn an_endless_body_is_dropped_after_a_second_and_with_http_2_at_once() {
    for (version, after) in [
        (Version::HTTP_2, Duration::ZERO),
        (Version::HTTP_11, DISCARD_WAIT),
        (Version::HTTP_10, DISCARD_WAIT),
    ] {
        let (alive, dropped) = oneshot::channel::<()>();
        let body = Body::from_stream(stream::repeat_with(move || {
            let _kept = &alive;
            Ok::<_, Infallible>("x")
        }));
        let request = Request::post("/a").version(version).body(body).unwrap();
        let response = app(upload().layer(ReadBodyLayer::new(9, HANG))).oneshot(request).await;
        assert_eq!(response.unwrap().status(), 413);

        let start = Instant::now();
        timeout(HANG, dropped).await.unwrap().unwrap_err();
        assert!(start.elapsed().abs_diff(after) < PAUSE, "{version:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_client_that_expects_100_continue_is_not_asked_for_its_body() {
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();
    // hyper sends the 100 only if the body is polled before the response is written.
    let late = ServiceBuilder::new().then(async |response| {
        sleep(PAUSE).await;
        response
    });
    let mut client = Connection::to(upload().layer(late.layer(lock(&redlock, "busy"))));

    client.begin(&[SIZED, "expect: 100-Continue"]).await;

    assert_eq!(client.status().await, 423);
    assert_eq!(timeout(PAUSE, client.0.read(&mut [0])).await.unwrap().unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_upload_that_is_accepted_keeps_its_data_and_its_trailers() {
    let check = post(async |body: Body| {
        let body = body.collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["digest"], "abc");
        assert_eq!(body.to_bytes(), "12");
    });
    let mut client = Connection::to(check.layer(lock(&Redlock::in_memory(), "free")));

    client.begin(&[CHUNKED]).await;
    for part in ["1\r\n1\r\n", "1\r\n2\r\n", "0\r\ndigest: abc\r\n\r\n"] {
        sleep(2 * DISCARD_WAIT).await;
        client.send(part).await.unwrap();
    }

    assert_eq!(client.status().await, 200);
}

#[tokio::test(start_paused = true)]
async fn a_size_limit_outside_or_inside_of_the_layer_is_413() {
    let lock = lock(&Redlock::in_memory(), "free");
    let outside = ServiceBuilder::new()
        .map_request(|request: Request| request.map(|body| Body::new(Limited::new(body, 2))))
        .layer(lock.clone());
    for route in [upload().layer(outside), upload().layer((lock, DefaultBodyLimit::max(2)))] {
        let mut client = Connection::to(route);
        client.begin(&[CHUNKED]).await;
        client.send("3\r\nabc\r\n").await.unwrap();
        assert_eq!(client.status().await, 413);
    }
}

#[tokio::test(start_paused = true)]
async fn no_byte_of_an_upgraded_connection_is_discarded() {
    let echo = post(async |request: Request| {
        let upgrade = hyper::upgrade::on(request);
        tokio::spawn(async {
            let mut stream = TokioIo::new(upgrade.await.unwrap());
            let byte = stream.read_u8().await.unwrap();
            stream.write_u8(byte).await.unwrap();
        });
        StatusCode::SWITCHING_PROTOCOLS
    });
    for (length, body) in [("content-length: 0", ""), ("content-length: 3", "abc")] {
        let mut client = Connection::to(echo.clone().layer(lock(&Redlock::in_memory(), "free")));
        client.begin(&[length, "connection: upgrade", "upgrade: echo"]).await;
        client.send(body).await.unwrap();
        assert_eq!(client.status().await, 101);
        client.send("!").await.unwrap();
        assert_eq!(timeout(PAUSE, client.0.read_u8()).await.unwrap().unwrap(), b'!');
    }
}

/// Unpacks request bodies for `route`, and adds the unpacked bytes to `total`. As with tower-http's
/// `RequestDecompressionLayer`, the new body has no known size, and is unpacked while it is read.
fn unpacking(route: MethodRouter, total: &Arc<AtomicUsize>) -> MethodRouter {
    let total = Arc::clone(total);
    let unpack = move |packed: Body| {
        let total = Arc::clone(&total);
        let bytes = packed.into_data_stream().flat_map(|data| stream::iter(data.unwrap()));
        Body::from_stream(bytes.map(move |_| {
            total.fetch_add(UNPACKED.len(), Ordering::Relaxed);
            Ok::<_, Infallible>(UNPACKED)
        }))
    };
    route.layer(ServiceBuilder::new().map_request(move |request: Request| request.map(&unpack)))
}

#[tokio::test(start_paused = true)]
async fn a_refused_upload_is_unpacked_to_at_most_16_mib() {
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();
    let fence = FenceLayer::new(MemoryFences::new(), |_: &Parts| "invoice");

    let limited = (lock(&redlock, "free"), DefaultBodyLimit::max(9));
    for (case, route, status) in [
        ("busy key", upload().layer(lock(&redlock, "busy")), 423),
        ("argument", locked_upload().layer(RedlockLayer::scope_only(redlock.clone())), 423),
        ("no fencing token", upload().layer(fence), 428),
        ("limit of the handler", upload().layer(limited), 413),
        ("too large to record", upload().layer(once(&redlock).max_request_body(9)), 413),
        ("too large to read", upload().layer(ReadBodyLayer::new(9, HANG)), 413),
    ] {
        let total = Arc::default();
        let mut client = Connection::to(unpacking(route, &total));
        client.begin(&[SIZED, "idempotency-key: order-1"]).await;
        client.send(&BODY[..1]).await.unwrap();
        assert_eq!(client.status().await, status, "{case}");

        // The whole body would be 123 MB. The server may close the connection before its end.
        _ = client.send(&BODY[1..]).await;
        sleep(2 * DISCARD_WAIT).await;

        // A size limit reads one frame before it refuses, and so does the limit for discarding.
        let expected = MAX_DISCARDED..=MAX_DISCARDED + 2 * UNPACKED.len();
        let total = total.load(Ordering::Relaxed);
        assert!(expected.contains(&total), "{case}: {total} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_upload_of_a_known_size_or_of_up_to_16_mib_leaves_the_connection_usable() {
    let redlock = Redlock::in_memory();

    let _busy = redlock.lock("busy").await.unwrap();
    let chunk = format!("{MAX_DISCARDED:x}\r\n{}\r\n0\r\n\r\n", "x".repeat(MAX_DISCARDED));
    for (header, body) in [("content-length: 40000000", "x".repeat(40_000_000)), (CHUNKED, chunk)] {
        let mut client = Connection::to(upload().layer(lock(&redlock, "busy")));
        client.begin(&[header]).await;
        // Like a proxy, the client sends the whole body before it reads the response.
        client.send(body).await.unwrap();
        assert_eq!(client.status().await, 423, "{header}");
        assert!(client.is_usable_after("").await, "{header}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_announces_more_than_it_sends_gets_no_more_unpacked() {
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();
    let total = Arc::default();
    let mut client = Connection::to(unpacking(upload().layer(lock(&redlock, "busy")), &total));

    client.begin(&["content-length: 10000000000"]).await;
    _ = client.send(BODY).await;
    sleep(2 * DISCARD_WAIT).await;

    assert_eq!(total.load(Ordering::Relaxed), MAX_DISCARDED + UNPACKED.len());
}

#[tokio::test(start_paused = true)]
async fn serve_discards_a_large_upload_whose_size_a_layer_hides() {
    let redlock = Redlock::in_memory();
    let _busy = redlock.lock("busy").await.unwrap();
    let route = upload().layer((RequestBodyTimeoutLayer::new(HANG), lock(&redlock, "busy")));
    let (mut client, listener) = Connection::new();
    let server = tower_redlock::serve(listener, app(route), redlock.clone());
    tokio::spawn(server.with_graceful_shutdown(pending()).into_future());

    client.begin(&["content-length: 30000000"]).await;
    client.send("x".repeat(30_000_000)).await.unwrap();

    assert_eq!(client.status().await, 423);
    assert!(client.is_usable_after("").await);
}
