//! A client stream for a locked key, and another call on the same connection.

use axum::Router;
use axum::routing::{MethodRouter, post};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http::request::Parts;
use http::uri::PathAndQuery;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, LONG_TTL};
use tokio::task::yield_now;
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;
use tower_redlock::RedlockLayer;
use tower_redlock::read_body::ReadBodyLayer;

use crate::support::Gate;

/// With tonic's default window, h2 closes a connection at about 2,300 unread messages of this size.
const MESSAGES: u64 = 5_000;
const MESSAGE: &str = "one line of an order";

const UPLOAD: &str = "/shop.Orders/Upload";
const OTHER: &str = "/shop.Orders/Other";
const KEY: &str = "order:7";

/// Answers a client stream with the number of its messages.
async fn count(request: axum::extract::Request) -> http::Response<tonic::body::Body> {
    let method = service_fn(async |request: Request<Streaming<String>>| {
        let messages: Vec<String> = request.into_inner().try_collect().await?;
        Ok::<_, Status>(Response::new(messages.len() as u64))
    });
    tonic::server::Grpc::new(ProstCodec::default()).client_streaming(method, request).await
}

async fn call(
    channel: Channel,
    method: &'static str,
    messages: impl Stream<Item = String> + Send + 'static,
) -> Result<u64, Status> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let path = PathAndQuery::from_static(method);
    let call = client.client_streaming(Request::new(messages), path, ProstCodec::default());
    timeout(HANG, call).await.expect("an answer").map(Response::into_inner)
}

async fn connect(app: Router) -> Channel {
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("http://{}", incoming.local_addr().unwrap());
    tokio::spawn(Server::builder().add_routes(Routes::from(app)).serve_with_incoming(incoming));
    Channel::from_shared(url).unwrap().connect().await.unwrap()
}

/// Uploads to a key that is held until the last message, while a call without a lock is running.
/// Returns the results of the upload and of that call.
async fn upload_beside_a_call(route: fn(RedlockLayer) -> MethodRouter) -> [Result<u64, Status>; 2] {
    let config = Config::memory().max_ttl(LONG_TTL).ttl(LONG_TTL);
    let redlock = Redlock::new(config.build().unwrap());
    let held = redlock.lock(KEY).await.unwrap();
    let layer = RedlockLayer::new(redlock, |_: &Parts| KEY);
    let gate = Gate::default();
    let handler_gate = gate.clone();
    let gated = move |request: axum::extract::Request| async move {
        handler_gate.pass().await;
        count(request).await
    };
    let app = Router::new().route(UPLOAD, route(layer)).route(OTHER, post(gated));
    let channel = connect(app).await;

    // At the first yield, tonic ends a frame. At the second, the server reads it. All frames in one
    // burst would close the connection even without a layer.
    let messages = stream::iter(1..MESSAGES).then(|_| async {
        yield_now().await;
        yield_now().await;
        MESSAGE.to_owned()
    });
    let last = stream::once(async {
        held.release().await;
        MESSAGE.to_owned()
    });

    let other = tokio::spawn(call(channel.clone(), OTHER, stream::iter([MESSAGE.to_owned()])));
    gate.entered().await;
    let uploaded = call(channel, UPLOAD, messages.chain(last)).await;
    gate.open();
    [uploaded, other.await.unwrap()]
}

#[tokio::test]
async fn without_a_layer_the_stream_arrives_whole() {
    let [uploaded, other] = upload_beside_a_call(|_| post(count)).await;

    assert_eq!(uploaded.unwrap(), MESSAGES);
    assert_eq!(other.unwrap(), 1);
}

#[tokio::test]
async fn a_stream_that_waits_unread_closes_its_connection() {
    let [uploaded, other] = upload_beside_a_call(|lock| post(count).layer(lock.wait(HANG))).await;

    assert!(uploaded.is_err());
    assert!(other.is_err());
}

#[tokio::test]
async fn without_a_wait_only_the_stream_is_refused() {
    let [uploaded, other] = upload_beside_a_call(|lock| post(count).layer(lock)).await;

    assert_eq!(uploaded.unwrap_err().code(), Code::Aborted);
    assert_eq!(other.unwrap(), 1);
}

#[tokio::test]
async fn a_stream_that_is_read_first_arrives_whole() {
    let [uploaded, other] = upload_beside_a_call(|lock| {
        let read_body = ReadBodyLayer::new(1024 * 1024, HANG);
        post(count).layer((read_body, lock.wait(HANG)))
    })
    .await;

    assert_eq!(uploaded.unwrap(), MESSAGES);
    assert_eq!(other.unwrap(), 1);
}
