//! Text from a request adds no line and no escape sequence to the log.

use std::future::ready;
use std::io;

use axum::body::Body;
use axum::routing::post;
use axum::{BoxError, Router};
use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use redlock_core::{FencingToken, Key, Redlock};
use redlock_tests::{FakeServer, Log, RedisServer, Reply, all_answer, own_process, plain_config};
use tower::{Layer, ServiceExt, service_fn};
use tower_redlock::client::RetryLayer;
use tower_redlock::fencing::{FenceLayer, FenceStore};
use tower_redlock::{RedlockLayer, fencing, key};
use tracing::Level;

use crate::support::{FORGED, assert_escaped, problem, send};

fn accounts() -> Router {
    let account = key::path_params(|id: u64| format!("account:{id}"));
    let layer = RedlockLayer::new(Redlock::in_memory(), account);
    Router::new().route("/{id}", post(async || ())).route_layer(layer)
}

#[tokio::test]
async fn a_path_parameter_is_escaped_in_the_log_and_unchanged_in_the_response() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let encoded: Vec<String> = FORGED.bytes().map(|byte| format!("%{byte:02X}")).collect();

    let refused = send(accounts(), Request::post(format!("/{}", encoded.concat()))).await;

    assert_eq!(refused.status(), 400);
    assert!(problem(refused).await["detail"].as_str().unwrap().contains(FORGED));
    assert_escaped(&log, "BadKey");
}

#[tokio::test]
async fn umlauts_and_quotes_stay_readable() {
    own_process!();
    let log = Log::listen(Level::DEBUG);

    send(accounts(), Request::post("/%22M%C3%BCller's%22")).await;

    assert_eq!(log.lines(r#"`\"Müller\'s\"`"#).len(), 1, "{}", log.text());
}

#[tokio::test]
async fn a_long_path_parameter_is_cut_in_the_log_and_whole_in_the_response() {
    own_process!();
    let log = Log::listen(Level::DEBUG);

    let refused = send(accounts(), Request::post(format!("/{}", "%C3%BC".repeat(9_000)))).await;

    assert_eq!(problem(refused).await.to_string().matches('ü').count(), 9_000);
    assert!(log.text().len() < 3_000, "{} bytes", log.text().len());
    assert_eq!(log.lines("üü…").len(), 1);
}

#[tokio::test]
async fn the_error_of_a_key_function_is_escaped_at_each_level() {
    own_process!();
    for (status, level) in [(500, " ERROR "), (502, " WARN "), (400, " DEBUG ")] {
        let log = Log::listen(Level::DEBUG);
        let status = StatusCode::from_u16(status).unwrap();
        let refuse = move |_: &Parts| Err::<Key, _>((status, FORGED));
        let layer = RedlockLayer::new(Redlock::in_memory(), refuse);
        let app = Router::new().route("/", post(async || ())).layer(layer);

        send(app, Request::post("/")).await;

        assert_escaped(&log, level);
    }
}

#[tokio::test]
async fn a_logged_key_is_escaped() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let redlock = Redlock::in_memory();
    let _held = redlock.lock(FORGED).await.unwrap();
    let layer = RedlockLayer::new(redlock.clone(), |_: &Parts| Key::new(FORGED).unwrap());
    let app = Router::new().route("/", post(async || ())).layer(layer.log_keys(true));

    send(app, Request::post("/")).await;

    assert_escaped(&log, "kind=Locked");
}

/// A store whose error quotes the resource.
struct QuotingFences;

impl FenceStore for QuotingFences {
    async fn observe(&self, resource: &Key, _: FencingToken) -> Result<bool, BoxError> {
        Err(String::from_utf8_lossy(resource.as_bytes()).into())
    }
}

#[tokio::test]
async fn the_error_of_a_fence_store_is_escaped() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let layer = FenceLayer::new(QuotingFences, |_: &Parts| Key::new(FORGED).unwrap());
    let app = Router::new().route("/", post(async || ())).layer(layer);

    send(app, Request::post("/").header(fencing::HEADER, 7)).await;

    assert_escaped(&log, "an outage begins");
}

#[tokio::test(start_paused = true)]
async fn the_error_before_a_retry_is_escaped() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let failing = service_fn(|_: Request<Full<Bytes>>| {
        let error = io::Error::new(io::ErrorKind::ConnectionReset, FORGED);
        ready(Err::<Response<Body>, _>(error))
    });
    let client = RetryLayer::new().max_retry(1).layer(failing);
    let request = Request::post("/").header("idempotency-key", "k");

    let sent = client.oneshot(request.body(Full::<Bytes>::default()).unwrap()).await;

    assert!(sent.is_err());
    assert_escaped(&log, "the request is sent again");
}

#[tokio::test]
async fn a_key_that_a_lock_server_quotes_is_escaped() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let server = RedisServer::start().await;
    let quoting = FakeServer::in_front_of(&server, |command| {
        let key = command.args().iter().find(|argument| *argument == FORGED)?;
        // An error reply ends at a line break, so Redis replaces those.
        let key = key.replace(['\r', '\n'], " ");
        Some(Reply::Error(format!("NOPERM no permissions to access the '{key}' key")))
    });
    let redlock = Redlock::new(plain_config([quoting.url()]).build().unwrap());
    all_answer(&redlock).await;

    redlock.try_lock(FORGED).await.unwrap_err();

    let event = log.lines("lock not acquired").concat();
    assert!(event.contains(r"forged\u{1b}[2J\u{9b}\u{2028}\u{202e}' key"), "{event:?}");
    assert!(!log.text().contains('\u{1b}'));
}
