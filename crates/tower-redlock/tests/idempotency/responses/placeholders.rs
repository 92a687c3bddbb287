//! An empty response with an extension, from which an outer middleware builds the real one.

use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use axum::{Extension, Router};
use http::StatusCode;
use tower_redlock::idempotency::{EventId, HEADER};

use crate::policy::{Policy, WithPolicy};
use crate::{Store, is_replayed, keyed, once, send};

#[derive(Clone)]
struct Declined;

async fn decline() -> Extension<Declined> {
    Extension(Declined)
}

async fn render(response: Response) -> Response {
    match response.extensions().get::<Declined>() {
        Some(_) => StatusCode::PAYMENT_REQUIRED.into_response(),
        None => response,
    }
}

/// Returns the statuses of a request and of its retry.
async fn statuses(route: MethodRouter) -> [u16; 2] {
    let app = Router::new().route("/", route).layer(map_response(render));
    let first = send(&app, keyed("k"), "").await;
    let retry = send(&app, keyed("k"), "").await;
    [first.status().as_u16(), retry.status().as_u16()]
}

#[tokio::test]
async fn the_retry_of_a_placeholder_gets_a_410() {
    let failure = async || (StatusCode::INTERNAL_SERVER_ERROR, Extension(Declined));
    // Under the default policy, a 500 is not stored.
    for (route, policy) in [(post(decline), Policy::Refuse), (post(failure), Policy::SafeToRepeat)]
    {
        let layer = once(&Store::default()).with_policy(policy);

        assert_eq!(statuses(route.layer(layer)).await, [402, 410]);
    }
}

#[tokio::test]
async fn an_outer_layer_does_not_replay_a_placeholder_either() {
    let inner = once(&Store::default());
    let outer = once(&Store::default()).service("outer");

    assert_eq!(statuses(post(decline).layer((outer, inner))).await, [402, 410]);
}

#[tokio::test]
async fn a_placeholder_does_not_acknowledge_the_next_delivery_of_a_webhook() {
    let layer = once(&Store::default()).webhooks(EventId::header(HEADER));

    assert_eq!(statuses(post(decline).layer(layer)).await, [402, 500]);
}

#[tokio::test]
async fn an_empty_response_without_extensions_or_with_another_status_is_replayed() {
    let audited = async || (StatusCode::CREATED, Extension("audit"));
    let with_body = async || (Extension("audit"), "paid");
    for route in [post(async || ()), post(audited), post(with_body)] {
        let layer = once(&Store::default());
        let app = Router::new().route("/", route.layer(layer));

        let first = send(&app, keyed("k"), "").await;
        let retry = send(&app, keyed("k"), "").await;

        assert!(is_replayed(&retry));
        assert_eq!(retry.status(), first.status());
    }
}
