//! The warning about a handler that never looks at its `PendingRecord` under `rerun_after`.

use std::convert::Infallible;

use crate::policy::Policy::{Refuse, RerunAtOnce, SafeToRepeat};
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use axum::{Extension, Json, Router};
use futures_util::stream;
use http::{HeaderMap, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use redlock_tests::{Log, own_process};
use tower_redlock::idempotency::{EventId, HEADER, IdempotencyLayer, PendingRecord};
use tower_redlock::records::RecordId;
use tracing::Level;

use crate::policy::{Policy, WithPolicy};
use crate::{Store, is_replayed, keyed, once, send};

const WARNING: &str = "has not looked at its `PendingRecord`";

fn layer(policy: Policy) -> IdempotencyLayer {
    once(&Store::default()).shared_between_callers().with_policy(policy)
}

fn ignoring() -> MethodRouter {
    post(async || StatusCode::CREATED)
}

/// A handler that finds its record in the extensions, as a service without axum does.
fn without_extractor(respond: fn(&PendingRecord) -> Response) -> MethodRouter {
    post(move |request: Request| async move { respond(request.extensions().get().unwrap()) })
}

/// A gRPC stream, whose status is in its trailers.
fn grpc_stream(status: &'static str) -> MethodRouter {
    post(move || async move {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", status.parse().unwrap());
        let frames = stream::iter([Ok::<_, Infallible>(Frame::trailers(trailers))]);
        ([("content-type", "application/grpc")], Body::new(StreamBody::new(frames)))
    })
}

/// Sends two new requests that get this status, and returns the number of warnings about them.
async fn warnings_of(log: &Log, route: MethodRouter, status: u16) -> usize {
    let before = log.lines(WARNING).len();
    let app = Router::new().route("/", route);
    for key in ["a", "b"] {
        assert_eq!(send(&app, keyed(key), "").await.status(), status);
    }
    log.lines(WARNING).len() - before
}

#[tokio::test]
async fn a_handler_that_ignores_its_record_is_logged_once_for_each_route() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app = Router::new()
        .route("/careful", post(async |_: PendingRecord| StatusCode::CREATED))
        .route("/transfers/{id}", ignoring())
        .route("/refunds", ignoring())
        .layer(layer(RerunAtOnce));

    for (path, key, replayed, warnings) in [
        ("/careful", "s3cret", false, 0),
        ("/transfers/1", "s3cret", false, 1),
        ("/transfers/1", "s3cret", true, 1),
        ("/transfers/1", "other", false, 1),
        ("/transfers/2", "s3cret", false, 1),
        ("/refunds", "s3cret", false, 2),
    ] {
        let response = send(&app, keyed(key).uri(path), "").await;
        assert_eq!(response.status(), 201);
        assert_eq!(is_replayed(&response), replayed);
        assert_eq!(log.text().lines().count(), warnings, "{path}: {}", log.text());
    }

    let warnings = log.lines(WARNING);
    assert!(warnings[0].contains("/transfers/{id}"), "{warnings:?}");
    assert!(warnings[0].contains("`PendingRecord::is_rerun`"), "{warnings:?}");
    assert!(warnings[1].contains("/refunds"), "{warnings:?}");
    assert!(!log.text().contains("s3cret"));
}

#[tokio::test]
async fn each_kind_of_success_without_a_look_at_the_record_is_logged() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let passing = || layer(RerunAtOnce);

    let with_id = post(async |_: Extension<RecordId>| ());
    let two_layers = (passing().service("outer"), passing());

    for (case, route, status) in [
        ("only the id", with_id.layer(passing()), 200),
        ("no call", without_extractor(|_| Response::default()).layer(passing()), 200),
        ("optional key", ignoring().layer(passing().optional()), 201),
        ("not stored", ignoring().layer(passing().record_if(|_| false)), 201),
        ("gRPC", grpc_stream("0").layer(passing()), 200),
        ("two layers, one warning", ignoring().layer(two_layers), 201),
    ] {
        assert_eq!(warnings_of(&log, route, status).await, 1, "{case}");
    }
}

