//! The label that tells an operator which request an unfinished record belongs to.

use axum::Router;
use axum::routing::post;
use http::request::Parts;
use http::{Request, StatusCode};
use tower::Layer;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::RecordStore;

use crate::{Store, once, send};

fn routes() -> Router {
    Router::new().route("/orders/{id}", post(async || StatusCode::BAD_GATEWAY))
}

fn layer(store: &Store) -> IdempotencyLayer {
    once(store).caller(|_: &Parts| "ann")
}

async fn label_of(app: &Router, store: &Store, path: &str) -> String {
    send(app, Request::post(path).header("idempotency-key", "secret"), "").await;
    store.unfinished(1).await.unwrap()[0].1.label.to_string()
}

#[tokio::test(start_paused = true)]
async fn by_default_a_label_has_only_the_method_and_the_route_pattern() {
    let store = Store::default();
    let app = routes().layer(layer(&store));

    assert_eq!(label_of(&app, &store, "/orders/7?token=1").await, "POST /orders/{id}");
}

#[tokio::test(start_paused = true)]
async fn a_layer_around_the_router_knows_only_the_method() {
    let store = Store::default();
    let app = Router::new().fallback_service(layer(&store).layer(routes()));

    assert_eq!(label_of(&app, &store, "/orders/7").await, "POST");
}

#[tokio::test(start_paused = true)]
async fn under_log_requests_a_label_has_the_caller_and_as_much_of_the_path_as_fits() {
    let [short, long] = [Store::default(), Store::default()];
    let app = |store| routes().layer(layer(store).log_requests(true));

    let short = label_of(&app(&short), &short, "/orders/a%0Ab?token=1").await;
    let long = label_of(&app(&long), &long, &format!("/orders/{}", "7".repeat(500))).await;

    assert_eq!(short, "POST /orders/{id} caller=ann path=/orders/a%0Ab");
    assert!(long.starts_with("POST /orders/{id} caller=ann path=/orders/777"), "{long}");
    assert!(long.ends_with("7…"), "{long}");
}
