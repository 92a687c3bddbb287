//! The end of a `Redlock` that several servers, handlers and background jobs share.
#![cfg(unix)]

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use redlock_tests::{HANG, Log, RedisServer, eventually, own_process, plain_config};
use rustix::process::{Signal, getpid, kill_process};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tower_redlock::{LockScope, RedlockLayer, Rejection, key};
use tracing::Level;

use crate::support::{Client, Gate, problem, send};
use crate::{keyed, with_key};

const FOREVER: Duration = Duration::from_hours(1);

struct Server {
    address: SocketAddr,
    running: JoinHandle<io::Result<()>>,
}

impl Server {
    /// Returns after the server has answered, so it listens to signals by then.
    async fn start(app: Router, redlock: &Redlock) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tower_redlock::serve(listener, app, redlock.clone());
        let server = Self { address, running: tokio::spawn(server.into_future()) };
        assert_eq!(server.post("/no/route").await.unwrap(), StatusCode::NOT_FOUND);
        server
    }

    /// A server that stops when the returned sender is dropped.
    async fn with_own_signal(
        app: Router,
        redlock: &Redlock,
        grace: Duration,
    ) -> (Self, oneshot::Sender<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel();
        let server = tower_redlock::serve(listener, app, redlock.clone()).grace(grace);
        let server = server.with_graceful_shutdown(async { stopped.await.unwrap_or_default() });
        let server = Self { address, running: tokio::spawn(server.into_future()) };
        assert_eq!(server.post("/no/route").await.unwrap(), StatusCode::NOT_FOUND);
        (server, stop)
    }

    fn post(&self, path: &'static str) -> JoinHandle<StatusCode> {
        let address = self.address;
        tokio::spawn(async move {
            Client::connect(address).await.send(Request::post(path), "").await.status()
        })
    }

    async fn stops_listening(&self) {
        let is_closed = async || TcpStream::connect(self.address).await.is_err();
        eventually(HANG, "the port is closed", is_closed).await;
    }

    async fn ended(self) {
        timeout(HANG, self.running).await.expect("the server ends").unwrap().unwrap();
    }
}

fn terminate() {
    kill_process(getpid(), Signal::TERM).unwrap();
}

/// A handler that locks a second key after the gate, as a credit follows a debit.
fn transfers(redlock: &Redlock, gate: &Gate) -> Router {
    let gate = gate.clone();
    let transfer = async move |scope: LockScope| {
        gate.pass().await;
        scope.lock("credit").await.map(drop)
    };
    let lock = RedlockLayer::new(redlock.clone(), key::path()).wait(FOREVER);
    Router::new().route("/{id}", post(transfer).layer(lock))
}

#[tokio::test]
async fn an_idle_server_waits_for_the_handler_of_another_server() {
    own_process!();
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let api = Server::start(transfers(&redlock, &gate), &redlock).await;
    let metrics = Server::start(Router::new(), &redlock).await;
    let transfer = api.post("/7");

    gate.entered().await;
    terminate();
    api.stops_listening().await;
    metrics.stops_listening().await;
    assert!(!metrics.running.is_finished(), "`main` may return with this server");

    gate.open();
    assert_eq!(transfer.await.unwrap(), StatusCode::OK);

    metrics.ended().await;
    api.ended().await;
    assert!(redlock.lock("a").await.unwrap_err().is_closed());
}

#[tokio::test]
async fn a_server_waits_for_locked_handlers_that_it_does_not_serve_and_lets_no_new_one_begin() {
    own_process!();
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let lock = RedlockLayer::new(redlock.clone(), key::path());
    let other = transfers(&redlock, &gate).route("/quick", post(async || ()).layer(lock));
    let metrics = Server::start(Router::new(), &redlock).await;

    let transfer = tokio::spawn(send(other.clone(), Request::post("/7")));
    gate.entered().await;
    terminate();
    eventually(HANG, "new requests are refused", async || {
        let response = send(other.clone(), Request::post("/quick")).await;
        response.status() == StatusCode::SERVICE_UNAVAILABLE
    })
    .await;
    gate.open();

    assert_eq!(transfer.await.unwrap().status(), StatusCode::OK);
    metrics.ended().await;
}