#[tokio::test]
async fn a_handler_that_takes_its_record_or_calls_a_method_of_it_is_not_logged() {
    own_process!();
    let log = Log::listen(Level::WARN);
    for (case, route) in [
        ("argument", post(async |_: PendingRecord| ())),
        ("optional argument", post(async |_: Option<PendingRecord>| ())),
        ("id", without_extractor(|record| Response::new(record.id().to_string().into()))),
        (
            "unfinished_since",
            without_extractor(|record| {
                assert_eq!(record.unfinished_since(), None);
                Response::default()
            }),
        ),
        ("begin_work", without_extractor(|record| record.begin_work().finish(Response::default()))),
        ("discard", without_extractor(|record| record.discard(Response::default()))),
        ("unfinished", without_extractor(|record| record.leave_unfinished(Response::default()))),
    ] {
        assert_eq!(warnings_of(&log, route.layer(layer(RerunAtOnce)), 200).await, 0, "{case}");
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_handler_that_only_saves_its_record_in_a_transaction_is_not_logged() {
    use tower_redlock::records::SqlRecords;

    own_process!();
    let log = Log::listen(Level::WARN);
    let pool = sqlx::SqlitePool::connect("sqlite::memory:").await.unwrap();
    let records = SqlRecords::from_pool(pool.clone());
    records.create_table().await.unwrap();
    let handler = move |Extension(record): Extension<PendingRecord>| async move {
        let mut transaction = pool.begin().await.unwrap();
        let saved = record.save_in(&mut transaction, Response::new(Body::empty())).await.unwrap();
        transaction.commit().await.unwrap();
        saved
    };
    let layer = IdempotencyLayer::new(redlock_core::Redlock::in_memory(), records)
        .shared_between_callers()
        .with_policy(RerunAtOnce);

    assert_eq!(warnings_of(&log, post(handler).layer(layer), 200).await, 0);
}

#[tokio::test]
async fn webhooks_and_the_other_policies_need_no_look_at_the_record() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let webhooks = once(&Store::default()).webhooks(EventId::header(HEADER));
    for layer in [webhooks, layer(Refuse), layer(SafeToRepeat)] {
        assert_eq!(warnings_of(&log, ignoring().layer(layer), 201).await, 0);
    }

    let app = Router::new().route("/", ignoring()).layer(layer(RerunAtOnce).optional());
    assert_eq!(send(&app, Request::post("/"), "").await.status(), 201);
    assert_eq!(log.text(), "");
}

#[tokio::test]
async fn an_outer_layer_leaves_the_warning_to_the_layer_inside_of_it() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let careful = || post(async |_: PendingRecord| StatusCode::CREATED);
    let outer = || layer(RerunAtOnce).service("outer");

    let inner = layer(RerunAtOnce);
    let twice = outer();

    for (case, route) in [
        ("inner layer handles", careful().layer((outer(), inner.clone()))),
        ("inner layer replays", careful().layer((outer(), inner))),
        ("inner layer excludes", careful().layer((outer(), layer(Refuse).record_if(|_| false)))),
        ("inner layer refuses retries", ignoring().layer((outer(), layer(Refuse)))),
        ("one layer twice", careful().layer((twice.clone(), twice))),
    ] {
        assert_eq!(warnings_of(&log, route, 201).await, 0, "{case}");
    }
}

#[tokio::test]
async fn an_error_before_the_handler_is_not_logged() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let refusing = |status: StatusCode| {
        ignoring().layer(from_fn(move |_: Request, _: Next| async move { status }))
    };

    for (route, status) in [
        (post(async |_: Json<u64>| ()), 415),
        (refusing(StatusCode::SEE_OTHER), 303),
        (refusing(StatusCode::UNAUTHORIZED), 401),
        (refusing(StatusCode::SERVICE_UNAVAILABLE), 503),
        (grpc_stream("16"), 200),
    ] {
        assert_eq!(warnings_of(&log, route.layer(layer(RerunAtOnce)), status).await, 0);
    }
}
