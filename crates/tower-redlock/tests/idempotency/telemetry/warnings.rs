//! The warnings about mistakes in the use of `IdempotencyLayer`.

use std::time::Duration;

use axum::Router;
use axum::routing::post;
use http::request::Parts;
use http::{HeaderName, Method, Request, StatusCode};
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, Log, own_process};
use tower_redlock::idempotency::{EventId, IdempotencyLayer, MemoryRecords, Unfinished};
use tracing::Level;

use crate::callers::default_callers::interrupt;
use crate::support::send;
use crate::{Store, Work, is_replayed, keyed, once};

#[tokio::test]
async fn records_in_memory_beside_real_lock_servers_are_logged_once() {
    own_process!();
    let log = Log::listen(Level::INFO);

    // Without a runtime, it does not connect.
    let on_servers = || Redlock::new(Config::servers(["redis://127.0.0.1:1"]).build().unwrap());
    let on_servers = std::thread::spawn(on_servers).join().unwrap();
    for (redlock, warnings) in [(Redlock::in_memory(), 0), (on_servers.clone(), 1), (on_servers, 1)]
    {
        let _layer = IdempotencyLayer::new(redlock, MemoryRecords::new());
        assert_eq!(log.text().matches("`RedisRecords` in production").count(), warnings);
    }
}

#[tokio::test]
async fn a_layer_that_the_layer_of_its_router_overrules_is_logged_once_for_each_route() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let by_user = || once(&Store::default()).caller(|_: &Parts| "alice");
    let fails = || post(async || StatusCode::INTERNAL_SERVER_ERROR);
    let only_successes = by_user()
        .record_if(|response| response.status.as_u16() < 400)
        .on_unfinished(Unfinished::Rerun);
    let app = Router::new()
        .route("/pay/{card}", fails().layer(by_user()))
        .nest("/api", Router::new().route("/refund", fails().layer(by_user())))
        .route("/comment", fails())
        .fallback(fails().layer(by_user()))
        .layer(only_successes);

    for path in ["/pay/s3cret", "/pay/s3cret2", "/api/refund", "/comment", "/s3cret", "/s3cret2"] {
        for _ in 0..2 {
            let response = send(app.clone(), keyed("k").uri(path)).await;
            assert_eq!(response.status(), 500);
            assert!(!is_replayed(&response), "the outer layer decides");
        }
    }

    let lines = log.lines(" tower_redlock::idempotency::entries::matching: ");
    let routes: Vec<_> = lines.iter().map(|line| line.split(" route=").nth(1)).collect();
    assert_eq!(routes, [Some("\"/pay/{card}\""), Some("\"/api/refund\""), None]);
    assert!(!log.text().contains("s3cret"), "{}", log.text());
}

#[tokio::test]
async fn the_first_unsafe_request_whose_key_has_no_effect_is_logged() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app = Work::ungated().app(once(&Store::default()));

    for (request, warnings) in [
        (keyed("k").method("GET"), 0),
        (Request::put("/"), 0),
        (keyed("k").method("PUT"), 1),
        (keyed("k").method("DELETE"), 1),
    ] {
        assert_eq!(send(app.clone(), request).await.status(), 201);
        assert_eq!(log.lines("`IdempotencyLayer::methods`").len(), warnings);
    }
    assert!(log.text().contains("method=PUT"), "{}", log.text());
}

#[tokio::test]
async fn a_layer_that_keeps_responses_for_less_than_a_second_warns_once_and_handles_requests() {
    own_process!();
    let second = Duration::from_secs(1);

    for (keep_for, warnings) in
        [(Duration::ZERO, 1), (Duration::from_millis(999), 1), (second, 0), (Duration::MAX, 0)]
    {
        let log = Log::listen(Level::WARN);
        // Only the last value counts.
        let layer = once(&Store::default()).keep_for(Duration::ZERO).keep_for(keep_for);
        let work = Work::ungated();

        for key in ["a", "b"] {
            assert_eq!(send(work.app(layer.clone()), keyed(key)).await.status(), 201);
        }

        let lines = log.lines("`keep_for`");
        assert_eq!(lines.len(), warnings, "{keep_for:?}: {}", log.text());
        assert!(lines.iter().all(|line| line.contains("`Duration::MAX`")), "{lines:?}");
    }
}

#[tokio::test]
async fn an_interrupted_request_is_logged_once_however_often_it_is_repeated() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app =
        Work::ungated().app(once(&Store::default()).lock(|lock| Ok(lock.wait(HANG))).unwrap());

    for (key, warnings) in [("a", 1), ("b", 2)] {
        interrupt(&app, keyed(key)).await;
        for _ in 0..3 {
            assert_eq!(send(app.clone(), keyed(key)).await.status(), 409);
        }
        assert_eq!(log.lines("was interrupted").len(), warnings);
    }
}

#[tokio::test]
async fn responses_that_are_too_large_are_logged_once_for_each_route() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app = Work::ungated().app(once(&Store::default()).max_response_body(0));
    for (path, key, warnings) in [("/", "a", 1), ("/", "b", 1), ("/other", "c", 2)] {
        send(app.clone(), keyed(key).uri(path)).await;
        assert_eq!(log.lines("`max_response_body`").len(), warnings, "{key}");
    }
}

#[tokio::test]
async fn an_ignored_key_in_another_header_is_logged_once_with_the_name_of_that_header() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let layer = || once(&Store::default());

    let name = HeaderName::from_static;
    for (layer, header, expected) in [
        (layer().key_field("id"), "id", 0),
        (layer().key_header(name("x-put")).methods([Method::POST, Method::PUT]), "x-put", 0),
        (layer().key_header(name("x-order")), "x-order", 1),
        (layer().webhooks(EventId::header(name("webhook-id"))), "webhook-id", 1),
        (layer().key_field("id"), "Idempotency-Key", 1),
    ] {
        let warnings = || log.lines("`IdempotencyLayer::methods`");
        let app = Work::ungated().app(layer);
        let before = warnings().len();

        send(app.clone(), Request::put("/")).await;
        for method in ["GET", "POST"] {
            send(app.clone(), Request::builder().method(method).header(header, "s3cret")).await;
        }
        assert_eq!(warnings().len(), before, "{header}");

        for _ in 0..2 {
            send(app.clone(), Request::put("/").header(header, "s3cret")).await;
        }
        assert_eq!(warnings().len(), before + expected, "{header}");
        assert!(warnings()[before..].iter().all(|line| line.contains(header)), "{}", log.text());
    }

    assert!(!log.text().contains("s3cret"));
}

#[tokio::test]
async fn the_first_key_that_is_an_unset_variable_is_logged() {
    own_process!();
    let log = Log::listen(Level::WARN);
    for (key, warnings) in [("nullable", 0), ("undefined", 1), ("null", 2), ("None", 3)] {
        let app = Work::ungated().app(once(&Store::default()));

        send(app.clone(), keyed(key)).await;
        let retry = send(app, keyed(key)).await;

        assert_eq!(retry.status(), 201);
        assert_eq!(log.lines("an unset variable").len(), warnings, "{key}");
    }
}
