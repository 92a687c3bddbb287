//! Records that version 0.2.0 stored in SQLite.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::routing::post;
use http::{Request, StatusCode, header};
use redlock_core::Redlock;
use tower::ServiceExt;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::SqlRecords;

use crate::is_replayed;

const RECORDS: &[u8] = include_bytes!("../../../../../tests/data/released-0.2.0/records.db");

/// Shows that a request was handled again.
async fn handle() -> StatusCode {
    StatusCode::IM_A_TEAPOT
}

#[tokio::test]
async fn responses_that_the_released_version_stored_are_replayed() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("records.db");
    std::fs::write(&file, RECORDS).unwrap();
    let records = SqlRecords::connect(&format!("sqlite://{}", file.display())).await.unwrap();
    records.create_table().await.unwrap();

    assert_eq!(records.delete_expired().await.unwrap(), 1);

    let once = || IdempotencyLayer::new(Redlock::in_memory(), records.clone());
    let acme = |_: &http::request::Parts| "acme";
    let upgraded = || once().caller(acme).previously_without_caller();

    let mut app = Router::new()
        .route("/tenant", post(handle).layer(once().caller(acme)))
        .route("/service", post(handle).layer(upgraded().service("billing")));
    for route in ["/text", "/binary", "/empty", "/failed", "/large", "/unfinished", "/expired"] {
        app = app.route(route, post(handle).layer(upgraded()));
    }

    let nobody = ("accept", "*/*");
    let text = "grüße".as_bytes();
    let bytes: Vec<u8> = (0..=255).collect();

    for (route, caller, status, body) in [
        ("text", nobody, 200, Some(text)),
        ("text", ("authorization", "Bearer alice"), 200, Some(text)),
        ("text", ("x-api-key", "42"), 200, Some(text)),
        // The record does not tell its cookies.
        ("text", ("cookie", "session=1"), 200, Some(text)),
        ("tenant", nobody, 200, Some(text)),
        ("service", nobody, 200, Some(text)),
        ("binary", nobody, 202, Some(&*bytes)),
        ("empty", nobody, 204, Some(b"")),
        ("failed", nobody, 500, Some(b"the provider failed")),
        // Its response was too large to be stored.
        ("large", nobody, 410, None),
        // Its process was killed.
        ("unfinished", nobody, 409, None),
        ("expired", nobody, 418, None),
    ] {
        let request = Request::post(format!("/{route}"))
            .header("idempotency-key", format!("{route}-1"))
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
            .header(caller.0, caller.1);
        let response =
            app.clone().oneshot(request.body(Body::from("amount=5")).unwrap()).await.unwrap();

        let answer = (response.status().as_u16(), is_replayed(&response));
        assert_eq!(answer, (status, body.is_some()), "{route} {caller:?}");
        assert!(!response.headers().contains_key(header::SET_COOKIE), "{route}");
        if let Some(body) = body {
            assert_eq!(response.headers().contains_key("x-kept"), body == text, "{route}");
            assert_eq!(to_bytes(response.into_body(), 1_000).await.unwrap(), body, "{route}");
        }
    }
}
