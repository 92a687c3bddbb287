//! Which open connections `serve` waits for, and for how long, in virtual time.
//!
//! A connection outlives `serve` in these tests, whereas in a program it ends with the process. So
//! a transfer counts as finished only if the shutdown has lasted as long as the transfer.

use std::convert::Infallible;
use std::fmt::Debug;
use std::future::pending;
use std::io;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::serve::Listener;
use futures_util::{Stream, StreamExt, stream};
use http::header::{ACCEPT, CONTENT_TYPE, UPGRADE};
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use redlock_core::Redlock;
use redlock_tests::{HANG, Log, own_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tower_redlock::layer::Hold;
use tower_redlock::once::{ErrorKind, Once};
use tower_redlock::records::MemoryRecords;
use tower_redlock::{RedlockLayer, key, serve};
use tracing::Level;

const SECOND: Duration = Duration::from_secs(1);

/// The time of each transfer, which is twice as long as a shutdown waits for an event stream.
const TRANSFER: Duration = Duration::from_secs(12);

/// The default of `max_request_wait`.
const WAIT: Duration = Duration::from_secs(5);

/// The bytes that a client reads in a second.
const RATE: usize = 200_000;

const FILE_SIZE: usize = 12 * RATE;

const EVENT_STREAM: &str = "text/event-stream";

/// Yields a byte each second.
fn ticks() -> impl Stream<Item = Result<&'static str, Infallible>> {
    stream::repeat(Ok("x")).then(async |tick| {
        sleep(SECOND).await;
        tick
    })
}

fn slow_body() -> Body {
    Body::from_stream(ticks().take(12))
}

async fn events() -> Response {
    ([(CONTENT_TYPE, EVENT_STREAM)], Body::from_stream(ticks())).into_response()
}

async fn finite_events() -> Response {
    ([(CONTENT_TYPE, EVENT_STREAM)], slow_body()).into_response()
}

/// Accepts an upgrade as a WebSocket handler does, and keeps the socket open.
async fn socket(request: Request) -> StatusCode {
    let is_http2 = request.method() == Method::CONNECT;
    tokio::spawn(async {
        let _socket = hyper::upgrade::on(request).await.unwrap();
        pending::<()>().await;
    });
    if is_http2 { StatusCode::OK } else { StatusCode::SWITCHING_PROTOCOLS }
}

fn app(redlock: &Redlock, stop: &CancellationToken) -> Router {
    let lock = RedlockLayer::new(redlock.clone(), key::path());
    let upload = post(async |body: String| body);
    let stop = stop.clone();
    let until_stop = async move || Body::from_stream(ticks().take_until(stop.cancelled_owned()));
    Router::new()
        .route("/", get(async || "home"))
        .route("/upload", upload.clone())
        .route("/locked-upload", upload.route_layer(lock.clone()))
        .route("/export", get(async || slow_body()))
        .route("/file", get(async || vec![0; FILE_SIZE]))
        .route("/events", get(events))
        .route("/chat", post(finite_events))
        .route("/locked-events", get(finite_events).route_layer(lock.hold(Hold::Body)))
        .route("/until-stop", get(until_stop))
        .route("/socket", any(socket))
}

/// A listener whose connections are in memory, and need no real time.
struct Connections(mpsc::UnboundedReceiver<DuplexStream>);

impl Listener for Connections {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        match self.0.recv().await {
            Some(stream) => (stream, ()),
            None => pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Http1,
    Http2,
}

const PROTOCOLS: [Protocol; 2] = [Protocol::Http1, Protocol::Http2];

struct Server {
    connections: mpsc::UnboundedSender<DuplexStream>,
    redlock: Redlock,
    stop: CancellationToken,
    running: JoinHandle<io::Result<()>>,
}

impl Server {
    fn start() -> Self {
        Self::with_limits(None, Duration::MAX)
    }

    fn with_limits(max_request_wait: Option<Duration>, grace: Duration) -> Self {
        let redlock = Redlock::in_memory();
        let stop = CancellationToken::new();
        let (connections, accepted) = mpsc::unbounded_channel();
        let app = app(&redlock, &stop);
        let mut server = serve(Connections(accepted), app, redlock.clone()).grace(grace);
        if let Some(wait) = max_request_wait {
            server = server.max_request_wait(wait);
        }
        let server = server.with_graceful_shutdown(stop.clone().cancelled_owned());
        Self { connections, redlock, stop, running: tokio::spawn(server.into_future()) }
    }

