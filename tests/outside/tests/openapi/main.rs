//! The OpenAPI recipes of the guide, with the real crates. The guide sends its readers to the two
//! modules.

mod with_aide;
mod with_utoipa;

use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use redlock_core::{LockError, Redlock};
use redlock_outside::block_on;
use serde::Serialize;
use serde_json::Value;
use tower::ServiceExt;

/// Returns the status, the content type and the body of the response.
async fn withdraw(router: &Router) -> (String, String, Vec<u8>) {
    let request = Request::post("/accounts/7/withdrawals").body(Body::empty()).unwrap();
    let (parts, body) = router.clone().oneshot(request).await.unwrap().into_parts();
    let content_type = parts.headers["content-type"].to_str().unwrap().to_owned();
    (parts.status.as_str().to_owned(), content_type, to_bytes(body, 4096).await.unwrap().into())
}

async fn document_describes_the_responses<D: Serialize>(
    app: fn(Redlock) -> Result<(Router, D), LockError>,
) {
    let redlock = Redlock::in_memory();
    let (router, document) = app(redlock.clone()).unwrap();
    let document = serde_json::to_value(document).unwrap();
    let operation = &document["paths"]["/accounts/{id}/withdrawals"]["post"];
    let [id] = &operation["parameters"].as_array().unwrap()[..] else { panic!("{operation:#}") };
    assert_eq!([&id["name"], &id["in"], &id["schema"]["type"]], ["id", "path", "integer"]);

    let (status, _, body) = withdraw(&router).await;
    assert_eq!(status, "200");
    assert_eq!(&*body, &b"withdrawn from 7"[..]);
    assert!(operation["responses"]["200"].is_object(), "{operation:#}");

    let held = redlock.lock("account:7").await.unwrap();
    let locked = withdraw(&router).await;
    held.release().await;
    redlock.shutdown(Duration::ZERO).await;
    let closed = withdraw(&router).await;

    for (expected, (status, content_type, body)) in [("423", locked), ("503", closed)] {
        assert_eq!(status, expected);
        let reference = &operation["responses"][status]["content"][content_type]["schema"]["$ref"];
        let reference = reference.as_str().unwrap_or_else(|| panic!("{operation:#}"));
        let schema = document.pointer(reference.trim_start_matches('#')).unwrap();
        let problem: Value = serde_json::from_slice(&body).unwrap();
        for field in problem.as_object().unwrap().keys() {
            assert!(schema["properties"][field].is_object(), "{field} is not in {schema:#}");
        }
        for field in schema["required"].as_array().unwrap() {
            assert!(problem.get(field.as_str().unwrap()).is_some(), "{field} is not in {problem}");
        }
    }
}

#[test]
fn the_document_of_utoipa_describes_a_locked_route() {
    block_on(document_describes_the_responses(with_utoipa::app));
}

#[test]
fn the_document_of_utoipa_has_a_locked_query_parameter_in_the_query() {
    block_on(async {
        let redlock = Redlock::in_memory();
        let (router, document) = with_utoipa::app(redlock.clone()).unwrap();
        let document = serde_json::to_value(document).unwrap();

        let code = &document["paths"]["/redemptions"]["post"]["parameters"][0];
        assert_eq!(code["name"], "code");
        assert_eq!(code["in"], "query");
        assert_eq!(code["schema"]["type"], "string");

        let _held = redlock.lock("voucher:spring").await.unwrap();
        for (code, status) in [("spring", 423), ("summer", 200)] {
            let request = Request::post(format!("/redemptions?code={code}"));
            let request = request.body(Body::empty()).unwrap();
            let response = router.clone().oneshot(request).await.unwrap();
            assert_eq!(response.status(), status, "{code}");
        }
    });
}

#[test]
fn the_document_of_aide_describes_a_locked_route() {
    block_on(document_describes_the_responses(with_aide::app));
}
