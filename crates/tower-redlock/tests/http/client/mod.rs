//! `client::RetryLayer` with real connections, and its rules in virtual time.

mod bodies;
mod connections;
mod hidden_outcomes;
mod locks;
mod log;
mod repeated_work;
mod rules;

use std::fmt::Debug;

use axum::Router;
use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body::Body;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use redlock_tests::HANG;
use tokio::net::TcpListener;
use tower::{Layer, Service, ServiceExt};
use tower_redlock::client::{IdempotencyKey, RetryError, RetryLayer, RetryService, Tries};

type HyperClient = Client<HttpConnector, Full<Bytes>>;

fn hyper_client() -> HyperClient {
    Client::builder(TokioExecutor::new()).build_http()
}

/// A client with a long timeout, because a busy machine must not look like a service that is down.
fn patient() -> RetryService<HyperClient> {
    RetryLayer::new().timeout(HANG).layer(hyper_client())
}

/// Serves the app on a free port, and returns its URL.
async fn serve(app: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, app).await });
    url
}

#[derive(Debug)]
struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    text: String,
    tries: u32,
    key: Option<IdempotencyKey>,
}

async fn send<C, ReqBody, ResBody>(
    client: C,
    request: http::request::Builder,
    body: &'static str,
) -> Result<Answer, RetryError>
where
    C: Service<Request<ReqBody>, Response = Response<ResBody>, Error = RetryError>,
    ReqBody: From<Bytes>,
    ResBody: Body<Error: Debug>,
{
    let request = request.body(Bytes::from(body).into()).unwrap();
    let response = tokio::time::timeout(HANG, client.oneshot(request)).await;
    let (parts, body) = response.expect("a response in time")?.into_parts();
    let tries = parts.extensions.get::<Tries>().unwrap().get();
    let key = parts.extensions.get().cloned();
    let text = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
    Ok(Answer { status: parts.status, headers: parts.headers, text, tries, key })
}
