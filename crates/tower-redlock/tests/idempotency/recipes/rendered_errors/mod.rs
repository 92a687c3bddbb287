//! The guide's middleware for an application whose errors are rendered from an extension.

use std::future::pending;
use std::time::Duration;

use axum::response::IntoResponse;
use axum::routing::post;
use axum::{Extension, Router};
use http::{HeaderMap, StatusCode};
use redlock_core::Redlock;
use redlock_tests::assert_printed;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::{LockScope, RedlockLayer, Rejection};

use crate::support::text;
use crate::{Store, is_replayed, keyed, send};

include!("printed.rs");

#[derive(Clone)]
struct ApiError {
    status: StatusCode,
    code: &'static str,
}

/// The response is an empty 200 until the middleware has rendered it.
impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        Extension(self).into_response()
    }
}

fn api_error(rejection: &Rejection) -> ApiError {
    ApiError { status: rejection.status(), code: rejection.code() }
}

/// Has the fault in the request header `fault`.
async fn pay(record: PendingRecord, scope: LockScope, headers: HeaderMap) -> Response {
    if let Err(rejection) = scope.lock("card").await {
        return api_error(&rejection).into_response();
    }
    let error = |status, code| ApiError { status, code }.into_response();
    match headers["fault"].to_str().unwrap() {
        "declined" => error(StatusCode::PAYMENT_REQUIRED, "declined"),
        "unsent" => record.discard(error(StatusCode::SERVICE_UNAVAILABLE, "unsent")),
        "unknown" => record.leave_unfinished(error(StatusCode::GATEWAY_TIMEOUT, "unknown")),
        "hang" => pending().await,
        _ => StatusCode::CREATED.into_response(),
    }
}

fn shop(redlock: &Redlock) -> Router {
    let lock = RedlockLayer::new(redlock.clone(), |_: &_| "account").on_rejection(api_error);
    let lock = lock.finish_within(Duration::from_secs(1)).unwrap();
    let once = crate::once(&Store::default()).shared_between_callers().on_rejection(api_error);
    printed(lock, once)
}

async fn call(app: &Router, fault: &str) -> Response {
    send(app, keyed("k").uri("/payments").header("fault", fault), "").await
}

#[test]
fn the_guide_has_the_code_that_is_tested() {
    let guide = include_str!("../../../../../../docs/integrate/existing-application.md");
    assert_printed(guide, include_str!("printed.rs"));
}

#[tokio::test(start_paused = true)]
async fn a_declined_card_is_replayed_with_its_status_and_its_body() {
    let app = shop(&Redlock::in_memory());

    call(&app, "declined").await;
    let retry = call(&app, "none").await;

    assert!(is_replayed(&retry));
    assert_eq!(retry.status(), 402);
    assert_eq!(retry.headers()[CONTENT_TYPE], "application/json");
    assert_eq!(text(retry).await, r#"{"error":"declined"}"#);
}

#[tokio::test(start_paused = true)]
async fn an_error_that_is_not_final_is_not_stored() {
    for (fault, first, retry) in [("unsent", 503, 201), ("unknown", 504, 409), ("hang", 500, 409)] {
        let app = shop(&Redlock::in_memory());

        assert_eq!(call(&app, fault).await.status(), first, "{fault}");
        tokio::time::sleep(crate::support::AFTER_CANCELLATION).await;
        assert_eq!(call(&app, "none").await.status(), retry, "{fault}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_retry_after_a_refused_lock_of_the_layer_or_of_the_handler_pays() {
    for key in ["account", "card"] {
        let redlock = Redlock::in_memory();
        let app = shop(&redlock);
        let busy = redlock.lock(key).await.unwrap();

        let refused = call(&app, "none").await;
        busy.release().await;
        let retry = call(&app, "none").await;

        assert_eq!(refused.status(), 423, "{key}");
        assert_eq!(retry.status(), 201, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_middleware_that_commits_sees_an_error_by_its_status_and_not_by_its_extension() {
    let commit = async |response: Response| {
        assert_eq!(response.status(), 402);
        assert!(response.extensions().get::<ApiError>().is_none());
        response
    };
    let payments = post(pay)
        .route_layer(map_response(render_errors))
        .route_layer(map_response(commit))
        .route_layer(crate::once(&Store::default()));

    assert_eq!(call(&Router::new().route("/payments", payments), "declined").await.status(), 402);
}

#[tokio::test(start_paused = true)]
async fn a_failed_commit_stays_unfinished_only_if_it_is_rendered_inside_of_the_layer() {
    for (is_rendered_inside, retry) in [(true, 409), (false, 410)] {
        let commit = async |_: Response| ApiError {
            status: StatusCode::INTERNAL_SERVER_ERROR,
            code: "commit",
        };
        let mut payments =
            post(pay).route_layer(map_response(render_errors)).route_layer(map_response(commit));
        if is_rendered_inside {
            payments = payments.route_layer(map_response(render_errors));
        }
        let payments = payments.route_layer(crate::once(&Store::default()));
        let app = Router::new().route("/payments", payments).layer(map_response(render_errors));

        assert_eq!(call(&app, "none").await.status(), 500);
        assert_eq!(call(&app, "none").await.status(), retry);
    }
}