    fn open(&self) -> DuplexStream {
        let (near, far) = duplex(1 << 14);
        self.connections.send(far).unwrap();
        near
    }

    async fn connect(&self, protocol: Protocol) -> Client {
        let io = TokioIo::new(self.open());
        match protocol {
            Protocol::Http1 => {
                let (client, connection) = http1::handshake(io).await.unwrap();
                tokio::spawn(connection.with_upgrades());
                Client::Http1(client)
            }
            Protocol::Http2 => {
                let mut builder = http2::Builder::new(TokioExecutor::new());
                builder.initial_stream_window_size(1 << 14);
                let (client, connection) = builder.handshake(io).await.unwrap();
                tokio::spawn(connection);
                Client::Http2(client)
            }
        }
    }

    /// Stops the server once it has read what its clients have sent. Returns how long the shutdown
    /// has taken.
    async fn shut_down(self) -> Duration {
        sleep(Duration::from_millis(1)).await;
        let stopped_at = Instant::now();
        self.stop.cancel();
        let ended = timeout(HANG, self.running).await.expect("the server ends");
        ended.unwrap().unwrap();
        stopped_at.elapsed()
    }
}

enum Client {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

impl Client {
    async fn send(&mut self, request: Request) -> http::Response<Incoming> {
        match self {
            Self::Http1(client) => {
                client.ready().await.unwrap();
                client.send_request(request).await.unwrap()
            }
            Self::Http2(client) => client.send_request(request).await.unwrap(),
        }
    }

    /// Returns the task that reads the response at [`RATE`], and counts its bytes.
    async fn download(&mut self, request: Request) -> JoinHandle<usize> {
        let mut body = self.send(request).await.into_body().into_data_stream();
        tokio::spawn(async move {
            let mut size = 0;
            while let Some(Ok(data)) = body.next().await {
                size += data.len();
                sleep(SECOND.mul_f64(data.len() as f64 / RATE as f64)).await;
            }
            size
        })
    }

