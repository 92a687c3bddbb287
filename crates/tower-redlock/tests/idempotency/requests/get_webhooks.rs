//! Webhooks that arrive as a `GET`, as the callbacks of some payment providers do.

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use bytes::Bytes;
use http::request::{Builder, Parts};
use http::{HeaderName, Method, Request};
use redlock_tests::{HANG, eventually};
use tower::ServiceExt;
use tower_redlock::idempotency::{EventId, IdempotencyLayer};

use crate::support::text;
use crate::{Store, Work, is_replayed, once, send};

const ID: HeaderName = HeaderName::from_static("webhook-id");

fn id_in_query(parts: &Parts, _: &Bytes) -> Option<String> {
    let id = parts.uri.query()?.split('&').find_map(|pair| pair.strip_prefix("id="))?;
    Some(id.to_owned())
}

fn by_header() -> IdempotencyLayer {
    once(&Store::default()).webhooks(EventId::header(ID))
}

fn by_query() -> IdempotencyLayer {
    by_header().key_from("the parameter `id`", id_in_query)
}

fn by_field() -> IdempotencyLayer {
    once(&Store::default()).webhooks(EventId::field("id"))
}

/// A delivery that has the id of its event both in the header and in the query.
fn callback(event: &str) -> Builder {
    Request::get(format!("/?id={event}")).header(ID, event)
}

#[tokio::test]
async fn a_get_with_an_event_id_is_handled_once() {
    for layer in [by_header(), by_query(), by_field(), by_query().optional()] {
        let work = Work::ungated();
        let app = work.app(layer);
        let deliver =
            async |event| send(&app, callback(event), format!(r#"{{"id":"{event}"}}"#)).await;

        let first = deliver("e1").await;
        let again = deliver("e1").await;
        let other = deliver("e2").await;

        assert!(!is_replayed(&first));
        assert!(is_replayed(&again));
        assert!(!is_replayed(&other));
        assert_eq!(work.times(), 2);
    }
}

#[tokio::test]
async fn a_get_is_handled_until_a_delivery_succeeds() {
    let work = Work::ungated();
    let app = work.app(by_query());

    for (answer, status) in [(500, 500), (200, 200), (500, 200)] {
        let response = send(&app, callback("e1").header("answer", answer), "").await;

        assert_eq!(response.status(), status);
    }

    assert_eq!(work.times(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_get_whose_sender_disconnects_finishes_and_locks_its_duplicates_out() {
    for layer in [by_header(), by_query()] {
        let work = Work::default();
        let app = work.app(layer);
        let first = tokio::spawn(app.clone().oneshot(callback("e1").body(Body::empty()).unwrap()));
        work.gate.entered().await;

        first.abort();
        first.await.unwrap_err();
        let duplicate = send(&app, callback("e1"), "").await;
        work.gate.open();

        assert_eq!(duplicate.status(), 503);
        let is_stored = async || is_replayed(&send(&app, callback("e1"), "").await);
        eventually(HANG, "the stored response", is_stored).await;
        assert_eq!(work.times(), 1);
    }
}

#[tokio::test]
async fn a_verification_without_an_event_id_reaches_the_handler_each_time() {
    for layer in [by_header(), by_query(), by_field()] {
        let echo = get(async |parts: Parts| parts.uri.to_string());
        let app = Router::new().route("/", echo).route_layer(layer);

        for path in ["/?challenge=1", "/?challenge=2"] {
            let response = send(&app, Request::get(path), "").await;

            assert_eq!(text(response).await, path);
        }
    }
}

#[tokio::test]
async fn a_get_with_an_invalid_event_id_is_refused() {
    let work = Work::ungated();

    let response = send(&work.app(by_query()), callback(&"e".repeat(256)), "").await;

    assert_eq!(response.status(), 400);
    assert_eq!(work.times(), 0);
}

#[tokio::test]
async fn explicit_methods_without_get_leave_each_get_unrecorded() {
    let before = once(&Store::default()).methods([Method::POST]).webhooks(EventId::header(ID));
    let after = by_query().methods([Method::POST, Method::PATCH]);

    for layer in [before, after] {
        let work = Work::ungated();
        let app = work.app(layer);

        send(&app, callback("e1"), "").await;
        send(&app, callback("e1"), "").await;

        assert_eq!(work.times(), 2);
    }
}

#[tokio::test]
async fn explicit_methods_with_get_require_an_event_id() {
    let app = Work::ungated().app(by_header().methods([Method::GET]));

    let response = send(&app, Request::get("/"), "").await;

    assert_eq!(response.status(), 400);
}

#[tokio::test]
async fn a_head_with_its_own_handler_does_not_use_up_the_event() {
    let work = Work::ungated();
    let credited = work.clone();
    let credit = move |request: Request<Body>| credited.handle(request);
    let app = Router::new().route("/", get(credit).head(async || ())).route_layer(by_query());

    let head = send(&app, callback("e1").method(Method::HEAD), "").await;
    let delivery = send(&app, callback("e1"), "").await;

    assert_eq!(head.status(), 200);
    assert!(!is_replayed(&delivery));
    assert_eq!(work.times(), 1);
}
