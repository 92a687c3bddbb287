//! A tonic service below the layer, with a tonic client.

use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt, once};
use http::HeaderName;
use redlock_core::Redlock;
use redlock_tests::{HANG, eventually};
use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::layer::{Hold, RejectionKind};
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockScope, RedlockLayer, key};

fn per_order(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), key::header(HeaderName::from_static("x-order")))
}

async fn client(layer: RedlockLayer) -> HealthClient<Channel> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (_reporter, service) = tonic_health::server::health_reporter();
    let server = Server::builder().layer(layer).add_service(service);
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    let channel = Channel::from_shared(format!("http://{address}")).unwrap();
    HealthClient::new(channel.connect().await.unwrap())
}

fn request(order: Option<&'static str>) -> Request<HealthCheckRequest> {
    let mut request = Request::new(HealthCheckRequest::default());
    if let Some(order) = order {
        request.metadata_mut().insert("x-order", order.parse().unwrap());
    }
    request
}

/// The time that the server asks the client to wait, in milliseconds.
fn pushback(status: &Status) -> Option<i32> {
    let millis = status.metadata().get("grpc-retry-pushback-ms")?;
    Some(millis.to_str().unwrap().parse().unwrap())
}

#[tokio::test]
async fn a_rejected_grpc_request_gets_a_status_without_any_setup() {
    let redlock = Redlock::in_memory();
    let mut client = client(per_order(&redlock)).await;
    assert!(client.check(request(Some("7"))).await.is_ok());
    let held = redlock.lock("header:x-order:7").await.unwrap();
    let locked = client.check(request(Some("7"))).await.unwrap_err();
    assert_eq!(locked.code(), Code::Aborted);
    assert_eq!(locked.message(), "another request holds the lock; try again later");
    assert!((1..=10_000).contains(&pushback(&locked).unwrap()), "{locked:?}");
    held.release().await;
    assert!(client.check(request(Some("7"))).await.is_ok());

    let keyless = client.check(request(None)).await.unwrap_err();
    assert_eq!(keyless.code(), Code::InvalidArgument);
    assert_eq!(pushback(&keyless), None);
    assert_eq!(keyless.message(), "the header `x-order` is missing");
    redlock.shutdown(Duration::ZERO).await;
    let closed = client.check(request(Some("7"))).await.unwrap_err();
    assert_eq!(closed.code(), Code::Unavailable);
    assert_eq!(pushback(&closed), Some(1_000));
}

#[tokio::test]
async fn a_grpc_request_without_a_permit_gets_resource_exhausted() {
    let redlock = Redlock::in_memory();
    let mut client = client(per_order(&redlock).permits(1).unwrap()).await;

    let held = redlock.lock("header:x-order:7").permits(1).await.unwrap();
    let refused = client.check(request(Some("7"))).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert_eq!(pushback(&refused), Some(1_000));

    held.release().await;
    assert!(client.check(request(Some("7"))).await.is_ok());
}

#[tokio::test]
async fn a_grpc_rejection_has_the_bare_name_of_its_problem() {
    let redlock = Redlock::in_memory();
    let mut client = client(per_order(&redlock).problems("https://shop.example/problems/")).await;
    let _held = redlock.lock("header:x-order:7").await.unwrap();

    for (order, name) in [(Some("7"), "locked"), (None, "bad-lock-key")] {
        let rejected = client.check(request(order)).await.unwrap_err();

        let names: Vec<_> = rejected.metadata().get_all("problem-type").iter().collect();
        assert_eq!(names, [name]);
    }
}

#[tokio::test]
async fn on_rejection_can_return_a_status_of_tonic() {
    let redlock = Redlock::in_memory();
    let layer = per_order(&redlock).on_rejection(|rejection| {
        assert!(rejection.is_grpc());
        let status = match rejection.kind() {
            RejectionKind::Locked => Status::already_exists("packing"),
            _ => Status::internal(rejection.detail()),
        };
        status.into_http::<tonic::body::Body>()
    });
    let mut client = client(layer).await;

    let _held = redlock.lock("header:x-order:7").await.unwrap();
    let locked = client.check(request(Some("7"))).await.unwrap_err();

    assert_eq!(locked.code(), Code::AlreadyExists);
    assert_eq!(locked.message(), "packing");
}