    /// Returns the task that sends the body, and gets the status of the response.
    fn upload(mut self, path: &str, body: Body) -> JoinHandle<StatusCode> {
        let request = request(Method::POST, path, "*/*").map(|_| body);
        tokio::spawn(async move { self.send(request).await.status() })
    }
}

fn request(method: Method, path: &str, accept: &str) -> Request {
    let request = Request::builder().method(method).uri(format!("http://localhost{path}"));
    request.header(ACCEPT, accept).body(Body::empty()).unwrap()
}

fn page(path: &str) -> Request {
    request(Method::GET, path, "*/*")
}

fn event_source(path: &str) -> Request {
    request(Method::GET, path, EVENT_STREAM)
}

/// Checks that a shutdown has ended with the thing that it had to wait for. The client's buffer
/// explains a little less, and the time for the last responses a second more.
#[track_caller]
fn assert_lasted(took: Duration, expected: Duration, case: impl Debug) {
    let range = expected.saturating_sub(SECOND / 2)..=expected + SECOND * 3 / 2;
    assert!(range.contains(&took), "{case:?}: {took:?} instead of {expected:?}");
}

#[tokio::test(start_paused = true)]
async fn an_upload_finishes() {
    own_process!();
    for protocol in PROTOCOLS {
        for path in ["/upload", "/locked-upload"] {
            let server = Server::start();
            let upload = server.connect(protocol).await.upload(path, slow_body());

            let took = server.shut_down().await;

            assert_eq!(upload.await.unwrap(), 200, "{protocol:?} {path}");
            assert_lasted(took, TRANSFER, (protocol, path));
        }
    }
}

async fn assert_finishes(request: impl Fn() -> Request, size: usize) {
    for protocol in PROTOCOLS {
        let case = format!("{protocol:?} {}", request().uri());
        let server = Server::start();
        let mut client = server.connect(protocol).await;
        let download = client.download(request()).await;

        let took = server.shut_down().await;

        assert_lasted(took, TRANSFER, &case);
        assert_eq!(download.await.unwrap(), size, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_streamed_download_finishes_without_a_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);

    assert_finishes(|| page("/export"), 12).await;

    assert_eq!(log.text(), "");
}

/// The server takes such a body in one piece, and drops it long before the client has it.
#[tokio::test(start_paused = true)]
async fn a_large_download_from_memory_finishes() {
    own_process!();
    assert_finishes(|| page("/file"), FILE_SIZE).await;
}

#[tokio::test(start_paused = true)]
async fn a_finite_event_stream_after_a_post_finishes() {
    own_process!();
    assert_finishes(|| request(Method::POST, "/chat", EVENT_STREAM), 12).await;
}

#[tokio::test(start_paused = true)]
async fn an_event_stream_under_hold_body_finishes() {
    own_process!();
    assert_finishes(|| event_source("/locked-events"), 12).await;
}

#[tokio::test(start_paused = true)]
async fn the_stream_of_an_event_source_gets_max_request_wait_and_a_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);
    for protocol in PROTOCOLS {
        for wait in [None, Some(Duration::ZERO), Some(20 * SECOND)] {
            let server = Server::with_limits(wait, Duration::MAX);
            let mut client = server.connect(protocol).await;
            // A browser loads the page over the same connection.
            client.download(page("/")).await.await.unwrap();
            client.download(event_source("/events")).await;

            let took = server.shut_down().await;

            assert_lasted(took, wait.unwrap_or(WAIT), protocol);
        }
    }
    assert_eq!(log.lines("`Serve::max_request_wait`").len(), 6, "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn a_download_finishes_beside_an_event_source_on_one_http2_connection() {
    own_process!();
    for events_come_first in [true, false] {
        let server = Server::start();
        let mut client = server.connect(Protocol::Http2).await;
        if events_come_first {
            client.download(event_source("/events")).await;
        }
        let download = client.download(page("/file")).await;
        if !events_come_first {
            client.download(event_source("/events")).await;
        }

        let took = server.shut_down().await;

        assert_lasted(took, TRANSFER, events_come_first);
        assert_eq!(download.await.unwrap(), FILE_SIZE);
    }
}

#[tokio::test(start_paused = true)]
async fn incomplete_headers_delay_the_shutdown_by_at_most_max_request_wait() {
    own_process!();
    for earlier in ["", "GET / HTTP/1.1\r\nhost: localhost\r\n\r\n"] {
        let server = Server::start();
        let mut client = server.open();
        client.write_all(format!("{earlier}GET / HTTP/1.1\r\nho").as_bytes()).await.unwrap();

        let took = server.shut_down().await;

        assert!(took <= WAIT + SECOND, "{earlier:?}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_download_whose_headers_arrive_during_the_shutdown_finishes() {
    own_process!();
    let server = Server::start();
    let mut client = server.open();
    client.write_all(b"GET /export HTTP/1.1\r\nho").await.unwrap();
    tokio::spawn(async move {
        sleep(3 * SECOND).await;
        client.write_all(b"st: localhost\r\n\r\n").await.unwrap();
        client.read_to_end(&mut Vec::new()).await.unwrap();
    });

    let took = server.shut_down().await;

    assert_lasted(took, 3 * SECOND + TRANSFER, "late headers");
}

#[tokio::test(start_paused = true)]
async fn an_upload_fails_once_it_has_been_silent_for_max_request_wait() {
    own_process!();
    for protocol in PROTOCOLS {
        for (seconds, wait) in [(1, None), (8, None), (8, Some(20 * SECOND))] {
            let server = Server::with_limits(wait, Duration::MAX);
            let body = Body::from_stream(ticks().take(seconds).chain(stream::pending()));
            let upload = server.connect(protocol).await.upload("/locked-upload", body);

            let took = server.shut_down().await;

            let silent_from = Duration::from_secs(seconds as u64);
            assert_lasted(took, silent_from + wait.unwrap_or(WAIT), (protocol, seconds));
            assert_eq!(upload.await.unwrap(), 400);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn silence_before_the_shutdown_does_not_count() {
    own_process!();
    let server = Server::start();
    let pause = stream::once(sleep(10 * WAIT + SECOND)).map(|()| Ok("x"));
    let body = Body::from_stream(ticks().take(1).chain(pause));
    let upload = server.connect(Protocol::Http1).await.upload("/upload", body);
    sleep(10 * WAIT).await;

    server.shut_down().await;

    assert_eq!(upload.await.unwrap(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_websocket_delays_the_shutdown_by_at_most_max_request_wait() {
    own_process!();
    for protocol in PROTOCOLS {
        let server = Server::start();
        let mut client = server.connect(protocol).await;
        client.download(page("/")).await.await.unwrap();
        let mut upgrade = page("/socket");
        match protocol {
            Protocol::Http1 => {
                upgrade.headers_mut().insert(UPGRADE, "websocket".parse().unwrap());
            }
            Protocol::Http2 => {
                *upgrade.method_mut() = Method::CONNECT;
                upgrade.extensions_mut().insert(hyper::ext::Protocol::from_static("websocket"));
            }
        }
        let _socket = hyper::upgrade::on(client.send(upgrade).await).await.unwrap();

        let took = server.shut_down().await;

        assert!(took <= WAIT + SECOND, "{protocol:?}: {took:?}");
    }
}

/// HTTP/2 closes a connection only after the client has answered a ping.
#[tokio::test(start_paused = true)]
async fn an_idle_http2_client_that_has_vanished_gets_max_request_wait() {
    own_process!();
    let server = Server::start();
    let handshake = h2::client::handshake(server.open());
    let (mut client, mut connection) = handshake.await.unwrap();
    let (response, _) = client.send_request(page("/").map(drop), true).unwrap();
    timeout(SECOND, &mut connection).await.expect_err("the connection stays open");
    assert_eq!(response.await.unwrap().status(), 200);

    let took = server.shut_down().await;

    assert_lasted(took, WAIT, "no answer to the ping");
}

#[tokio::test(start_paused = true)]
async fn a_client_that_disconnects_during_its_download_ends_the_wait() {
    own_process!();
    for protocol in PROTOCOLS {
        let server = Server::start();
        // An event stream keeps axum's own shutdown from ending.
        server.connect(protocol).await.download(event_source("/events")).await;
        let mut client = server.connect(protocol).await;
        let download = client.download(page("/file")).await;
        tokio::spawn(async move {
            sleep(8 * SECOND).await;
            download.abort();
        });

        let took = server.shut_down().await;

        assert_lasted(took, 8 * SECOND, protocol);
    }
}

#[tokio::test(start_paused = true)]
async fn another_endless_response_and_a_client_that_reads_nothing_get_the_grace_period() {
    own_process!();
    let log = Log::listen(Level::INFO);
    for protocol in PROTOCOLS {
        for path in ["/events", "/file"] {
            let server = Server::with_limits(None, 20 * SECOND);
            let mut client = server.connect(protocol).await;
            let _unread = client.send(page(path)).await;

            let took = server.shut_down().await;

            assert_lasted(took, 20 * SECOND, (protocol, path));
        }
    }
    assert_eq!(log.lines("still waiting for").len(), 4, "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_nothing_does_not_keep_a_worker_charging_until_the_end_of_grace() {
    own_process!();
    for protocol in PROTOCOLS {
        let server = Server::with_limits(None, 20 * SECOND);
        let invoices = Once::new("invoices", server.redlock.clone(), MemoryRecords::new(), HANG);
        let mut client = server.connect(protocol).await;
        let _unread = client.send(page("/file")).await;
        let charge = async |_| {
            sleep(3 * SECOND).await;
            Ok(())
        };
        let worker = async {
            for invoice in 0.. {
                invoices.run(invoice, (), charge).await?;
            }
            Ok::<(), tower_redlock::once::Error>(())
        };

        let (took, stopped) = tokio::join!(server.shut_down(), worker);

        assert_eq!(stopped.unwrap_err().kind(), ErrorKind::Stopping, "{protocol:?}");
        assert_lasted(took, 20 * SECOND, protocol);
    }
}

#[tokio::test(start_paused = true)]
async fn an_endless_response_that_ends_at_the_signal_does_not_delay_the_shutdown() {
    own_process!();
    for protocol in PROTOCOLS {
        let server = Server::start();
        let mut client = server.connect(protocol).await;
        client.download(page("/until-stop")).await;

        let took = server.shut_down().await;

        assert!(took < SECOND, "{protocol:?}: {took:?}");
    }
}
