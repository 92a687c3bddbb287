//! A request body that fails before its end. `network::disconnecting_clients` has the real protocols.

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
use crate::support::{AFTER_CANCELLATION, Gate};

const SECOND: Duration = Duration::from_secs(1);
const DISCONNECTS_AFTER: Duration = Duration::from_secs(2);

/// The cut comes before and after the server drops the request.
const TRUNCATIONS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];

fn lock(redlock: &Redlock, key: &'static str) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), move |_: &Parts| key)
}

fn truncated_after(time: Duration) -> Body {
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
    let _disconnected_or_answered =
        timeout(DISCONNECTS_AFTER, Router::new().route("/", route).oneshot(request)).await;
    sleep(3 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_handler_that_has_met_the_cut_is_stopped_and_keeps_its_keys() {
    for truncation in TRUNCATIONS {
        let redlock = Redlock::in_memory();
        let gate = Gate::default();
        let route = saves_anything(&gate).layer((lock(&redlock, "outer"), lock(&redlock, "inner")));

        upload(route, truncated_after(truncation)).await;
        gate.open();
        sleep(SECOND).await;

        assert_eq!(gate.finished(), 0, "{truncation:?}");
        assert!(is_held(&redlock, "outer").await, "{truncation:?}");
        assert!(is_held(&redlock, "inner").await, "{truncation:?}");
        sleep(AFTER_CANCELLATION).await;
        assert!(!is_held(&redlock, "inner").await, "{truncation:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_returns_the_error_of_its_body_frees_its_keys_at_once() {
    for truncation in TRUNCATIONS {
        // A release on these servers has to be awaited.
        let cluster = Cluster::new(1);
        cluster.server(0).delay(Duration::from_millis(5));
        let redlock = cluster.redlock();
        let layers = (lock(&redlock, "outer"), lock(&redlock, "inner"));

        upload(post(async |_: Bytes| ()).layer(layers), truncated_after(truncation)).await;

        assert_eq!(cluster.server(0).holders(), [], "{truncation:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn with_finish_within_a_handler_goes_on_after_the_cut() {
    for truncation in TRUNCATIONS {
        let redlock = Redlock::in_memory();
        let gate = Gate::default();
        let inner = lock(&redlock, "inner").finish_within(60 * SECOND).unwrap();

        upload(
            saves_anything(&gate).layer((lock(&redlock, "outer"), inner)),
            truncated_after(truncation),
        )
        .await;
        gate.open();
        sleep(SECOND).await;

        assert_eq!(gate.finished(), 1, "{truncation:?}");
        assert!(!is_held(&redlock, "outer").await, "{truncation:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_whose_client_stays_goes_on_after_the_cut() {
    let gate = Gate::default();
    gate.open();
    let route = saves_anything(&gate).layer(lock(&Redlock::in_memory(), "order"));

    upload(route, truncated_after(SECOND)).await;

    assert_eq!(gate.finished(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_body_over_a_limit_before_the_layer_is_413() {
    let layers = (RequestBodyLimitLayer::new(3), lock(&Redlock::in_memory(), "order"));
    let app = Router::new().route("/", post(async |_: Bytes| ()).layer(layers));

    let response =
        app.oneshot(Request::post("/").body(truncated_after(SECOND)).unwrap()).await.unwrap();

    assert_eq!(response.status(), StatusCode::PAYLOAD_TOO_LARGE);
}
