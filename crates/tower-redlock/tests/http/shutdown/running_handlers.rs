//! A shutdown waits for the handlers whose clients leave, and begins none that is still queued.

use std::future::pending;
use std::io;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use axum::serve::Listener;
use http::{Request, StatusCode};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use redlock_core::Redlock;
use redlock_tests::own_process;
use tokio::io::{DuplexStream, duplex};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tower::limit::GlobalConcurrencyLimitLayer;
use tower_redlock::{RedlockLayer, key, serve};

use crate::support::{Gate, send};

const SECOND: Duration = Duration::from_secs(1);

/// A listener with one connection in memory, which needs no real time.
struct OneClient(Option<DuplexStream>);

impl Listener for OneClient {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        match self.0.take() {
            Some(stream) => (stream, ()),
            None => pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A server and its client. With HTTP/2, each request has a task that can outlive its connection.
struct Service {
    stop: CancellationToken,
    server: JoinHandle<io::Result<()>>,
    client: http2::SendRequest<Body>,
}

impl Service {
    async fn start(app: Router, redlock: Redlock) -> Self {
        let (near, far) = duplex(1 << 16);
        let stop = CancellationToken::new();
        let server = serve(OneClient(Some(far)), app, redlock);
        let server = server.with_graceful_shutdown(stop.clone().cancelled_owned());
        let server = tokio::spawn(server.into_future());

        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(near));
        let (client, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        Self { stop, server, client }
    }

    fn post(&mut self, path: &str) -> JoinHandle<StatusCode> {
        let request = Request::post(format!("http://localhost{path}")).body(Body::empty());
        let response = self.client.send_request(request.unwrap());
        tokio::spawn(async { response.await.unwrap().status() })
    }
}

#[tokio::test(start_paused = true)]
async fn detached_waits_for_a_handler_whose_request_is_dropped_after_the_end_of_the_server() {
    let gate = Gate::default();
    let layer = RedlockLayer::new(Redlock::in_memory(), key::path());
    let app = Router::new().route("/", post(gate.handler()).layer(layer.clone()));
    let request = tokio::spawn(send(app, Request::post("/")));
    gate.entered().await;

    let shutdown = tokio::spawn(async move { layer.detached().finished().await });
    sleep(SECOND).await;
    request.abort();
    sleep(SECOND).await;
    assert!(!shutdown.is_finished());

    gate.open();
    shutdown.await.unwrap();
    assert_eq!(gate.finished(), 1);
}

#[tokio::test(start_paused = true)]
async fn detached_does_not_wait_for_a_handler_without_a_lock() {
    let gate = Gate::default();
    let layer = RedlockLayer::scope_only(Redlock::in_memory());
    let app = Router::new().route("/", post(gate.handler()).layer(layer.clone()));
    tokio::spawn(send(app, Request::post("/")));
    gate.entered().await;

    timeout(SECOND, layer.detached().finished()).await.expect("nothing to wait for");
}

#[tokio::test(start_paused = true)]
async fn serve_waits_for_a_handler_whose_client_leaves_during_the_shutdown() {
    own_process!();
    let gate = Gate::default();
    // As with a pool, the layer does not have the `Redlock` of the server.
    let layer = RedlockLayer::new(Redlock::in_memory(), key::path());
    let app = Router::new().route("/", post(gate.handler()).layer(layer));
    let mut service = Service::start(app, Redlock::in_memory()).await;
    let request = service.post("/");
    gate.entered().await;

    service.stop.cancel();
    sleep(SECOND).await;
    request.abort();
    drop(service.client);
    sleep(20 * SECOND).await;
    assert!(!service.server.is_finished());

    gate.open();
    service.server.await.unwrap().unwrap();
    assert_eq!(gate.finished(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_queued_request_gets_a_503_when_the_server_stops_and_a_running_one_finishes() {
    own_process!();
    let gate = Gate::default();
    let redlock = Redlock::in_memory();
    let lock = RedlockLayer::new(redlock.clone(), key::path());
    let route = post(gate.handler()).layer((lock, GlobalConcurrencyLimitLayer::new(1)));
    let mut service = Service::start(Router::new().route("/{id}", route), redlock).await;
    let running = service.post("/1");
    gate.entered().await;
    let queued = service.post("/2");
    sleep(SECOND).await;

    service.stop.cancel();
    sleep(SECOND).await;
    gate.open();

    assert_eq!(queued.await.unwrap(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(running.await.unwrap(), StatusCode::OK);
    service.server.await.unwrap().unwrap();
    assert_eq!(gate.finished(), 1);
}
