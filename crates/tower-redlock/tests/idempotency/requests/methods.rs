//! The methods on which a key counts, and those on which it is required.

use http::{HeaderName, Method, Request};
use tower_redlock::idempotency::EventId;

use crate::{Store, Work, is_replayed, keyed, once, send};

const UNSAFE: [&str; 5] = ["POST", "PATCH", "PUT", "DELETE", "MOVE"];

#[tokio::test]
async fn a_key_in_a_header_counts_on_each_unsafe_method() {
    let name = HeaderName::from_static("x-key");
    let layer = || once(&Store::default());

    for (layer, header) in [
        (layer(), "idempotency-key"),
        (layer().methods([Method::PUT]), "idempotency-key"),
        (layer().methods([]), "idempotency-key"),
        (layer().optional(), "idempotency-key"),
        (layer().key_header(name.clone()), "x-key"),
        (layer().webhooks(EventId::header(name)), "x-key"),
    ] {
        let work = Work::ungated();
        let app = work.app(layer);

        for method in UNSAFE {
            let request = || Request::builder().method(method).header(header, "k");
            let first = send(&app, request(), "").await;
            let retry = send(&app, request(), "").await;

            assert!(!is_replayed(&first), "{method}");
            assert!(is_replayed(&retry), "{method}");
        }
        assert_eq!(work.times(), UNSAFE.len());
    }
}

#[tokio::test]
async fn an_unlisted_method_refuses_an_invalid_or_reused_key() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()));
    send(&app, keyed("k").method("PUT"), "first").await;

    let invalid = send(&app, keyed("a b").method("PUT"), "").await;
    let reused = send(&app, keyed("k").method("PUT"), "second").await;

    assert_eq!(invalid.status(), 400);
    assert_eq!(reused.status(), 422);
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn only_a_listed_method_requires_a_key() {
    let layer = once(&Store::default()).methods([Method::PUT]).max_request_body(1);
    let app = Work::ungated().app(layer);

    for method in UNSAFE {
        let response = send(&app, Request::builder().method(method), "not limited").await;

        assert_eq!(response.status(), if method == "PUT" { 400 } else { 201 }, "{method}");
    }
}

#[tokio::test]
async fn a_key_on_an_unlisted_safe_method_has_no_effect() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()));

    for method in ["GET", "HEAD", "OPTIONS"] {
        for key in ["k", "k", "not valid"] {
            assert_eq!(send(&app, keyed(key).method(method), "").await.status(), 201);
        }
    }

    assert_eq!(work.times(), 9);
}

#[tokio::test]
async fn the_body_of_an_unlisted_post_is_searched_for_a_key() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()).key_field("id").methods([Method::PUT]));

    send(&app, Request::post("/"), r#"{"id":1}"#).await;
    let retry = send(&app, Request::post("/"), r#"{"id":1}"#).await;
    let without_key = send(&app, Request::post("/"), "{}").await;

    assert!(is_replayed(&retry));
    assert_eq!(without_key.status(), 201);
    assert_eq!(work.times(), 2);
}

#[tokio::test]
async fn the_id_of_a_resource_in_the_body_of_another_unlisted_method_is_no_key() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()).key_field("/id").methods([Method::POST]));

    for method in ["PATCH", "PUT", "DELETE"] {
        for name in ["Ann", "Bob", "Ann"] {
            let body = format!(r#"{{"id":7,"name":"{name}"}}"#);
            assert_eq!(send(&app, Request::builder().method(method), body).await.status(), 201);
        }
    }

    assert_eq!(work.times(), 9);
}
