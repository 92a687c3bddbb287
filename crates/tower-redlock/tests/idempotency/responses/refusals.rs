//! A 401 or a 404 is stored like each other response, because it may follow a charge.

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use http::Request;
use http::request::Builder;

use crate::{Store, Work, is_replayed, keyed, once, send};

fn routes(work: &Work) -> Router {
    let work = work.clone();
    Router::new().route("/orders", post(move |request: Request<Body>| work.handle(request)))
}

fn missing() -> Builder {
    keyed("k").uri("/shop/orders").header("answer", 404)
}

#[tokio::test]
async fn the_404_of_a_nested_service_is_replayed() {
    let work = Work::ungated();
    let layer = once(&Store::default());
    let app = Router::new().nest_service("/shop", routes(&work)).layer(layer);

    send(&app, missing(), "").await;
    let retry = send(&app, missing(), "").await;

    assert_eq!(work.times(), 1);
    assert!(is_replayed(&retry));
    assert_eq!(retry.status(), 404);
}

#[tokio::test]
async fn record_if_lets_the_retry_of_a_404_run() {
    let work = Work::ungated();
    let layer = once(&Store::default());
    let layer = layer.record_if(|response| response.status != 404);
    let app = Router::new().nest_service("/shop", routes(&work)).layer(layer);

    send(&app, missing(), "").await;
    let retry = send(&app, keyed("k").uri("/shop/orders"), "").await;

    assert_eq!(retry.status(), 201);
}

#[tokio::test]
async fn the_401_for_a_request_with_a_cookie_is_replayed() {
    let work = Work::ungated();
    let app = routes(&work).layer(once(&Store::default()));
    let request = || keyed("k").uri("/orders").header("cookie", "s=ann").header("answer", 401);

    send(&app, request(), "").await;
    let retry = send(&app, request(), "").await;

    assert_eq!(work.times(), 1);
    assert!(is_replayed(&retry));
}
