//! Responses of the application to rejected requests, over real connections.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Path;
use axum::response::Html;
use axum::routing::{any, post};
use axum::{Json, Router};
use futures_util::stream;
use http::{Method, Request, StatusCode};
use redlock_core::Redlock;
use tower::ServiceExt;
use tower_redlock::fencing::{FenceLayer, MemoryFences};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::layer::{RejectionKind, RejectionResponse};
use tower_redlock::read_body::ReadBodyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{Locked, RedlockLayer, Rejection, key};

use crate::support::{Client, send, serve};
use crate::{AccountId, keyed, with_key};

/// An application whose four routes reject every request, each by another layer of this crate.
struct Layers {
    lock: RedlockLayer,
    fence: FenceLayer,
    body: ReadBodyLayer<fn(tower_redlock::read_body::WholeBody) -> Body>,
    once: IdempotencyLayer,
}

const PATHS: [&str; 4] = ["/lock", "/fence", "/body", "/once"];

impl Layers {
    fn new(redlock: &Redlock) -> Self {
        Self {
            lock: RedlockLayer::new(redlock.clone(), key::path()),
            fence: FenceLayer::new(MemoryFences::new(), key::path()),
            body: ReadBodyLayer::new(0, Duration::from_secs(60)),
            once: IdempotencyLayer::new(redlock.clone(), MemoryRecords::new())
                .shared_between_callers(),
        }
    }

    fn on_rejection<F, R>(self, respond: F) -> Self
    where
        F: Fn(&Rejection) -> R + Clone + Send + Sync + 'static,
        R: RejectionResponse,
    {
        Self {
            lock: self.lock.on_rejection(respond.clone()),
            fence: self.fence.on_rejection(respond.clone()),
            body: self.body.on_rejection(respond.clone()),
            once: self.once.on_rejection(respond),
        }
    }

    fn app(self) -> Router {
        let handler = || post(async || ());
        Router::new()
            .route("/lock", handler().layer(self.lock))
            .route("/fence", handler().layer(self.fence))
            .route("/body", handler().layer(self.body))
            .route("/once", handler().layer(self.once))
    }
}

async fn rejected(layers: Layers, path: &str) -> http::Response<Bytes> {
    let mut client = Client::connect(serve(layers.app()).await).await;
    client.send(Request::post(path), "not empty").await
}

#[tokio::test]
async fn every_layer_accepts_any_response_of_axum() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("path:/lock").await.unwrap();
    for path in PATHS {
        let json = |rejection: &Rejection| {
            (StatusCode::IM_A_TEAPOT, Json(serde_json::json!({ "error": rejection.detail() })))
        };
        let response = rejected(Layers::new(&redlock).on_rejection(json), path).await;
        assert_eq!(response.status(), StatusCode::IM_A_TEAPOT, "{path}");
        assert_eq!(response.headers()["content-type"], "application/json");
        assert_eq!(response.headers().contains_key("retry-after"), path == "/lock");
        let body: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
        assert!(body["error"].as_str().unwrap().len() > 10, "{path}: {body}");

        let html = |_: &Rejection| Html("<p>busy</p>");
        let response = rejected(Layers::new(&redlock).on_rejection(html), path).await;
        assert_eq!(response.body(), "<p>busy</p>", "{path}");

        let streamed = |_: &Rejection| {
            let pieces = ["b", "us", "y"].map(|piece| Ok::<_, Infallible>(Bytes::from(piece)));
            Body::from_stream(stream::iter(pieces))
        };
        let response = rejected(Layers::new(&redlock).on_rejection(streamed), path).await;
        assert_eq!(response.body(), "busy", "{path}");
        assert!(!response.headers().contains_key("content-length"), "{path}");
    }
}

#[tokio::test]
async fn middleware_learns_the_reason_of_each_rejection() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("path:/lock").await.unwrap();
    let kinds = [
        RejectionKind::Locked,
        RejectionKind::BadToken,
        RejectionKind::BadBody,
        RejectionKind::BadIdempotencyKey,
    ];

    for (path, kind) in PATHS.into_iter().zip(kinds) {
        let layers = || Layers::new(&redlock);
        for layers in [layers(), layers().on_rejection(|_| "busy")] {
            let request = Request::post(path).body(Body::from("not empty")).unwrap();
            let response = layers.app().oneshot(request).await.unwrap();
            assert_eq!(response.extensions().get(), Some(&kind), "{path}");
        }
    }
}

#[tokio::test]
async fn problem_types_of_the_service_are_in_the_body_and_in_a_link() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("path:/lock").await.unwrap();
    for (path, kind) in
        PATHS.into_iter().zip(["locked", "bad-fencing-token", "bad-body", "bad-idempotency-key"])
    {
        let ours = "https://api.example.com/problems/";
        let layers = Layers::new(&redlock);
        let layers = Layers {
            lock: layers.lock.problems(ours),
            fence: layers.fence.problems(ours),
            body: layers.body.problems(ours),
            once: layers.once.problems(ours),
        };
        let response = rejected(layers, path).await;
        let body: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
        assert_eq!(body["type"], format!("{ours}{kind}"));
        assert_eq!(response.headers()["link"], format!("<{ours}{kind}>; rel=\"describedby\""));

        let response = rejected(Layers::new(&redlock), path).await;
        let body: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
        assert_eq!(body["type"], format!("https://docs.rs/tower-redlock/#{kind}"));
        assert!(!response.headers().contains_key("link"));
    }
}

#[tokio::test]
async fn every_layer_answers_grpc_requests_with_a_grpc_status() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("path:/lock").await.unwrap();
    let mut client = Client::connect(serve(Layers::new(&redlock).app()).await).await;

    // ABORTED, FAILED_PRECONDITION, RESOURCE_EXHAUSTED and INVALID_ARGUMENT.
    for (path, code) in PATHS.into_iter().zip(["10", "9", "8", "3"]) {
        for content_type in ["application/grpc", "application/grpc+proto", "application/grpc-web"] {
            let request = Request::post(path).header("content-type", content_type);
            let response = client.send(request, "not empty").await;

            assert_eq!(response.status(), StatusCode::OK, "{path}");
            assert_eq!(response.headers()["grpc-status"], code, "{path}");
            assert_eq!(response.headers()["content-type"], content_type);
            assert!(response.headers().contains_key("grpc-message"), "{path}");
            assert!(response.body().is_empty(), "{path}");
        }
    }
}

#[tokio::test]
async fn on_rejection_answers_for_the_layer_and_for_extractors() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("header:idempotency-key:k").await.unwrap();
    let _account = redlock.lock("account:7").await.unwrap();
    let layer = keyed(&redlock).methods([Method::POST]).on_rejection(|rejection| {
        let status = match rejection.kind() {
            RejectionKind::Locked => StatusCode::CONFLICT,
            _ => rejection.status(),
        };
        (status, "busy")
    });
    let app = Router::new().route("/{id}", any(|_: Locked<Path<AccountId>>| async {})).layer(layer);

    assert_eq!(send(app.clone(), with_key("/7", "k")).await.status(), StatusCode::CONFLICT);
    assert_eq!(send(app, Request::get("/7")).await.status(), StatusCode::CONFLICT);
}
