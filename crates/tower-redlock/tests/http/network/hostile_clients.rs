//! Hostile clients: floods of requests, very large keys, and response bodies that are not read.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::{any, post};
use futures_util::FutureExt;
use futures_util::future::join_all;
use http::{HeaderName, Request, StatusCode};
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, LONG_TTL, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::coop::unconstrained;
use tower_redlock::layer::Hold;
use tower_redlock::{RedlockLayer, key};

use crate::support::{Gate, problem, send, text};

const ORDER: HeaderName = HeaderName::from_static("x-order");

fn keyed(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), key::header(ORDER))
}

fn with_key(key: impl AsRef<[u8]>) -> http::request::Builder {
    Request::post("/").header("x-order", key.as_ref())
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_the_waiter_limit_of_a_key_are_423_at_once() {
    const WAITERS: usize = 100;
    let config = Config::memory().max_waiters(WAITERS).ttl(LONG_TTL);
    let redlock = Redlock::new(config.build().unwrap());
    let gate = Gate::default();
    let app = Router::new().route("/", post(gate.handler())).layer(keyed(&redlock).wait(HANG));
    let running = tokio::spawn(send(app.clone(), with_key("k")));
    gate.entered().await;

    let mut waiting = Vec::new();
    for number in 0..10_000 {
        let mut request = Box::pin(send(app.clone(), with_key("k")));
        match unconstrained(&mut request).now_or_never() {
            None => waiting.push(request),
            Some(refused) => {
                assert_eq!(refused.status(), StatusCode::LOCKED, "{number}");
                assert!(refused.headers().contains_key("retry-after"));
                let body = problem(refused).await;
                assert_eq!(body["type"], "https://docs.rs/tower-redlock/#locked");
            }
        }
    }

    assert_eq!(waiting.len(), WAITERS);

    gate.open();
    assert_eq!(running.await.unwrap().status(), StatusCode::OK);
    for response in join_all(waiting).await {
        assert_eq!(response.status(), StatusCode::OK);
    }
    assert_eq!(gate.finished(), 1 + WAITERS);
}

#[tokio::test]
async fn ten_thousand_keys_are_locked_at_the_same_time() {
    const KEYS: usize = 10_000;
    let redlock = Redlock::new(Config::memory().ttl(LONG_TTL).build().unwrap());
    let gate = Gate::default();
    let app = Router::new().route("/", post(gate.handler())).layer(keyed(&redlock));

    let all: Vec<_> = (0..KEYS)
        .map(|number| tokio::spawn(send(app.clone(), with_key(number.to_string()))))
        .collect();
    for _ in 0..KEYS {
        gate.entered().await;
    }
    gate.open();

    for response in join_all(all).await {
        assert_eq!(response.unwrap().status(), StatusCode::OK);
    }
    assert!(!redlock.inspect("header:x-order:7").await.unwrap().held);
}

#[tokio::test]
async fn a_header_key_of_a_megabyte_is_locked_like_any_other() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let app = Router::new().route("/", any(gate.handler())).layer(keyed(&redlock));

    let long = vec![0xff; 1 << 20];
    let running = tokio::spawn(send(app.clone(), with_key(&long)));
    gate.entered().await;
    let refused = send(app.clone(), with_key(&long)).await;
    assert_eq!(refused.status(), StatusCode::LOCKED);
    assert!(text(refused).await.len() < 1000, "the response does not contain the key");

    let other = tokio::spawn(send(app, with_key(&long[1..])));
    gate.entered().await;
    gate.open();
    assert_eq!(running.await.unwrap().status(), StatusCode::OK);
    assert_eq!(other.await.unwrap().status(), StatusCode::OK);
}

/// Serves a response that never ends.
async fn endless(layer: RedlockLayer) -> std::net::SocketAddr {
    let endless = || async {
        let chunk = Ok::<_, Infallible>(Bytes::from(vec![b'x'; 64 * 1024]));
        Body::from_stream(futures_util::stream::repeat(chunk))
    };
    let app = Router::new().route("/", post(endless)).layer(layer);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    address
}

/// Connects a client that reads only the status of its response.
async fn begins_to_read(address: std::net::SocketAddr) -> TcpStream {
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(b"POST / HTTP/1.1\r\nhost: a\r\nx-order: k\r\n\r\n").await.unwrap();
    let mut status = [0; 12];
    client.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    client
}

#[tokio::test]
async fn an_unread_response_body_holds_its_lock_until_max_hold() {
    let redlock = Redlock::in_memory();
    let max_hold = Duration::from_secs(5);
    let address = endless(keyed(&redlock).hold(Hold::Body).max_hold(max_hold).unwrap()).await;
    let began = Instant::now();
    let mut stalled = begins_to_read(address).await;
    // This deadline is the claim: `max_hold` frees the key, and no later limit.
    let next = redlock.lock("header:x-order:k").wait(12 * max_hold).await.unwrap();
    assert!(began.elapsed() >= max_hold, "{:?}", began.elapsed());
    next.release().await;

    // The connection is aborted, so that the client does not mistake the partial body for a
    // complete one.
    let rest = tokio::time::timeout(HANG, stalled.read_to_end(&mut Vec::new())).await.unwrap();
    assert!(rest.is_err() || rest.is_ok_and(|length| length > 0));
}

#[tokio::test]
async fn an_unread_response_body_releases_its_lock_when_the_client_disconnects() {
    let redlock = Redlock::in_memory();
    let address = endless(keyed(&redlock).hold(Hold::Body)).await;

    let stalled = begins_to_read(address).await;
    assert!(redlock.try_lock("header:x-order:k").await.unwrap_err().is_contended());

    drop(stalled);
    let freed =
        eventually(HANG, "the lock is free", async || redlock.try_lock("header:x-order:k").await)
            .await;
    freed.release().await;
}