#[tokio::test]
async fn a_message_stream_holds_its_lock_until_the_client_drops_it() {
    let redlock = Redlock::in_memory();
    let mut client = client(per_order(&redlock).hold(Hold::Body)).await;

    let mut watching = client.watch(request(Some("7"))).await.unwrap().into_inner();
    assert!(watching.message().await.unwrap().is_some());
    assert_eq!(client.check(request(Some("7"))).await.unwrap_err().code(), Code::Aborted);

    drop(watching);
    eventually(HANG, "the lock is free", async || client.check(request(Some("7"))).await.is_ok())
        .await;
}

/// Locks the account in its message.
#[derive(Debug)]
struct Accounts;

#[tonic::async_trait]
impl Health for Accounts {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let status = |response: http::Response<String>| {
            Status::from_header_map(response.headers()).expect("a gRPC response")
        };
        let scope: &LockScope = request.extensions().get().unwrap();
        let locked = scope.lock(&*request.get_ref().service).await;
        locked.map_err(|rejection| status(rejection.to_response()))?;
        if request.get_ref().service == "slow provider" {
            let record: &PendingRecord = request.extensions().get().unwrap();
            let timeout = Status::deadline_exceeded("no answer").into_http();
            return Err(status(record.leave_unfinished(timeout)));
        }
        Ok(Response::new(HealthCheckResponse::default()))
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    /// Locks the account when the response has begun.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let checked = async move {
            let checked = Self.check(request).await;
            checked.map(Response::into_inner)
        };
        Ok(Response::new(once(checked).boxed()))
    }
}

#[tokio::test]
async fn a_tonic_handler_can_tell_what_was_done() {
    let redlock = Redlock::in_memory();
    let layer =
        IdempotencyLayer::new(redlock.clone(), MemoryRecords::new()).shared_between_callers();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::builder().layer(layer).add_service(HealthServer::new(Accounts));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    let channel = Channel::from_shared(format!("http://{address}")).unwrap();
    let client = HealthClient::new(channel.connect().await.unwrap());
    let request = |account: &str, key: &str| {
        let mut request = Request::new(HealthCheckRequest { service: account.into() });
        request.metadata_mut().insert("idempotency-key", key.parse().unwrap());
        request
    };
    let pay = async |account: &str| {
        client.clone().check(request(account, &account.replace(' ', "-"))).await
    };

    let watch = async || {
        let stream = client.clone().watch(request("7", "watch")).await.unwrap();
        stream.into_inner().message().await
    };

    let held = redlock.lock("7").await.unwrap();
    for locked in [pay("7").await.unwrap_err(), watch().await.unwrap_err()] {
        assert_eq!(locked.code(), Code::Aborted);
        assert!(!format!("{:?}", locked.metadata()).contains("redlock"), "{locked:?}");
    }
    held.release().await;
    assert!(pay("7").await.is_ok(), "nothing was done before");
    assert!(watch().await.is_ok(), "nothing was done before");

    assert_eq!(pay("slow provider").await.unwrap_err().code(), Code::DeadlineExceeded);
    let unknown = pay("slow provider").await.unwrap_err();
    assert_eq!(unknown.code(), Code::Aborted, "{unknown:?}");
    assert_eq!(pushback(&unknown), Some(-1), "{unknown:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lost_lock_has_the_status_that_the_table_of_the_documentation_names() {
    let layer = RedlockLayer::new(Redlock::in_memory(), key::path()).renew(false);
    let hangs = axum::routing::post(std::future::pending::<()>);
    let app = axum::Router::new().route("/", hangs).layer(layer);
    let request = http::Request::post("/").header("content-type", "application/grpc");

    let lost = Status::from_header_map(crate::support::send(app, request).await.headers()).unwrap();
    assert_eq!(lost.code(), Code::Aborted);
    assert_eq!(pushback(&lost), Some(-1));

    let table = include_str!("../../../src/rejection/mod.rs");
    let row = table.lines().find(|row| row.contains("`lock-lost`")).unwrap();
    assert!(row.starts_with("/// | 500") && row.ends_with("| `ABORTED` |"), "{row}");
}
