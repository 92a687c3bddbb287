//! A request body that fails before its end. `network::leaving_clients` has the real protocols.

use std::io;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::{MethodRouter, post};
use futures_util::{StreamExt, stream};
use http::request::Parts;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use tower_http::limit::RequestBodyLimitLayer;
use tower_redlock::RedlockLayer;

use crate::is_held;
use crate::support::{AFTER_STOP, Gate};

const SECOND: Duration = Duration::from_secs(1);
const LEAVES_AFTER: Duration = Duration::from_secs(2);

/// The cut comes before and after the server drops the request.
const CUTS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];

fn lock(redlock: &Redlock, key: &'static str) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), move |_: &Parts| key)
}

fn cut_after(time: Duration) -> Body {
    let error = stream::once(async move {
        sleep(time).await;
        Err(io::Error::from(io::ErrorKind::ConnectionReset))
    });
    Body::from_stream(stream::iter([Ok("first half")]).chain(error))
}

/// Takes an error for the end of its body, and saves what it has.
fn saves_anything(gate: &Gate) -> MethodRouter {
    let save = gate.handler();
    post(async move |mut body: Body| {
        while let Some(Ok(_)) = body.frame().await {}
        save().await;
    })
}

/// Uploads, leaves, and returns after all cuts.
async fn upload(route: MethodRouter, body: Body) {
    let request = Request::post("/").body(body).unwrap();
    let _left_or_answered =
        timeout(LEAVES_AFTER, Router::new().route("/", route).oneshot(request)).await;
    sleep(3 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_handler_that_has_met_the_cut_is_stopped_and_keeps_its_keys() {
    for cut in CUTS {
        let redlock = Redlock::in_memory();
        let gate = Gate::default();
        let route = saves_anything(&gate).layer((lock(&redlock, "outer"), lock(&redlock, "inner")));

        upload(route, cut_after(cut)).await;
        gate.open();
        sleep(SECOND).await;

        assert_eq!(gate.finished(), 0, "{cut:?}");
        assert!(is_held(&redlock, "outer").await, "{cut:?}");
        assert!(is_held(&redlock, "inner").await, "{cut:?}");
        sleep(AFTER_STOP).await;
        assert!(!is_held(&redlock, "inner").await, "{cut:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_returns_the_error_of_its_body_frees_its_keys_at_once() {
    for cut in CUTS {
        // A release on these servers has to be awaited.
        let cluster = Cluster::new(1);
        cluster.server(0).delay(Duration::from_millis(5));
        let redlock = cluster.redlock();
        let layers = (lock(&redlock, "outer"), lock(&redlock, "inner"));

        upload(post(async |_: Bytes| ()).layer(layers), cut_after(cut)).await;

        assert_eq!(cluster.server(0).holders(), [], "{cut:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn with_finish_within_a_handler_goes_on_after_the_cut() {
    for cut in CUTS {
        let redlock = Redlock::in_memory();
        let gate = Gate::default();
        let inner = lock(&redlock, "inner").finish_within(60 * SECOND).unwrap();

        upload(saves_anything(&gate).layer((lock(&redlock, "outer"), inner)), cut_after(cut)).await;
        gate.open();
        sleep(SECOND).await;

        assert_eq!(gate.finished(), 1, "{cut:?}");
        assert!(!is_held(&redlock, "outer").await, "{cut:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_whose_client_stays_goes_on_after_the_cut() {
    let gate = Gate::default();
    gate.open();
    let route = saves_anything(&gate).layer(lock(&Redlock::in_memory(), "order"));

    upload(route, cut_after(SECOND)).await;

    assert_eq!(gate.finished(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_body_over_a_limit_before_the_layer_is_413() {
    let layers = (RequestBodyLimitLayer::new(3), lock(&Redlock::in_memory(), "order"));
    let app = Router::new().route("/", post(async |_: Bytes| ()).layer(layers));

    let response = app.oneshot(Request::post("/").body(cut_after(SECOND)).unwrap()).await.unwrap();

    assert_eq!(response.status(), StatusCode::PAYLOAD_TOO_LARGE);
}
