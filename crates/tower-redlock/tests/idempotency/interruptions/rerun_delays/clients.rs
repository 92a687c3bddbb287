//! How `RetryLayer`, the sender of a webhook and a gRPC client learn of the delay.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures_util::stream::BoxStream;
use http::StatusCode;
use redlock_core::Redlock;
use redlock_tests::HANG;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tower::{Layer, ServiceExt};
use tower_redlock::IdempotencyLayer;
use tower_redlock::client::{RetryLayer, Tries};
use tower_redlock::idempotency::{EventId, HEADER, PendingRecord};
use tower_redlock::records::MemoryRecords;

use super::store_view::StoreView;
use super::{
    DELAY, Fault, MINUTE, Shop, asked_wait, delayed, fail, layer, refusing, request, retry,
};
use crate::Store;

/// Returns the last response of the client, and its number of tries.
async fn send_with(client: RetryLayer, app: &Router) -> (http::Response<()>, u32) {
    let request = request().body(Body::empty()).unwrap();
    let response = client.layer(app.clone()).oneshot(request).await.unwrap();
    let tries = response.extensions().get::<Tries>().unwrap().get();
    (response.map(drop), tries)
}

#[tokio::test(start_paused = true)]
async fn the_retry_layer_waits_for_a_delay_that_is_within_its_timeout() {
    let short = (RetryLayer::new(), MINUTE / 4);
    let long = (RetryLayer::new().timeout(2 * DELAY), DELAY);
    for (client, delay) in [short, long] {
        let shop = Shop { search_lag: delay, ..Shop::new() };
        let app = shop.app(layer().rerun_after(delay));
        fail(&app, Fault::Error(502)).await;

        let (response, tries) = send_with(client, &app).await;

        assert_eq!(response.status(), StatusCode::CREATED);
        assert_eq!(tries, 2);
        assert_eq!(shop.charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_retry_layer_returns_the_409_at_once_if_the_delay_exceeds_its_timeout() {
    let shop = Shop::new();
    let app = shop.app(layer());
    fail(&app, Fault::Error(502)).await;
    let began = Instant::now();

    let (response, tries) = send_with(RetryLayer::new(), &app).await;

    assert_eq!(response.status(), StatusCode::CONFLICT);
    assert_eq!(tries, 1);
    assert!(began.elapsed() < Duration::from_secs(1));

    sleep(asked_wait(&response)).await;
    let (response, _) = send_with(RetryLayer::new(), &app).await;
    assert_eq!(response.status(), StatusCode::CREATED);
    assert_eq!(shop.charges(), 1);
}

fn webhooks() -> IdempotencyLayer {
    refusing(&Redlock::in_memory(), MemoryRecords::new()).webhooks(EventId::header(HEADER))
}

#[tokio::test(start_paused = true)]
async fn the_next_delivery_of_a_webhook_reruns_at_once_by_default() {
    let shop = Shop::new();
    let app = shop.app(webhooks());

    fail(&app, Fault::Unreachable).await;

    assert_eq!(retry(&app).await.status(), StatusCode::CREATED);
    assert_eq!(shop.runs(), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_webhook_with_a_delay_gets_a_503_until_the_delay_has_passed() {
    let shop = Shop::new();
    let app = shop.app(webhooks().rerun_after(DELAY));
    fail(&app, Fault::Error(502)).await;

    let early = retry(&app).await;

    assert_eq!(early.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(asked_wait(&early) >= DELAY);
    sleep(asked_wait(&early)).await;
    assert_eq!(retry(&app).await.status(), StatusCode::CREATED);
    assert_eq!(shop.charges(), 1);
}

/// A gRPC service whose first run fails.
struct FailsOnce;

#[tonic::async_trait]
impl Health for FailsOnce {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let record: &PendingRecord = request.extensions().get().unwrap();
        let work = async {
            if record.is_rerun() {
                return Ok(Response::new(HealthCheckResponse::default()));
            }
            Err(Status::resource_exhausted("the provider is busy"))
        };
        record.run(work).await
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        _: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("watch"))
    }
}

/// Starts a server with this layer, and makes one call.
async fn call_grpc(layer: IdempotencyLayer) -> Result<Response<HealthCheckResponse>, Status> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::builder().layer(layer).add_service(HealthServer::new(FailsOnce));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    let channel = Channel::from_shared(format!("http://{address}")).unwrap();
    let mut request = Request::new(HealthCheckRequest::default());
    request.metadata_mut().insert("idempotency-key", "payment".parse().unwrap());
    HealthClient::new(channel.connect().await.unwrap()).check(request).await
}

fn pushback(status: &Status) -> Duration {
    let millis = status.metadata().get("grpc-retry-pushback-ms").unwrap();
    let millis: i32 = millis.to_str().unwrap().parse().unwrap();
    Duration::from_millis(millis.try_into().unwrap())
}

#[tokio::test]
async fn a_tonic_client_gets_aborted_with_the_delay_as_its_pushback() {
    let redlock = Redlock::in_memory();
    let store = Store::default();
    let at_minute = |minute| delayed(&redlock, StoreView::ahead(&store, minute)).wait(HANG);
    assert_eq!(call_grpc(at_minute(0)).await.unwrap_err().code(), Code::ResourceExhausted);

    let early = call_grpc(at_minute(0)).await.unwrap_err();

    assert_eq!(early.code(), Code::Aborted, "{early:?}");
    assert_eq!(early.metadata().get("problem-type").unwrap(), "outcome-pending");
    assert!((DELAY..DELAY + MINUTE).contains(&pushback(&early)), "{early:?}");

    // A pushback is a signed 32-bit number, and a negative one would forbid the retry.
    let after_a_month = at_minute(0).rerun_after(Duration::from_hours(30 * 24));
    assert!(pushback(&call_grpc(after_a_month).await.unwrap_err()) > DELAY);

    call_grpc(at_minute(71)).await.unwrap();
}
