//! An error type of the application as the response to a rejection.

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use tower_redlock::fencing::{FenceLayer, MemoryFences};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{RedlockLayer, Rejection, key};

use crate::support::{send, text};

struct ApiError(&'static str);

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        Self(rejection.code())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (StatusCode::CONFLICT, self.0).into_response()
    }
}

#[tokio::test]
async fn each_layer_converts_its_rejections_to_an_error_with_their_code() {
    let redlock = Redlock::in_memory();
    let convert = Rejection::convert::<ApiError>;
    let lock = RedlockLayer::new(redlock.clone(), key::path()).on_rejection(convert);
    let once = IdempotencyLayer::new(redlock.clone(), MemoryRecords::new())
        .shared_between_callers()
        .on_rejection(convert);
    let fence = FenceLayer::new(MemoryFences::new(), key::path()).on_rejection(convert);
    let app = Router::new()
        .route("/locked", post(async || ()).layer(lock))
        .route("/bad-idempotency-key", post(async || ()).layer(once))
        .route("/bad-fencing-token", post(async || ()).layer(fence));

    let _held = redlock.lock("path:/locked").await.unwrap();
    for code in ["locked", "bad-idempotency-key", "bad-fencing-token"] {
        let response = send(app.clone(), Request::post(format!("/{code}"))).await;
        assert_eq!(response.status(), StatusCode::CONFLICT);
        assert_eq!(response.headers().contains_key("retry-after"), code == "locked");
        assert_eq!(text(response).await, code);
    }
}
