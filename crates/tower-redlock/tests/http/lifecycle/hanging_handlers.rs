//! A handler that hangs: the log, `Retry-After`, and the list of held locks.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::post;
use futures_util::stream;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use redlock_tests::{Log, own_process};
use tokio::time::sleep;
use tower_redlock::layer::{Disconnect, Hold};
use tower_redlock::{RedlockLayer, key};
use tracing::Level;

use crate::support::{Gate, problem, send, text};

const SECOND: Duration = Duration::from_secs(1);

/// `/hangs` waits at the gate, and `/works` takes the `usual` time, which the layer has measured.
async fn app(layer: RedlockLayer, gate: &Gate, usual: Duration) -> Router {
    let endless = async || Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
    let app = Router::new()
        .route("/hangs", post(gate.handler()))
        .route("/streams", post(endless))
        .route("/works", post(move || sleep(usual)))
        .layer(layer.name("orders"));
    for _ in 0..10 {
        assert_eq!(send(app.clone(), Request::post("/works")).await.status(), StatusCode::OK);
    }
    app
}

fn lock(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), key::path())
}

async fn retry_after_ms(app: &Router) -> u64 {
    let response = send(app.clone(), Request::post("/hangs")).await;
    problem(response).await["retry_after_ms"].as_u64().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_hold_that_is_unusually_long_for_its_layer_is_a_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let warnings = || log.lines("unusually long");

    for (path, hold, usual, quiet, loud) in [
        ("/hangs", Hold::Response, SECOND / 50, 9 * SECOND, 11 * SECOND),
        ("/hangs", Hold::Response, 8 * SECOND, 30 * SECOND, 50 * SECOND),
        ("/streams", Hold::Body, SECOND / 50, 9 * SECOND, 11 * SECOND),
    ] {
        let redlock = Redlock::in_memory();
        let before = warnings().len();
        let app = app(
            lock(&redlock).hold(hold).on_disconnect(Disconnect::Cancel),
            &Gate::default(),
            usual,
        )
        .await;

        let request = tokio::spawn(async move { text(send(app, Request::post(path)).await).await });
        sleep(quiet).await;
        assert_eq!(warnings().len(), before, "{}", log.text());

        sleep(loud - quiet).await;
        assert_eq!(warnings().len(), before + 1, "{path}, {usual:?}");

        let warning = warnings().remove(before);
        assert!(warning.contains("name=\"orders\"") && !warning.contains(path), "{warning}");

        let held = redlock.held().remove(0);
        assert_eq!(held.name, "orders");
        assert_eq!(held.held_for.as_secs(), loud.as_secs());
        request.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn the_warning_of_a_long_hold_advises_a_limit_only_if_the_layer_has_none() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let layer = || lock(&Redlock::in_memory());

    for (layer, advice) in [
        (layer(), "max_hold"),
        (layer().on_disconnect(Disconnect::Detach), "max_hold"),
        (layer().finish_within(60 * SECOND).unwrap(), "a timeout"),
        (layer().max_hold(60 * SECOND).unwrap(), "a timeout"),
    ] {
        let before = log.lines("unusually long").len();
        let gate = Gate::default();
        let app = app(layer, &gate, SECOND / 50).await;

        let _hangs = tokio::spawn(send(app, Request::post("/hangs")));
        sleep(11 * SECOND).await;

        let warning = log.lines("unusually long").remove(before);
        assert!(warning.contains(advice), "{warning}");
        assert_eq!(warning.contains("max_hold"), advice == "max_hold", "{warning}");
    }
}

/// A handler that blocks its thread has no timer that could fire.
#[tokio::test(start_paused = true)]
async fn a_request_that_meets_an_unusually_long_hold_of_its_process_is_a_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let redlock = Redlock::in_memory();
    let app = app(lock(&redlock), &Gate::default(), SECOND / 50).await;

    let _held = redlock.lock("path:/hangs").await.unwrap();
    for warnings in [0, 1, 1] {
        sleep(6 * SECOND).await;
        retry_after_ms(&app).await;
        assert_eq!(log.lines("unusually long").len(), warnings);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_after_grows_with_a_hold_of_this_process() {
    let redlock = Redlock::in_memory();
    let gate = Gate::default();
    let app = app(lock(&redlock), &gate, SECOND / 50).await;

    let _hangs = tokio::spawn(send(app.clone(), Request::post("/hangs")));
    gate.entered().await;
    assert!(retry_after_ms(&app).await < 100);

    sleep(20 * SECOND).await;
    assert_eq!(retry_after_ms(&app).await, 5_000);

    sleep(60 * SECOND).await;
    assert!((6_000..=10_000).contains(&retry_after_ms(&app).await), "the lease is the limit");
}

#[tokio::test(start_paused = true)]
async fn retry_after_grows_while_another_instance_keeps_the_key_or_the_permit() {
    for permits in [None, Some(1)] {
        let cluster = Cluster::new(3);
        let gate = Gate::default();
        let instance = async || {
            let layer = lock(&cluster.redlock()).on_disconnect(Disconnect::Cancel);
            let layer =
                permits.map_or_else(|| layer.clone(), |n| layer.clone().permits(n).unwrap());
            app(layer, &gate, SECOND / 50).await
        };
        let ours = instance().await;
        let theirs = instance().await;
        let hangs = || tokio::spawn(send(theirs.clone(), Request::post("/hangs")));
        let first = hangs();
        gate.entered().await;
        let mut advised = Vec::new();

        for _ in 0..11 {
            advised.push(retry_after_ms(&ours).await);
            sleep(2 * SECOND).await;
        }

        assert!(advised.is_sorted() && advised[0] < 200 && advised[10] >= 5_000, "{advised:?}");

        // A request of this instance gets the key in between.
        first.abort();
        sleep(SECOND).await;
        let between = tokio::spawn(send(ours.clone(), Request::post("/hangs")));
        gate.entered().await;
        between.abort();
        sleep(SECOND).await;
        let _second = hangs();
        gate.entered().await;
        assert!(retry_after_ms(&ours).await < 5_000, "{permits:?}");
    }
}
