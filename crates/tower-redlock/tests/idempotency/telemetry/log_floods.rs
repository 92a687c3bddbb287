//! A client that repeats a wrong request does not repeat its warning or error in the log.

use axum::Router;
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use redlock_tests::{Log, own_process};
use tokio::task::yield_now;
use tower_redlock::idempotency::{EventId, PendingRecord};
use tower_redlock::{LockScope, RedlockLayer};
use tracing::Level;

use crate::support::text;
use crate::{Store, Work, keyed, once, send};

#[tokio::test]
async fn each_layer_warns_once_of_compressed_bodies_with_a_short_quote() {
    own_process!();
    let payments = once(&Store::default()).key_field("id");
    let webhooks = once(&Store::default()).webhooks(EventId::field("id"));

    for layer in [payments, webhooks] {
        let log = Log::listen(Level::DEBUG);
        let app = Work::ungated().app(layer);

        for number in 0..5 {
            let encoding = format!("gzip\t{number}{}", "x".repeat(50_000));
            let request = Request::post("/").header("content-encoding", &encoding);
            let refused = send(&app, request, "?").await;
            assert_eq!(refused.status(), 400);
            assert!(text(refused).await.len() > encoding.len());
        }

        let warnings = log.lines("add a `RequestDecompressionLayer`");
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].contains(" WARN "));
        assert!(warnings[0].contains(r#"("gzip\t0xx"#));
        assert!(warnings[0].len() < 400);
        assert!(log.text().lines().all(|line| line.len() < 1_500));
    }
}

#[tokio::test(start_paused = true)]
async fn requests_without_the_key_that_their_handler_needs_log_one_error() {
    own_process!();
    let log = Log::listen(Level::ERROR);
    let layer = once(&Store::default()).optional();
    let app = Router::new().route("/", post(async |_: PendingRecord| ())).layer(layer);

    for _ in 0..5 {
        assert_eq!(send(&app, Request::post("/"), "").await.status(), 500);
    }

    assert_eq!(log.lines("MissingLayer").len(), 1);
}

#[tokio::test]
async fn a_handler_that_fails_after_a_refused_lock_has_one_warning_for_each_route() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let handler = post(|scope: LockScope, account: String| async move {
        assert!(scope.lock(account).await.is_err());
        yield_now().await;
        StatusCode::BAD_REQUEST
    });
    let with_inner_layer = handler.clone().layer(RedlockLayer::scope_only(Redlock::in_memory()));
    let app = Router::new().route("/a", handler).route("/b", with_inner_layer);
    let app = app.layer(once(&Store::default()));

    for (number, path) in ["/a", "/b"].repeat(5).into_iter().enumerate() {
        let request = Request::post(path).header("idempotency-key", number);
        assert_eq!(send(&app, request, "").await.status(), 400);
    }

    assert_eq!(log.lines("tower_redlock::work: a handler continued").len(), 2);
}

#[tokio::test]
async fn missing_invalid_and_reused_keys_and_large_bodies_log_no_warning() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let layer = once(&Store::default()).shared_between_callers().max_request_body(4);
    let app = Work::ungated().app(layer);

    for (request, body, status) in [
        (Request::post("/"), "", 400),
        (keyed(&"k".repeat(300)), "", 400),
        (keyed("k"), "12345", 413),
        (keyed("k"), "1", 201),
        (keyed("k"), "2", 422),
    ] {
        assert_eq!(send(&app, request, body).await.status(), status);
    }

    assert_eq!(log.text(), "");
}
