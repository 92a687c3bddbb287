//! The `Idempotency-Key` header, and which requests need one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::routing::{any, get};
use http::{Method, Request, StatusCode};
use redlock_core::{Key, Redlock};
use tower_redlock::LockScope;
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer};
use tower_redlock::records::RecordId;

use crate::support::{problem, text};
use crate::{Store, Work, is_replayed, keyed, once, send};

#[tokio::test]
async fn a_key_is_the_same_with_quotes_and_parameters_and_without() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()));

    let first = send(&app, keyed("\"k-1\""), "").await;
    let again = send(&app, keyed("k-1"), "").await;

    assert!(!is_replayed(&first));
    assert!(is_replayed(&again));
    assert!(is_replayed(&send(&app, keyed("\"k-1\"; a=1;b=\"2\""), "").await));
    assert_eq!(text(first).await, "1");
    assert_eq!(text(again).await, "1");
    assert_eq!(work.times(), 1);
}

#[tokio::test]
async fn a_request_without_a_key_is_400_or_handled_each_time() {
    let work = Work::ungated();
    let store = Store::default();

    let refused = send(&work.app(once(&store)), Request::post("/"), "").await;
    assert_eq!(refused.status(), StatusCode::BAD_REQUEST);
    assert_eq!(
        problem(refused).await["type"],
        "https://docs.rs/tower-redlock/#bad-idempotency-key"
    );
    assert_eq!(work.times(), 0);

    let app = work.app(once(&store).optional());
    for number in 1..=2 {
        let answer = send(&app, Request::post("/"), "").await;
        assert!(!answer.headers().contains_key(EXPIRES_IN));
        assert_eq!(answer.status(), StatusCode::CREATED);
        assert_eq!(work.times(), number);
    }
}

#[tokio::test]
async fn an_invalid_key_is_400() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()));

    for key in ["", "\"", "a b", &"k".repeat(256)] {
        assert_eq!(send(&app, keyed(key), "").await.status(), StatusCode::BAD_REQUEST, "{key}");
    }

    let twice = keyed("a").header("idempotency-key", "b");
    assert_eq!(send(&app, twice, "").await.status(), StatusCode::BAD_REQUEST);

    let app = work.app(once(&Store::default()).min_key_len(4));
    let short = problem(send(&app, keyed("\"abc\""), "").await).await;
    assert_eq!(short["detail"], "`Idempotency-Key` has 3 characters; send 4 or more");
    assert_eq!(work.times(), 0);
    assert_eq!(send(&app, keyed("abcd"), "").await.status(), StatusCode::CREATED);
}

#[tokio::test]
async fn idempotent_methods_need_no_key() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()));

    for method in [Method::GET, Method::PUT, Method::DELETE] {
        let request = Request::builder().method(method).uri("/");
        assert_eq!(send(&app, request, "").await.status(), StatusCode::CREATED);
    }
    let puts = work.app(once(&Store::default()).methods([Method::PUT]));

    assert_eq!(send(&puts, Request::put("/"), "").await.status(), StatusCode::BAD_REQUEST);
    assert_eq!(send(&puts, Request::post("/"), "").await.status(), StatusCode::CREATED);
    assert_eq!(work.times(), 4);
}

#[tokio::test]
async fn only_its_own_handler_keeps_a_head_from_repeating_the_work_of_a_get() {
    for (methods, has_own_handler, expected_runs) in [
        (vec![Method::GET], false, 3),
        (vec![Method::GET, Method::HEAD], false, 2),
        (vec![Method::GET], true, 1),
    ] {
        let runs = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&runs);
        let mut route = get(async move || counter.fetch_add(1, Ordering::SeqCst).to_string());
        if has_own_handler {
            route = route.head(async || ());
        }
        let app = Router::new().route("/", route).layer(once(&Store::default()).methods(methods));

        for method in [Method::HEAD, Method::HEAD, Method::GET, Method::GET] {
            assert_eq!(send(&app, keyed("k").method(method), "").await.status(), StatusCode::OK);
        }

        assert_eq!(runs.load(Ordering::SeqCst), expected_runs);
    }
}

#[tokio::test]
async fn lock_keys_and_record_ids_do_not_contain_the_idempotency_key() {
    let redlock = Redlock::in_memory();
    let seen: Arc<parking_lot::Mutex<Option<(Key, RecordId)>>> = Arc::default();
    let see = Arc::clone(&seen);
    let handler = move |scope: LockScope, id: axum::Extension<RecordId>| async move {
        *see.lock() = Some((scope.leases().pop().unwrap().key().clone(), id.0));
    };
    let layer = IdempotencyLayer::new(redlock, Store::default()).caller(|_: &_| "acme");
    let app = Router::new().route("/", any(handler)).layer(layer);

    send(&app, keyed("very-secret"), "").await;
    let (key, id) = seen.lock().take().unwrap();

    let shown = format!("{} {id} {id:?}", key.as_bytes().escape_ascii());
    assert!(!shown.contains("secret") && !shown.contains("acme"), "{shown}");
    assert!(shown.starts_with(&format!("idempotency:{id}")), "{shown}");
}
