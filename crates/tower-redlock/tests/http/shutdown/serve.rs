//! A server that is asked to stop by signals, with connections that are in different states.
#![cfg(unix)]

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::routing::post;
use futures_util::{StreamExt, stream};
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, assert_printed, eventually, own_process};
use rustix::process::{Signal, getpid, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tower_redlock::layer::{Disconnect, Hold};
use tower_redlock::read_body::ReadBodyLayer;
use tower_redlock::{RedlockLayer, key};

use crate::support::Gate;

const HEAD: &str = "HTTP/1.1\r\nhost: localhost\r\n";

/// A response of thirty rows that takes three seconds.
async fn export() -> Body {
    Body::from_stream(stream::iter(1..=30).then(async |row| {
        sleep(Duration::from_millis(100)).await;
        Ok::<_, Infallible>(format!("row {row}\n"))
    }))
}

struct Server {
    address: SocketAddr,
    redlock: Redlock,
    gate: Gate,
    running: JoinHandle<io::Result<()>>,
}

impl Server {
    /// Serves `/work`, which waits at the gate, `/upload`, which reads its body, and `/export`,
    /// which streams. All of them do so under a lock.
    async fn start(on_disconnect: Disconnect) -> Self {
        let redlock = Redlock::in_memory();
        let gate = Gate::default();
        let gate_of_late = gate.clone();
        let reads_late = async move |body: Body| {
            gate_of_late.pass().await;
            to_bytes(body, usize::MAX).await.unwrap().len().to_string()
        };
        let lock = RedlockLayer::new(redlock.clone(), key::path()).on_disconnect(on_disconnect);
        let streams = RedlockLayer::new(redlock.clone(), key::path()).hold(Hold::Body);
        let app = Router::new()
            .route("/work", post(gate.handler()))
            .route("/upload", post(async |body: String| body))
            .route("/late", post(reads_late))
            .route("/read", post(async |body: String| body).layer(ReadBodyLayer::new(9, 2 * HANG)))
            .layer(lock)
            .route("/export", post(export).layer(streams));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tower_redlock::serve(listener, app, redlock.clone());
        let server = server.max_request_wait(Duration::from_millis(50));
        let running = tokio::spawn(server.into_future());
        Self { address, redlock, gate, running }
    }

    async fn send(&self, text: String) -> TcpStream {
        let mut client = TcpStream::connect(self.address).await.unwrap();
        client.write_all(text.as_bytes()).await.unwrap();
        client
    }

    async fn is_held(&self, key: &str) -> bool {
        self.redlock.inspect(key).await.unwrap().held
    }

    /// Waits until the server has ended, and checks that its locks are closed.
    async fn ended(self) {
        let ended = tokio::time::timeout(HANG, self.running).await.expect("the server ends");
        ended.unwrap().unwrap();
        assert!(self.redlock.lock("a").await.is_err(), "the locks are closed");
    }
}

fn signal(signal: Signal) {
    kill_process(getpid(), signal).unwrap();
}

async fn answer(mut client: TcpStream) -> String {
    let mut answer = String::new();
    let reading = client.read_to_string(&mut answer);
    tokio::time::timeout(HANG, reading).await.expect("an answer").unwrap();
    answer
}

#[tokio::test]
async fn a_stopped_server_finishes_running_requests_and_gives_up_those_that_are_half_sent() {
    own_process!();
    for stop in [Signal::TERM, Signal::INT] {
        let server = Server::start(Disconnect::Cancel).await;

        let working = server.send(format!("POST /work {HEAD}content-length: 0\r\n\r\n")).await;
        server.gate.entered().await;
        let half_head = server.send(format!("POST /work {HEAD}")).await;
        let upload = async |path: &str| {
            let half = format!("POST {path} {HEAD}content-length: 9\r\n\r\nhalf");
            let client = server.send(half).await;
            let key = format!("path:{path}");
            eventually(HANG, "the upload is locked", async || server.is_held(&key).await).await;
            client
        };
        let half_body = upload("/upload").await;
        let half_read = upload("/read").await;

        signal(stop);
        let refused = answer(half_body).await;
        assert!(refused.starts_with("HTTP/1.1 400 "), "{refused}");

        let refused = answer(half_read).await;
        assert!(refused.starts_with("HTTP/1.1 503 ") && refused.contains("retry-after: 1"));
        assert!(!server.is_held("path:/upload").await);
        assert!(server.is_held("path:/work").await, "the running request keeps its lock");
        assert!(TcpStream::connect(server.address).await.is_err(), "no new connections");

        server.gate.open();
        let finished = answer(working).await;
        assert!(finished.starts_with("HTTP/1.1 200 "), "{finished}");
        server.ended().await;
        drop(half_head);
    }
}

/// The rest of the body is in the buffers of the system.
#[tokio::test]
async fn a_request_that_was_sent_completely_is_read_after_the_end_of_half_sent_ones() {
    own_process!();
    let server = Server::start(Disconnect::Cancel).await;
    let head = format!("POST /late {HEAD}content-length: 300000\r\n\r\n");

    let sent = server.send(head + &"x".repeat(300_000)).await;
    server.gate.entered().await;
    let half = server.send(format!("POST /upload {HEAD}content-length: 9\r\n\r\nhalf")).await;
    eventually(HANG, "the upload is locked", async || server.is_held("path:/upload").await).await;
    signal(Signal::TERM);
    let refused = answer(half).await;
    assert!(refused.starts_with("HTTP/1.1 400 "), "{refused}");

    server.gate.open();
    let read = answer(sent).await;
    assert!(read.starts_with("HTTP/1.1 200 ") && read.ends_with("300000"), "{read}");
    server.ended().await;
}

#[tokio::test]
async fn a_stopped_server_waits_for_a_handler_whose_client_has_left() {
    own_process!();
    let server = Server::start(Disconnect::Detach).await;

    let working = server.send(format!("POST /work {HEAD}content-length: 0\r\n\r\n")).await;
    server.gate.entered().await;
    drop(working);
    signal(Signal::TERM);
    eventually(HANG, "the port is closed", async || {
        TcpStream::connect(server.address).await.is_err()
    })
    .await;
    let gate = server.gate.clone();
    let redlock = server.redlock.clone();
    assert!(redlock.inspect("path:/work").await.unwrap().held);

    gate.open();
    server.ended().await;
    assert_eq!(gate.finished(), 1);
}

#[tokio::test]
async fn a_stopped_server_finishes_a_response_that_is_sent_under_a_lock() {
    own_process!();
    let server = Server::start(Disconnect::Cancel).await;
    let request = format!("POST /export {HEAD}connection: close\r\ncontent-length: 0\r\n\r\n");
    let mut client = server.send(request).await;

    assert_eq!(client.read_u8().await.unwrap(), b'H');

    signal(Signal::TERM);
    let exported = answer(client).await;
    assert!(exported.contains("row 30") && exported.ends_with("0\r\n\r\n"), "{exported}");
    server.ended().await;
}

#[tokio::test]
async fn a_repeated_signal_stops_a_handler_that_does_not_end() {
    own_process!();
    let server = Server::start(Disconnect::Cancel).await;

    let _working = server.send(format!("POST /work {HEAD}content-length: 0\r\n\r\n")).await;
    server.gate.entered().await;
    eventually(HANG, "the end of the server", async || {
        signal(Signal::INT);
        server.running.is_finished()
    })
    .await;
    let gate = server.gate.clone();
    server.ended().await;
    gate.dropped().await;
}

#[tokio::test]
async fn a_stopped_server_finishes_a_job_whose_handle_is_made_from_its_configuration() {
    own_process!();

    let guide = include_str!("../../../../../docs/once/scheduled-jobs.md");
    assert_printed(guide, include_str!("serve.rs"));

    let config = Config::memory().build().unwrap();
    let gate = Gate::default();

    // The recipe begins.
    let redlock = Redlock::from(config.clone()); // the same handle as `serve(…, config)` has
    // The recipe ends.
    let job = |key: String| redlock.lock(key).min_hold(Duration::from_secs(30)).server_wait(HANG);
    let work = gate.handler();
    let running = tokio::spawn(job("cleanup".into()).run(move |_| work()));
    gate.entered().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let server = tokio::spawn(tower_redlock::serve(listener, Router::new(), config).into_future());

    // A server that answers also listens for signals.
    client.write_all(format!("GET / {HEAD}connection: close\r\n\r\n").as_bytes()).await.unwrap();
    answer(client).await;

    signal(Signal::TERM);
    eventually(HANG, "new jobs are refused", async || {
        job(fastrand::u64(..).to_string()).await.is_err_and(|error| error.is_closed())
    })
    .await;
    assert!(!server.is_finished());
    gate.open();
    tokio::time::timeout(HANG, server).await.expect("the server ends").unwrap().unwrap();
    assert_eq!(gate.finished(), 1);
    running.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_server_stops_beside_spawned_work_which_can_finish_afterwards_but_gets_no_lock() {
    own_process!();
    let metrics = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let metrics = tokio::spawn(axum::serve(metrics, Router::new()).into_future());
    let server = Server::start(Disconnect::Detach).await;
    let redlock = server.redlock.clone();
    let (stop, stopped) = tokio::sync::oneshot::channel();
    let worker = tokio::spawn(async move {
        stopped.await.unwrap();
        redlock.lock("outbox").await
    });
    let paying = server.send(format!("POST /work {HEAD}content-length: 0\r\n\r\n")).await;
    server.gate.entered().await;

    signal(Signal::TERM);
    server.gate.open();
    server.ended().await;
    stop.send(()).unwrap();

    assert!(answer(paying).await.starts_with("HTTP/1.1 200"));
    assert!(worker.await.unwrap().unwrap_err().is_closed());
    assert!(!metrics.is_finished());
}
