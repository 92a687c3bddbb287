//! The layer with real HTTP connections and real Redis servers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use axum::Router;
use axum::routing::post;
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, Proxy, RedisServer, Sentinels, eventually, provision};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tower_redlock::layer::Disconnect;
use tower_redlock::{RedlockLayer, idempotency, key};

use crate::support::{Gate, redlock_on, send};

fn locking(redlock: Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock, key::header(idempotency::HEADER))
}

async fn serve(app: Router) -> (SocketAddr, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (address, tokio::spawn(async move { axum::serve(listener, app).await.unwrap() }))
}

/// Opens a connection. Aborting its task closes the socket.
async fn http1(address: SocketAddr) -> (http1::SendRequest<Empty<Bytes>>, JoinHandle<()>) {
    let stream = TcpStream::connect(address).await.unwrap();
    let (client, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
    (client, tokio::spawn(async move { connection.await.unwrap_or_default() }))
}

async fn http2(address: SocketAddr) -> (http2::SendRequest<Empty<Bytes>>, JoinHandle<()>) {
    let stream = TcpStream::connect(address).await.unwrap();
    let shaken = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (client, connection) = shaken.await.unwrap();
    (client, tokio::spawn(async move { connection.await.unwrap_or_default() }))
}

fn payment(address: SocketAddr, key: &str) -> Request<Empty<Bytes>> {
    let request = Request::post(format!("http://{address}/")).header("host", "localhost");
    request.header("idempotency-key", key).body(Empty::new()).unwrap()
}

async fn finish(response: Response<Incoming>) -> StatusCode {
    let status = response.status();
    response.into_body().collect().await.unwrap();
    status
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sequential_requests_of_a_client_never_meet_their_own_lock() {
    let fleet = Fleet::start(3).await;
    for policy in [Disconnect::Cancel, Disconnect::Detach] {
        // Two instances of the service alternate, so that each must find the lock released by the
        // other.
        let mut clients = Vec::new();
        for _ in 0..2 {
            let layer = locking(redlock_on(&fleet)).on_disconnect(policy);
            let (address, _) =
                serve(Router::new().route("/", post(|| async {})).layer(layer)).await;
            clients.push((address, http1(address).await.0));
        }
        for turn in 0..1_000 {
            let (address, client) = &mut clients[turn / 3 % 2];
            client.ready().await.unwrap();
            let response = client.send_request(payment(*address, "k")).await.unwrap();
            assert_eq!(finish(response).await, StatusCode::OK, "request {turn}");
        }
    }
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_finishes_although_the_only_server_loses_all_keys() {
    let fleet = Fleet::start(1).await;
    let ttl = Duration::from_secs(8);
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .ttl(ttl)
        .max_ttl(ttl)
        .server_deadline(ttl * 9 / 20);
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    let gate = Gate::default();
    let app = Router::new().route("/", post(gate.handler())).layer(locking(redlock));
    let (address, _server) = serve(app).await;
    let (mut client, _connection) = http1(address).await;

    let response = tokio::spawn(client.send_request(payment(address, "k")));
    gate.entered().await;
    fleet[0].run(&["FLUSHALL"]).await;
    // Through the quarantine, and longer than any lock without renewal.
    sleep(ttl * 5 / 4).await;
    gate.open();

    assert_eq!(finish(response.await.unwrap().unwrap()).await, StatusCode::OK);
}

/// The recipe of the guide, with its settings. That its `wait` is long enough is the claim.
async fn rides_out(url: String, event: impl Future<Output = ()>) {
    let config = Config::servers([url]).key_prefix("").max_ttl(Duration::from_secs(10));
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    let gate = Gate::default();
    let hasty = locking(redlock);
    let patient = hasty.clone().wait(Duration::from_secs(20));
    let app = Router::new()
        .route("/running", post(gate.handler()).layer(patient.clone()))
        .route("/patient", post(|| async {}).layer(patient))
        .route("/hasty", post(|| async {}).layer(hasty));
    let status = async |path: &str| {
        send(app.clone(), Request::post(path).header("idempotency-key", path)).await.status()
    };
    let during_the_pause = async {
        gate.entered().await;
        event.await;
        let is_refused = async || status("/hasty").await == StatusCode::SERVICE_UNAVAILABLE;
        eventually(HANG, "the pause", is_refused).await;
        let delayed = status("/patient").await;
        gate.open();
        delayed
    };
    let statuses = tokio::join!(status("/running"), during_the_pause);
    assert_eq!(statuses, (StatusCode::OK, StatusCode::OK));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_short_max_ttl_and_a_wait_a_restart_or_a_planned_failover_refuses_no_request() {
    let (server, sentinels) = tokio::join!(RedisServer::start(), Sentinels::start());
    tokio::join!(
        rides_out(server.url(), server.restart()),
        rides_out(sentinels.url(), sentinels.fail_over()),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_cancel_a_disconnect_drops_the_handler_and_leaves_no_key() {
    let fleet = Fleet::start(3).await;
    let gate = Gate::default();
    let layer = locking(redlock_on(&fleet)).on_disconnect(Disconnect::Cancel);
    let app = Router::new().route("/", post(gate.handler())).layer(layer);
    let (address, _server) = serve(app).await;

    let (mut client, connection) = http1(address).await;
    let waiting = tokio::spawn(client.send_request(payment(address, "one")));
    gate.entered().await;
    assert!(fleet.total_keys().await >= 2);
    connection.abort();
    gate.dropped().await;
    assert!(waiting.await.unwrap().is_err());
    fleet.eventually_empty(HANG).await;

    // With HTTP/2, only the stream is reset, and the connection stays open.
    let (mut client, _connection) = http2(address).await;
    let waiting = tokio::spawn(client.send_request(payment(address, "two")));
    gate.entered().await;
    waiting.abort();
    gate.dropped().await;
    fleet.eventually_empty(HANG).await;
    gate.open();
    let response = client.send_request(payment(address, "two")).await.unwrap();
    assert_eq!(finish(response).await, StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_detached_handler_survives_disconnects_of_http_1_and_http_2() {
    let fleet = Fleet::start(3).await;
    let gate = Gate::default();
    let layer = locking(redlock_on(&fleet)).on_disconnect(Disconnect::Detach);
    let detached = layer.detached();
    let (address, server) =
        serve(Router::new().route("/", post(gate.handler())).layer(layer)).await;

    let (mut client, connection) = http1(address).await;
    let first = tokio::spawn(client.send_request(payment(address, "one")));
    gate.entered().await;
    connection.abort();
    assert!(first.await.unwrap().is_err());

    let proxy = Proxy::start(address.port()).await;
    let (mut client, _connection) = http2(([127, 0, 0, 1], proxy.port()).into()).await;
    let second = tokio::spawn(client.send_request(payment(address, "two")));
    gate.entered().await;
    proxy.cut().await;
    assert!(second.await.unwrap().is_err());

    let (mut client, _connection) = http1(address).await;
    let again = client.send_request(payment(address, "one")).await.unwrap();
    assert_eq!(finish(again).await, StatusCode::LOCKED, "the handler still runs under its lock");

    server.abort();
    gate.open();
    tokio::time::timeout(HANG, detached.finished()).await.expect("the handlers end");
    assert_eq!(gate.finished(), 2);
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panicking_handler_leaves_no_key() {
    let fleet = Fleet::start(3).await;
    async fn panics() {
        panic!("this panic is part of the test");
    }
    for policy in [Disconnect::Cancel, Disconnect::Detach] {
        let layer = locking(redlock_on(&fleet)).on_disconnect(policy);
        let (address, _server) = serve(Router::new().route("/", post(panics)).layer(layer)).await;
        let (mut client, _connection) = http1(address).await;
        assert!(client.send_request(payment(address, "k")).await.is_err(), "the connection ends");
        fleet.eventually_empty(HANG).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_to_another_instance_is_423_with_retry_after() {
    let fleet = Fleet::start(3).await;
    let gate = Gate::default();
    let (first, _server) =
        serve(Router::new().route("/", post(gate.handler())).layer(locking(redlock_on(&fleet))))
            .await;
    let (second, _server) =
        serve(Router::new().route("/", post(|| async {})).layer(locking(redlock_on(&fleet)))).await;
    let (mut one, _connection) = http1(first).await;
    let (mut two, _connection) = http1(second).await;

    let running = tokio::spawn(one.send_request(payment(first, "k")));
    gate.entered().await;
    let refused = two.send_request(payment(second, "k")).await.unwrap();
    assert_eq!(refused.status(), StatusCode::LOCKED);
    let pause: u64 = refused.headers()["retry-after"].to_str().unwrap().parse().unwrap();
    assert!((1..=10).contains(&pause), "{pause}");

    let body = refused.into_body().collect().await.unwrap().to_bytes();
    assert!(
        !String::from_utf8_lossy(&body).contains("127.0.0.1"),
        "the response has no server address"
    );

    gate.open();
    assert_eq!(finish(running.await.unwrap().unwrap()).await, StatusCode::OK);

    two.ready().await.unwrap();
    let response = two.send_request(payment(second, "k")).await.unwrap();
    assert_eq!(finish(response).await, StatusCode::OK);
}

/// New servers are in quarantine, because they can't be distinguished from servers that lost their
/// data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn during_a_quarantine_retry_after_is_the_time_until_servers_vote() {
    let fleet = Fleet::start(3).await;
    let quarantine = Duration::from_secs(6);
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .ttl(quarantine)
        .max_ttl(quarantine)
        .server_deadline(Duration::from_millis(400));
    let redlock = Redlock::new(config.build().unwrap());
    let app = Router::new().route("/", post(|| async {})).layer(locking(redlock));
    let (address, _server) = serve(app).await;
    let (mut client, _connection) = http1(address).await;

    let mut pay = async || {
        client.ready().await.unwrap();
        client.send_request(payment(address, "k")).await.unwrap()
    };

    let began = Instant::now();
    let (told, after) = eventually(HANG, "all servers are connected", async || {
        let sent = Instant::now();
        let refused = pay().await;
        let told = sent..Instant::now();
        assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
        let after: u64 = refused.headers()["retry-after"].to_str().unwrap().parse().unwrap();
        finish(refused).await;
        // While servers are not connected, `Retry-After` is one second.
        (after > 1).then_some((told, Duration::from_secs(after)))
    })
    .await;
    eventually(HANG, "the servers vote", async || finish(pay().await).await == StatusCode::OK)
        .await;
    let waited = told.start.elapsed();
    let second = Duration::from_secs(1);
    assert!(after <= waited + second, "{after:?}, not {waited:?}");

    // The quarantine began after the first request.
    let until = told.end + after - began;
    assert!(until >= quarantine, "{until:?} from the first request, not {quarantine:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_503_without_a_majority_and_succeed_after_the_servers_return() {
    let fleet = Fleet::start(3).await;
    let app = Router::new().route("/", post(|| async {})).layer(locking(redlock_on(&fleet)));
    let (address, _server) = serve(app).await;
    let (mut client, _connection) = http1(address).await;
    let mut pay = async || {
        client.ready().await.unwrap();
        client.send_request(payment(address, "k")).await.unwrap()
    };
    assert_eq!(finish(pay().await).await, StatusCode::OK);

    fleet.kill(0);
    fleet.kill(1);
    let refused = pay().await;
    assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(refused.headers().contains_key("retry-after"));
    assert_eq!(refused.headers()["content-type"], "application/problem+json");
    finish(refused).await;

    fleet.restart(0).await;
    fleet.restart(1).await;
    eventually(HANG, "requests are served again", async || {
        finish(pay().await).await == StatusCode::OK
    })
    .await;
}
