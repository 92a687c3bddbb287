//! A queue inside of the layer uses up none of a handler's time.

use std::time::Duration;

use axum::Router;
use axum::routing::post;
use futures_util::future::join_all;
use http::request::Parts;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use tokio::time::{Instant, sleep, timeout};
use tower::limit::GlobalConcurrencyLimitLayer;
use tower_redlock::layer::OnUnavailable;
use tower_redlock::{RedlockLayer, key};

use crate::is_held;
use crate::support::{Gate, send};

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_secs(20);

/// Runs one handler at a time, each for `work`.
fn app(layer: RedlockLayer, work: Duration) -> Router {
    let layers = (layer, GlobalConcurrencyLimitLayer::new(1));
    Router::new().route("/{id}", post(move || sleep(work)).layer(layers))
}

/// Sends payments at once, and returns the status and the seconds of each, the fastest first.
async fn pay(app: &Router, payments: u32) -> Vec<(u64, u16)> {
    let began = Instant::now();
    let payments = (0..payments).map(async |id| {
        let response = send(app.clone(), Request::post(format!("/{id}"))).await;
        ((began.elapsed() + SECOND / 2).as_secs(), response.status().as_u16())
    });
    let mut answers = join_all(payments).await;
    answers.sort_unstable();
    answers
}

#[tokio::test(start_paused = true)]
async fn a_queued_request_gets_its_whole_limit_or_a_503() {
    let redlock = Redlock::in_memory();
    let lock = || RedlockLayer::new(redlock.clone(), key::path());

    for layer in [lock().finish_within(LIMIT), lock().max_hold(LIMIT)] {
        let answers = pay(&app(layer.unwrap(), 15 * SECOND), 3).await;

        assert_eq!(answers, [(15, 200), (20, 503), (30, 200)]);
        for key in ["path:/0", "path:/1", "path:/2"] {
            assert!(!is_held(&redlock, key).await, "{key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_same_holds_while_the_servers_are_away() {
    let cluster = Cluster::new(1);
    cluster.server(0).pause();
    let layer = RedlockLayer::new(cluster.redlock(), key::path())
        .on_unavailable(OnUnavailable::ThisProcessOnly)
        .finish_within(LIMIT);

    let answers = pay(&app(layer.unwrap(), 15 * SECOND), 3).await;

    let statuses: Vec<_> = answers.into_iter().map(|(_, status)| status).collect();
    assert_eq!(statuses, [200, 503, 200]);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_hangs_after_the_queue_is_stopped_at_its_limit() {
    let layer = RedlockLayer::new(Redlock::in_memory(), key::path()).max_hold(LIMIT);
    let app = app(layer.unwrap(), 10 * LIMIT);
    let first = tokio::spawn(send(app.clone(), Request::post("/first")));
    sleep(5 * SECOND).await;

    assert_eq!(pay(&app, 1).await, [(35, 500)]);
    assert_eq!(first.await.unwrap().status(), StatusCode::INTERNAL_SERVER_ERROR);
}

#[tokio::test(start_paused = true)]
async fn without_a_limit_or_without_a_lock_a_request_waits_for_its_place() {
    let unlimited = RedlockLayer::new(Redlock::in_memory(), key::path());
    let unlocked = RedlockLayer::scope_only(Redlock::in_memory()).max_hold(LIMIT).unwrap();

    for layer in [unlimited, unlocked] {
        let answers = pay(&app(layer, 40 * SECOND), 3).await;

        assert_eq!(answers, [(40, 200), (80, 200), (120, 200)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_queued_request_whose_client_has_left_does_not_begin() {
    let redlock = Redlock::in_memory();
    let inner = RedlockLayer::new(redlock.clone(), key::path());
    let outer = RedlockLayer::new(redlock.clone(), |parts: &Parts| format!("outer:{}", parts.uri));

    for outer in [outer, RedlockLayer::scope_only(redlock.clone())] {
        let gate = Gate::default();
        let layers = (outer, inner.clone(), GlobalConcurrencyLimitLayer::new(1));
        let app = Router::new().route("/{id}", post(gate.handler()).layer(layers));
        let running = tokio::spawn(send(app.clone(), Request::post("/1")));
        gate.entered().await;

        timeout(SECOND, send(app, Request::post("/2"))).await.unwrap_err();
        sleep(SECOND).await;
        gate.open();
        running.await.unwrap();
        sleep(SECOND).await;

        assert_eq!(gate.finished(), 1);
        assert!(!is_held(&redlock, "outer:/2").await);
    }
}
