//! Handlers that wait at a gate, and requests to a router without a server.
#![allow(dead_code, unreachable_pub)]

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::response::Response;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use redlock_core::Redlock;
use redlock_tests::{Fleet, HANG, Log, plain_config};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tower::ServiceExt;

/// A long deadline for servers, because a busy machine must not look like a server that is down. It
/// has to be less than half of the default TTL.
pub const SERVER_DEADLINE: Duration = Duration::from_millis(4_500);

/// Outlasts the default TTL, for which a stopped handler keeps its keys.
pub const AFTER_CANCELLATION: Duration = Duration::from_secs(11);

/// Plain locks on these servers.
pub fn redlock_on(fleet: &Fleet) -> Redlock {
    Redlock::new(plain_config(fleet.urls()).server_deadline(SERVER_DEADLINE).build().unwrap())
}

/// A gate at which handlers wait until the test opens it.
#[derive(Clone)]
pub struct Gate(Arc<Counts>);

struct Counts {
    entered: Semaphore,
    open: Semaphore,
    dropped: Semaphore,
    finished: AtomicUsize,
}

impl Default for Gate {
    fn default() -> Self {
        let [entered, open, dropped] = [(); 3].map(|()| Semaphore::new(0));
        Self(Arc::new(Counts { entered, open, dropped, finished: AtomicUsize::new(0) }))
    }
}

/// Counts a handler that is dropped at the gate.
struct Waiting<'g> {
    gate: &'g Gate,
    has_passed: bool,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if !self.has_passed {
            self.gate.0.dropped.add_permits(1);
        }
    }
}

impl Gate {
    pub async fn pass(&self) {
        let mut waiting = Waiting { gate: self, has_passed: false };
        self.0.entered.add_permits(1);
        self.0.open.acquire().await.unwrap().forget();
        self.0.open.add_permits(1);
        waiting.has_passed = true;
        self.0.finished.fetch_add(1, Ordering::SeqCst);
    }

    pub fn handler(
        &self,
    ) -> impl Fn() -> Pin<Box<dyn Future<Output = ()> + Send>> + Clone + Send + Sync + 'static {
        let gate = self.clone();
        move || {
            let gate = gate.clone();
            Box::pin(async move { gate.pass().await })
        }
    }

    /// Lets all handlers pass, now and later.
    pub fn open(&self) {
        self.0.open.add_permits(1);
    }

    /// Waits until one more handler has reached the gate.
    pub async fn entered(&self) {
        let entered = timeout(HANG, self.0.entered.acquire()).await;
        entered.expect("a handler is called").unwrap().forget();
    }

    /// Waits until one more handler was dropped at the gate.
    pub async fn dropped(&self) {
        let dropped = timeout(HANG, self.0.dropped.acquire()).await;
        dropped.expect("the handler is dropped").unwrap().forget();
    }

    pub fn finished(&self) -> usize {
        self.0.finished.load(Ordering::SeqCst)
    }
}

/// Sends a request without a body and returns the response. Panics after [`HANG`].
pub async fn send(app: Router, request: http::request::Builder) -> Response {
    let response = app.oneshot(request.body(Body::empty()).unwrap());
    timeout(HANG, response).await.expect("a response in time").unwrap()
}

pub async fn text(response: Response) -> String {
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(bytes.to_vec()).unwrap()
}

pub async fn problem(response: Response) -> serde_json::Value {
    assert_eq!(response.headers()["content-type"], "application/problem+json");
    serde_json::from_str(&text(response).await).unwrap()
}

/// Serves the application on a free port of this machine.
pub async fn serve(app: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, app).into_future());
    address
}

/// A client with one HTTP/1 connection.
pub struct Client(http1::SendRequest<Full<Bytes>>);

impl Client {
    pub async fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        let (client, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Self(client)
    }

    /// Sends a request and returns the whole response. Panics after [`HANG`].
    pub async fn send(
        &mut self,
        request: http::request::Builder,
        body: &'static str,
    ) -> http::Response<Bytes> {
        let request = request.header("host", "localhost").body(Full::from(body)).unwrap();
        let exchange = async {
            self.0.ready().await.unwrap();
            let (parts, body) = self.0.send_request(request).await.unwrap().into_parts();
            http::Response::from_parts(parts, body.collect().await.unwrap().to_bytes())
        };
        timeout(HANG, exchange).await.expect("a response in time")
    }
}

/// A client's text that tries to begin a line of the log, and to control the reader's terminal.
pub const FORGED: &str = "1\r\nERROR forged\u{1b}[2J\u{9b}\u{2028}\u{202e}";

/// Checks that this event quotes [`FORGED`] in one line, and that no event has it unescaped.
#[track_caller]
pub fn assert_escaped(log: &Log, event: &str) {
    let text = log.text();
    assert!(!text.contains("\nERROR forged"), "{text:?}");
    assert!(!text.contains(['\r', '\u{1b}', '\u{9b}', '\u{2028}', '\u{202e}']), "{text:?}");
    assert!(log.lines(event).iter().any(|line| line.contains(r"1\r\nERROR forged")), "{text:?}");
}
