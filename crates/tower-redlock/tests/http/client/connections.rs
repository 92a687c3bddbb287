//! Connections that are cut, refused or silent.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::response::Response;
use axum::routing::post;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use redlock_core::Redlock;
use redlock_tests::HANG;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::Notify;
use tower::{Layer, ServiceBuilder, ServiceExt, service_fn};
use tower_redlock::client::RetryLayer;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;

use super::{Answer, hyper_client, patient, send, serve};

/// A payment service that counts its charges.
fn payments(charges: &Arc<AtomicUsize>) -> Router {
    let charges = Arc::clone(charges);
    let charge = move || {
        let number = charges.fetch_add(1, Ordering::SeqCst) + 1;
        async move { (StatusCode::CREATED, format!("charge {number}")) }
    };
    let once =
        IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new()).shared_between_callers();
    Router::new().route("/", post(charge)).layer(once)
}

#[derive(Clone, Copy)]
enum Loss {
    Cut,
    Silence,
}

/// Serves the app, but loses its first two responses.
async fn serve_with_losses(app: Router, loss: Loss) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let handled = Arc::new(AtomicUsize::new(0));
    let service = service_fn(move |request: Request<Incoming>| {
        let app = app.clone();
        let handled = Arc::clone(&handled);
        async move {
            let response = app.oneshot(request).await.unwrap();
            match (handled.fetch_add(1, Ordering::SeqCst), loss) {
                // hyper closes the connection of a service that returns an error.
                (0..2, Loss::Cut) => Err(io::Error::other("this response is lost")),
                (0..2, Loss::Silence) => std::future::pending::<io::Result<Response>>().await,
                _ => Ok(response),
            }
        }
    });
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let service = TowerToHyperService::new(service.clone());
            let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            tokio::spawn(connection);
        }
    });
    url
}

fn assert_charged_once(answer: &Answer, charges: &AtomicUsize) {
    assert_eq!(answer.status, StatusCode::CREATED);
    assert_eq!(answer.text, "charge 1");
    assert_eq!(answer.headers["idempotent-replayed"], "true");
    assert_eq!(charges.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_payment_is_charged_once_if_its_connections_are_cut() {
    let charges = Arc::default();
    let url = serve_with_losses(payments(&charges), Loss::Cut).await;
    let answer = send(patient(), Request::post(&url), "500 cents").await.unwrap();
    assert_charged_once(&answer, &charges);
    assert_eq!(answer.tries, 3);
}

#[tokio::test]
async fn a_payment_with_reqwest_is_charged_once_if_its_connections_are_cut() {
    let charges = Arc::default();
    let url = serve_with_losses(payments(&charges), Loss::Cut).await;
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let execute = service_fn(move |request: Request<reqwest::Body>| {
        let client = client.clone();
        async move { client.execute(request.try_into()?).await.map(http::Response::from) }
    });
    let client = RetryLayer::new().timeout(HANG).layer(execute);

    let answer = send(client, Request::post(&url), "500 cents").await.unwrap();

    assert_charged_once(&answer, &charges);
    assert_eq!(answer.tries, 3);
}

#[tokio::test]
async fn a_payment_is_charged_once_if_its_responses_never_arrive() {
    let charges = Arc::default();
    let url = serve_with_losses(payments(&charges), Loss::Silence).await;
    let layer = RetryLayer::new().timeout(HANG);
    let client = layer.try_timeout(Duration::from_secs(1)).layer(hyper_client());

    let answer = send(client, Request::post(&url), "500 cents").await.unwrap();

    assert_charged_once(&answer, &charges);
    assert!(answer.tries >= 3);
}

#[tokio::test]
async fn a_service_that_is_down_is_called_again_until_it_is_back() {
    // A port without a listener refuses connections, and no other program can take it.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("http://{}/", socket.local_addr().unwrap());
    let refused = Arc::new(Notify::new());
    let notify = Arc::clone(&refused);
    let client = ServiceBuilder::new()
        .layer(RetryLayer::new().timeout(HANG))
        .map_err(move |error| {
            notify.notify_one();
            error
        })
        .service(hyper_client());
    let charges = Arc::default();
    let app = payments(&charges);
    let sending = tokio::spawn(async move { send(client, Request::post(&url), "").await });
    refused.notified().await;
    let listener = socket.listen(16).unwrap();

    tokio::spawn(async move { axum::serve(listener, app).await });
    let answer = sending.await.unwrap().unwrap();

    assert_eq!(answer.status, StatusCode::CREATED);
    assert!(answer.tries > 1);
}

#[tokio::test]
async fn a_reused_key_and_an_unknown_outcome_are_returned_at_once() {
    let unknown = async || {
        let headers = [("content-type", "application/problem+json"), ("retry-after", "0")];
        (StatusCode::CONFLICT, headers, r#"{"type":"https://bank/#outcome-unknown"}"#)
    };
    let charges = Arc::default();
    let url = serve(payments(&charges).route("/unknown", post(unknown))).await;
    let keyed = || Request::post(&url).header("idempotency-key", "order-1");

    let first = send(patient(), keyed(), "500 cents").await.unwrap();
    assert_eq!(first.status, StatusCode::CREATED);
    assert_eq!(first.tries, 1);

    let other = send(patient(), keyed(), "900 cents").await.unwrap();
    assert_eq!(other.status, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(other.tries, 1);

    let answer = send(patient(), Request::post(format!("{url}/unknown")), "").await.unwrap();
    assert_eq!(answer.status, StatusCode::CONFLICT);
    assert_eq!(answer.tries, 1);
    assert!(answer.text.ends_with("#outcome-unknown\"}"), "{}", answer.text);
}
