//! Deliveries by gRPC, whose HTTP status is 200 also if they fail.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use futures_util::stream;
use http::{HeaderMap, HeaderName};
use http_body_util::{BodyExt, Full};
use tokio::time::sleep;
use tower_redlock::idempotency::{EventId, IdempotencyLayer};

use crate::{Store, keyed, once, send};

/// Where a response has its `grpc-status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Headers,
    Trailers,
    /// The trailers arrive after `max_response_wait`.
    LateTrailers,
}

fn response(place: Place, code: u16) -> Response {
    let status = HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), code.into())]);
    if place == Place::Headers {
        return status.into_response();
    }
    let body = Full::from("message").with_trailers(async move {
        if place == Place::LateTrailers {
            sleep(Duration::from_secs(5)).await;
        }
        Some(Ok::<_, Infallible>(status))
    });
    Response::new(Body::new(body))
}

fn webhooks() -> IdempotencyLayer {
    once(&Store::default()).webhooks(EventId::header(HeaderName::from_static("idempotency-key")))
}

/// Delivers an event three times, and returns how often its handler has run. Each run but the first
/// succeeds.
async fn runs(
    layer: IdempotencyLayer,
    first: impl Fn() -> Response + Clone + Send + Sync + 'static,
) -> usize {
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&runs);
    let handler = move || async move {
        let is_first = counted.fetch_add(1, Ordering::SeqCst) == 0;
        if is_first { first() } else { response(Place::Trailers, 0) }
    };
    let app = Router::new().route("/", post(handler)).layer(layer);

    for _ in 0..3 {
        let delivery = keyed("event").header("content-type", "application/grpc");
        let response = send(&app, delivery, "").await;
        let _whole_or_broken = response.into_body().collect().await;
    }
    runs.load(Ordering::SeqCst)
}

#[tokio::test(start_paused = true)]
async fn an_event_is_handled_again_after_each_grpc_status_but_ok() {
    for place in [Place::Headers, Place::Trailers] {
        for code in 0..=16 {
            let runs = runs(webhooks(), move || response(place, code)).await;

            assert_eq!(runs, if code == 0 { 1 } else { 2 }, "{code} in the {place:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_is_handled_again_if_its_stream_breaks_off() {
    let broken = || {
        let messages = stream::iter([Ok("message"), Err("on purpose")]);
        Response::new(Body::from_stream(messages))
    };

    assert_eq!(runs(webhooks(), broken).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_longer_max_response_wait_shows_a_late_failure() {
    let patient = webhooks().max_response_wait(Duration::from_secs(10));

    assert_eq!(runs(patient, || response(Place::LateTrailers, 14)).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_success_beyond_the_limits_of_the_body_is_not_repeated() {
    let without_bodies = webhooks().max_response_body(0);

    assert_eq!(runs(webhooks(), || response(Place::LateTrailers, 0)).await, 1);
    assert_eq!(runs(without_bodies, || response(Place::Trailers, 0)).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_later_record_if_stores_a_grpc_refusal_but_no_failure() {
    let layer = || webhooks().record_if(|_| true);

    for place in [Place::Headers, Place::Trailers] {
        assert_eq!(runs(layer(), move || response(place, 9)).await, 1, "{place:?}");
        assert_eq!(runs(layer(), move || response(place, 14)).await, 2, "{place:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_grpc_failure_is_not_handled_again_without_webhooks() {
    for place in [Place::Headers, Place::Trailers, Place::LateTrailers] {
        let layer = once(&Store::default());

        assert_eq!(runs(layer, move || response(place, 14)).await, 1, "{place:?}");
    }
}
