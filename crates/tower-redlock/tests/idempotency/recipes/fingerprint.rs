//! The example of `IdempotencyLayer::fingerprint`.

use axum::Router;
use bytes::Bytes;
use http::{Request, request::Parts};
use redlock_tests::assert_printed;

use crate::{Store, Work, is_replayed, once, send};

fn app(work: &Work) -> Router {
    // The recipe begins.
    let json = |request: &Parts, body: &Bytes| {
        // Without the query, a payment would get the stored response of its `?dry_run=1`.
        let query = request.uri.query().unwrap_or_default();
        let mut payload = format!("{query}\n").into_bytes();
        match serde_json::from_slice::<serde_json::Value>(body) {
            Ok(mut value) => {
                value.sort_all_objects();
                payload.extend(value.to_string().bytes());
            }
            Err(_) => payload.extend(body),
        }
        payload
    };
    // The recipe ends.
    work.app(once(&Store::default()).fingerprint(json))
}

/// Sends two requests with one key, each a URI and a body. Returns whether the second request gets
/// a replay, and not a 422.
async fn are_equal(first: (&str, &'static str), second: (&str, &'static str)) -> bool {
    let work = Work::ungated();
    let app = app(&work);
    let request = |uri| Request::post(uri).header("idempotency-key", "k");

    send(&app, request(first.0), first.1).await;
    let response = send(&app, request(second.0), second.1).await;

    assert_eq!(work.times(), 1);
    assert_eq!(response.status(), if is_replayed(&response) { 201 } else { 422 });
    is_replayed(&response)
}

#[test]
fn the_api_docs_have_the_fingerprint_that_is_tested() {
    let docs = include_str!("../../../src/idempotency/layer.rs");
    assert_printed(docs, include_str!("fingerprint.rs"));
}

#[tokio::test]
async fn a_payment_does_not_get_the_response_of_its_dry_run() {
    for body in [r#"{"cents": 5}"#, "[5]", "not JSON", ""] {
        assert!(!are_equal(("/?dry_run=1", body), ("/", body)).await, "{body}");
        assert!(are_equal(("/?dry_run=1", body), ("/?dry_run=1", body)).await, "{body}");
    }
    assert!(!are_equal(("/?to=1", "23"), ("/?to=12", "3")).await);
}

#[tokio::test]
async fn a_retry_with_reordered_fields_is_replayed() {
    for (first, retry) in [
        (r#"{"a": 1, "b": 2}"#, r#"{"b":2,"a":1}"#),
        (r#"{"to": {"a": 1, "b": 2}}"#, r#"{"to": {"b": 2, "a": 1}}"#),
        (r#"[{"a": 1, "b": 2}]"#, r#"[{"b": 2, "a": 1}]"#),
    ] {
        assert!(are_equal(("/", first), ("/", retry)).await, "{retry}");
    }
}

#[tokio::test]
async fn a_request_with_other_values_is_refused() {
    for (first, other) in [
        (r#"{"to": {"a": 1, "b": 2}}"#, r#"{"to": {"a": 2, "b": 1}}"#),
        ("[1, 2]", "[2, 1]"),
        (r#"{"a": 1}"#, r#"{"a": "1"}"#),
        ("cents=5", "cents=6"),
    ] {
        assert!(!are_equal(("/", first), ("/", other)).await, "{other}");
    }
}
