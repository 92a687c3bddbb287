//! What the log says about the deliveries of webhooks whose events may be lost.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::DefaultBodyLimit;
use axum::routing::post;
use axum::{Json, Router};
use http::Request;
use http::request::Builder;
use redlock_core::testing::Cluster;
use redlock_core::{Key, Redlock};
use redlock_tests::{Log, own_process};
use tower_redlock::idempotency::{EventId, IdempotencyLayer};
use tower_redlock::{LockResource, Locked};
use tracing::Level;

use crate::test_store::TestStore;
use crate::{Store, Work, keyed, once, send};

const REFUSED: &str = "the delivery of a webhook is refused";

#[derive(serde::Deserialize)]
struct Event {
    object: String,
}

impl LockResource for Event {
    fn lock_key(&self) -> Key {
        Key::hashed(&self.object)
    }
}

/// Has two routes, whose `Json` accepts up to 100 bytes.
fn receiver(redlock: Redlock) -> Router {
    let handler = post(async |_: Locked<Json<Event>>| ());
    let once = IdempotencyLayer::new(redlock, Store::default()).webhooks(EventId::field("id"));
    let app = Router::new().route("/a/{account}", handler.clone()).route("/b/{account}", handler);
    app.route_layer(once).layer(DefaultBodyLimit::max(100))
}

fn delivery(path: &str, content_type: &str) -> Builder {
    Request::post(path).header("content-type", content_type)
}

#[tokio::test]
async fn a_delivery_whose_event_may_be_lost_is_logged_once_for_each_cause() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let work = Work::default();
    let app = work.app(once(&Store::default()).webhooks(EventId::field("id")).max_request_body(30));
    let check = async |body: &'static str, status: u16, warning: Option<&str>| {
        let earlier = log.text().len();
        for _ in 0..2 {
            assert_eq!(send(&app, Request::post("/"), body).await.status(), status);
        }
        let logged = log.text().split_off(earlier);
        assert_eq!(logged.lines().count(), usize::from(warning.is_some()), "{logged}");
        assert!(logged.contains(warning.unwrap_or_default()), "{logged}");
    };
    let running = app.clone();

    let first =
        tokio::spawn(async move { send(&running, Request::post("/"), r#"{"id":1}"#).await });
    work.gate.entered().await;
    check(r#"{"id":1}"#, 503, None).await;
    work.gate.open();
    first.await.unwrap();
    check(r#"{"id":1}"#, 201, None).await;
    check(r#"{"id":1,"state":"refunded"}"#, 201, Some("its content differs")).await;
    check(r#"{"event_id":2}"#, 400, Some("the field `id`")).await;
    let too_large = "more than 30 bytes, the limit of `max_request_body`";
    check(r#"{"id":3,"note":"more than thirty bytes"}"#, 413, Some(too_large)).await;
}

#[tokio::test]
async fn an_event_that_json_refuses_is_logged_once_for_each_route_and_status() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app = receiver(Redlock::in_memory());
    let too_long = format!(r#""{}""#, "secret".repeat(20));
    let events = [
        (400, "application/json", r#""secret\ud83d""#),
        (413, "application/json", &too_long),
        (415, "text/plain", r#""secret""#),
        (422, "application/json", r#"["secret"]"#),
    ];

    for (status, content_type, object) in events {
        for (id, path) in ["/a/1", "/a/2", "/b/1", "/b/2"].into_iter().enumerate() {
            let event = format!(r#"{{"id": {id}, "object": {object}}}"#);
            let response = send(&app, delivery(path, content_type), event).await;
            assert_eq!(response.status(), status);
        }

        let warnings = log.lines(&format!("status={status}"));
        assert_eq!(warnings.len(), 2, "{status}: {}", log.text());
        for (warning, route) in warnings.iter().zip(["/a/{account}", "/b/{account}"]) {
            assert!(warning.contains(REFUSED), "{warning}");
            assert!(warning.contains(route), "{warning}");
        }
    }

    assert_eq!(log.text().lines().count(), 8, "{}", log.text());
    assert!(!log.text().contains("secret"), "{}", log.text());
}

#[tokio::test]
async fn a_handler_that_refuses_an_event_is_logged_only_with_the_statuses_of_unreadable_content() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app = Work::ungated().app(once(&Store::default()).webhooks(EventId::field("id")));
    let deliver = async |status: u16| {
        let request = Request::post("/").header("answer", status);
        let response = send(&app, request, format!(r#"{{"id": {status}}}"#)).await;
        assert_eq!(response.status(), status);
    };

    for status in [200, 302, 401, 404, 409, 429, 500, 503] {
        deliver(status).await;
    }
    assert_eq!(log.text(), "");

    deliver(422).await;
    assert_eq!(log.lines(REFUSED).len(), 1);
    assert!(!log.text().contains("Json"), "{}", log.text());
}

#[tokio::test]
async fn a_layer_that_is_not_for_webhooks_does_not_warn_of_refused_content() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app = Work::ungated().app(once(&Store::default()).shared_between_callers());

    for status in [400, 413, 415, 422] {
        let request = keyed(&status.to_string()).header("answer", status);
        assert_eq!(send(&app, request, "").await.status(), status);
    }

    assert_eq!(log.text(), "");
}

#[tokio::test]
async fn a_delivery_whose_object_is_locked_is_logged_only_at_the_level_debug() {
    own_process!();
    let log = Log::listen(Level::DEBUG);
    let redlock = Redlock::in_memory();
    let app = receiver(redlock.clone());
    let _held = redlock.lock(Key::hashed("sub_1")).await.unwrap();

    let event = r#"{"id": 1, "object": "sub_1"}"#;
    let response = send(&app, delivery("/a/1", "application/json"), event).await;

    assert_eq!(response.status(), 503);
    assert_eq!(log.lines("kind=Locked").len(), 1, "{}", log.text());
    assert_eq!(log.lines(" WARN ").len(), 0, "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn deliveries_during_an_outage_of_the_locks_or_the_store_have_one_warning() {
    own_process!();
    let cluster = Cluster::new(1);
    cluster.server(0).pause();
    let failing = Arc::new(TestStore::default());
    failing.find_fails.store(true, Ordering::SeqCst);

    for (redlock, store) in [(cluster.redlock(), Arc::default()), (Redlock::in_memory(), failing)] {
        let log = Log::listen(Level::WARN);
        let layer = IdempotencyLayer::new(redlock, store).webhooks(EventId::field("id"));
        let app = Work::ungated().app(layer);

        for event in [r#"{"id": 1}"#, r#"{"id": 2}"#] {
            assert_eq!(send(&app, Request::post("/"), event).await.status(), 503);
        }

        assert_eq!(log.lines("an outage begins").len(), 1, "{}", log.text());
    }
}