#[tokio::test]
async fn a_request_that_only_waits_for_a_lock_gets_a_503_when_the_server_stops() {
    own_process!();
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let locks_itself =
        async |scope: LockScope| -> Result<(), Rejection> { scope.lock("credit").await.map(drop) };
    let scope = RedlockLayer::scope_only(redlock.clone()).wait(FOREVER);
    let app = transfers(&redlock, &gate).route("/scope", post(locks_itself).layer(scope));
    let server = Server::start(app, &redlock).await;

    let credit = redlock.lock("credit").await.unwrap();
    let working = server.post("/7");
    gate.entered().await;
    gate.open();
    let only_waiting = [server.post("/7"), server.post("/scope")];

    let waiting = || redlock.waiting().iter().map(|key| key.requests).sum::<usize>();
    eventually(HANG, "three requests wait", async || waiting() == 3).await;

    terminate();
    for request in only_waiting {
        let status = timeout(HANG, request).await.expect("an answer").unwrap();
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    }
    credit.release().await;
    assert_eq!(working.await.unwrap(), StatusCode::OK, "it has begun, so it goes on waiting");
    server.ended().await;
}

#[tokio::test]
async fn a_server_that_stops_leaves_the_keys_of_work_that_may_still_run_to_expire() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let redis = RedisServer::start().await;
    let redlock = Redlock::new(plain_config([redis.url()]).build().unwrap());
    let gate = Gate::default();
    let server = Server::start(transfers(&redlock, &gate), &redlock).await;
    let _handler = server.post("/7");

    gate.entered().await;
    let job = tokio::spawn(redlock.lock("job").run(|_| pending::<()>()));
    let batch = tokio::spawn(redlock.lock_all(["a", "b"]).run(|_| pending::<()>()));
    let leader = tokio::spawn(redlock.election("leader").run(|_| pending::<()>()));
    let guard = redlock.lock("guard").await.unwrap();
    redlock.lock("done").await.unwrap().release().await;

    eventually(HANG, "all locks", async || redlock.held().len() == 6).await;

    eventually(HANG, "the end of the server", async || {
        terminate();
        server.running.is_finished()
    })
    .await;
    server.ended().await;
    gate.dropped().await;
    for work in [job, batch, leader] {
        work.await.unwrap().unwrap_err();
    }
    assert!(guard.is_lost());

    drop(guard);
    redlock.shutdown(HANG).await;
    let mut keys = redis.keys().await;
    keys.sort();
    assert_eq!(keys, ["a", "b", "guard", "job", "leader", "path:/7"]);
    let warnings = log.lines("left to expire");
    assert!(warnings.len() == 1 && warnings[0].contains("keys=6"), "{warnings:?}");
}

#[tokio::test]
async fn a_shutdown_frees_only_the_key_of_a_holder_that_stops() {
    let redis = RedisServer::start().await;
    let connect = || Redlock::new(plain_config([redis.url()]).build().unwrap());
    let redlock = connect();
    let gate = Gate::default();
    let _handler = tokio::spawn(send(transfers(&redlock, &gate), Request::post("/7")));
    let _job = tokio::spawn(redlock.lock("job").run(|_| pending::<()>()));
    let _leader = tokio::spawn(redlock.election("leader").run(|_| pending::<()>()));
    let _guard = redlock.lock("guard").await.unwrap();
    eventually(HANG, "all locks", async || redlock.held().len() == 4).await;
    assert_eq!(redlock.shutdown(HANG).await.left_to_expire, 4);

    let redlock = connect();
    let guard = redlock.lock("stops").await.unwrap();
    let stops = async {
        guard.lost().await;
        drop(guard);
    };

    // In one task, so that the holder is polled before the time for holders is checked again.
    let (closed, ()) = tokio::join!(biased; redlock.shutdown(HANG), stops);
    assert_eq!(closed.left_to_expire, 0);

    let mut keys = redis.keys().await;
    keys.sort();
    assert_eq!(keys, ["guard", "job", "leader", "path:/7"]);
}

#[tokio::test]
async fn a_server_with_its_own_signal_stops_alone_and_the_last_one_closes_the_locks() {
    own_process!();
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    gate.open();
    let (api, stop) = Server::with_own_signal(transfers(&redlock, &gate), &redlock, FOREVER).await;
    let metrics = Server::start(Router::new(), &redlock).await;

    terminate();
    metrics.ended().await;
    assert_eq!(api.post("/7").await.unwrap(), StatusCode::OK);

    drop(stop);
    api.ended().await;
    assert!(redlock.lock("a").await.unwrap_err().is_closed());
}

#[tokio::test]
async fn the_grace_of_the_last_server_stops_a_handler_that_hangs() {
    own_process!();
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let short = Duration::from_millis(10);

    let (api, stop_api) =
        Server::with_own_signal(transfers(&redlock, &gate), &redlock, short).await;
    let (metrics, stop_metrics) = Server::with_own_signal(Router::new(), &redlock, short).await;
    let hangs = api.post("/7");
    gate.entered().await;
    drop(stop_metrics);
    metrics.ended().await;
    assert_eq!(redlock.held().len(), 1, "the grace of an idle server stops no handler");

    drop(stop_api);
    api.ended().await;
    assert_eq!(hangs.await.unwrap(), StatusCode::INTERNAL_SERVER_ERROR);
}

