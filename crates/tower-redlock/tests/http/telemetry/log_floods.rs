//! A client that repeats a wrong request does not repeat its warning or error in the log.

use std::future::pending;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use http::request::Parts;
use http::{Request, StatusCode};
use redlock_core::{Key, Redlock};
use redlock_tests::{Log, own_process};
use tokio::time::sleep;
use tower_redlock::{LockScope, RedlockLayer, key};
use tracing::Level;

use crate::support::send;

async fn send_five(app: &Router, path: &str, status: u16) {
    for _ in 0..5 {
        assert_eq!(send(app.clone(), Request::post(path)).await.status(), status);
    }
}

#[tokio::test(start_paused = true)]
async fn each_5xx_of_a_key_function_is_logged_once_a_minute_and_otherwise_at_debug() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let refuse =
        |parts: &Parts| Err::<Key, _>(parts.uri.path()[1..].parse::<StatusCode>().unwrap());
    let layer = RedlockLayer::new(Redlock::in_memory(), refuse);
    let app = Router::new().route("/{status}", post(async || ())).layer(layer);

    for minutes in 1..=2 {
        send_five(&app, "/400", 400).await;
        send_five(&app, "/500", 500).await;
        send_five(&app, "/502", 502).await;

        assert_eq!(log.lines(" ERROR ").len(), minutes);
        assert_eq!(log.lines(" WARN ").len(), minutes);
        assert_eq!(log.lines("BadKey").len(), 15 * minutes);
        sleep(Duration::from_secs(60)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn requests_for_a_route_without_its_layer_log_one_error() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app = Router::new().route("/", post(async |_: LockScope| ()));

    send_five(&app, "/", 500).await;

    assert_eq!(log.lines(" ERROR ").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn each_lost_lock_has_its_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let layer = RedlockLayer::new(Redlock::in_memory(), key::path()).renew(false);
    let app = Router::new().route("/{id}", post(pending::<()>)).layer(layer);

    for id in 0..5 {
        send(app.clone(), Request::post(format!("/{id}"))).await;
    }

    assert_eq!(log.lines("kind=Lost").len(), 5);
}