#[tokio::test]
async fn a_server_that_stops_alone_ends_while_another_one_has_a_locked_handler() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();

    let (api, stop_api) =
        Server::with_own_signal(transfers(&redlock, &gate), &redlock, FOREVER).await;
    let (metrics, stop_metrics) = Server::with_own_signal(Router::new(), &redlock, FOREVER).await;
    let transfer = api.post("/7");
    gate.entered().await;
    drop(stop_metrics);
    metrics.ended().await;
    gate.open();

    assert_eq!(transfer.await.unwrap(), StatusCode::OK);
    drop(stop_api);
    api.ended().await;
}

const MIN_HOLD: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_server_that_stops_ends_leaders_at_once_and_lets_a_scheduled_job_finish() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let (server, stop) = Server::with_own_signal(Router::new(), &redlock, FOREVER).await;
    let in_job = redlock.clone();
    let gate_of_job = gate.clone();

    let job = tokio::spawn(redlock.lock("job").min_hold(MIN_HOLD).run(async move |_| {
        gate_of_job.pass().await;
        in_job.with_lock("step", async |_| "done").await
    }));
    let candidates =
        [(); 2].map(|()| tokio::spawn(redlock.election("leader").run(|_| pending::<()>())));

    eventually(HANG, "both locks", async || redlock.held().len() == 2).await;

    drop(stop);
    for candidate in candidates {
        assert!(timeout(HANG, candidate).await.unwrap().unwrap().unwrap_err().is_closed());
    }
    assert!(redlock.inspect("leader").await.is_ok_and(|key| key.held), "its work may still run");
    assert!(!server.running.is_finished());
    gate.open();
    assert_eq!(job.await.unwrap().unwrap().unwrap(), "done");
    server.ended().await;
}

#[tokio::test]
async fn the_grace_of_a_server_stops_a_scheduled_job_that_hangs() {
    let redlock = Redlock::in_memory();
    let (server, stop) =
        Server::with_own_signal(Router::new(), &redlock, Duration::from_millis(10)).await;

    let job = tokio::spawn(redlock.lock("job").min_hold(MIN_HOLD).run(|_| pending::<()>()));
    eventually(HANG, "the lock", async || redlock.held().len() == 1).await;
    drop(stop);
    server.ended().await;

    assert!(job.await.unwrap().unwrap_err().was_held());
}

/// A job that is due on a stopping instance is left to the other instances.
#[tokio::test]
async fn scheduled_jobs_are_refused_only_while_all_servers_are_stopping() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let job = |key| redlock.lock(key).min_hold(MIN_HOLD).server_wait(FOREVER);
    let (api, stop_api) =
        Server::with_own_signal(transfers(&redlock, &gate), &redlock, FOREVER).await;
    let (metrics, stop_metrics) = Server::with_own_signal(Router::new(), &redlock, FOREVER).await;
    let transfer = api.post("/7");
    gate.entered().await;
    drop(stop_api);
    api.stops_listening().await;
    drop(job("one server goes on").await.unwrap());

    drop(stop_metrics);
    metrics.stops_listening().await;
    assert!(job("all stop").await.unwrap_err().is_closed());
    drop(redlock.lock("rate limit").min_hold(MIN_HOLD).await.unwrap());
    drop(redlock.lock("no schedule").server_wait(FOREVER).await.unwrap());

    let (next, stop_next) = Server::with_own_signal(Router::new(), &redlock, FOREVER).await;
    drop(job("a new server has begun").await.unwrap());
    drop(stop_next);
    gate.open();
    assert_eq!(transfer.await.unwrap(), StatusCode::OK);
    tokio::join!(api.ended(), metrics.ended(), next.ended());
}

#[tokio::test]
async fn a_request_to_a_closed_lock_service_is_503() {
    let redlock = Redlock::in_memory();
    redlock.shutdown(Duration::ZERO).await;
    let app = Router::new().route("/", post(|| async {})).layer(keyed(&redlock));

    let refused = send(app, with_key("/", "k")).await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(refused.headers()["retry-after"], "1");

    let body = problem(refused).await;
    assert_eq!(body["type"], "https://docs.rs/tower-redlock/#closing");
    assert!(!body["detail"].to_string().contains("reached"), "{body}");
}
