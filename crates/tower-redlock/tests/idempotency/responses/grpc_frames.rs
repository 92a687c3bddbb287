//! Where a replay has its gRPC status. The tests read frames, because tonic's client also accepts a
//! status before a message, which other clients refuse.

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use axum::routing::post;
use http::{HeaderMap, HeaderName, StatusCode};
use http_body_util::{BodyExt, Full};
use tower_redlock::idempotency::{LockedAttempt, PendingRecord};
use tower_redlock::records::{Record, RecordStore, WriteResult};

use crate::{Store, is_replayed, keyed, once, send};

const GRPC: &str = "application/grpc";
const MESSAGE: &str = "\0\0\0\0\x06\n\x04paid";

type Fields<'a> = &'a [(&'static str, &'static str)];

const OK: Fields<'_> = &[("grpc-status", "0")];
const FAILED: Fields<'_> =
    &[("grpc-status", "9"), ("grpc-message", "declined"), ("grpc-status-details-bin", "CAk")];

fn fields(fields: Fields<'_>) -> HeaderMap {
    let parse =
        |&(name, value): &(_, &str)| (HeaderName::from_static(name), value.parse().unwrap());
    fields.iter().map(parse).collect()
}

fn response<B>(content_type: &str, headers: Fields<'_>, body: B) -> Response<B> {
    let mut response = Response::new(body);
    *response.headers_mut() = fields(headers);
    response.headers_mut().insert("content-type", content_type.parse().unwrap());
    response
}

fn with_trailers(message: &'static str, trailers: Fields<'_>) -> Body {
    let trailers = fields(trailers);
    Body::new(Full::from(message).with_trailers(async { Some(Ok(trailers)) }))
}

/// Asserts the `grpc-` headers, the data and the trailers of a response.
async fn assert_frames(response: Response, headers: Fields<'_>, data: &str, trailers: Fields<'_>) {
    let (parts, body) = response.into_parts();
    let grpc = parts.headers.iter().filter(|(name, _)| name.as_str().starts_with("grpc-"));
    let grpc: HeaderMap = grpc.map(|(name, value)| (name.clone(), value.clone())).collect();
    let body = body.collect().await.unwrap();
    let trailers = Some(fields(trailers)).filter(|trailers| !trailers.is_empty());

    assert_eq!(grpc, fields(headers));
    assert_eq!(body.trailers(), trailers.as_ref());
    assert_eq!(body.to_bytes(), data);
}

async fn call(app: &Router, content_type: &str) -> Response {
    send(app, keyed("k").header("content-type", content_type), "").await
}

/// Interrupts a call, lets `recover` store its outcome, and returns the replay.
async fn replay_after(
    content_type: &str,
    recover: impl AsyncFnOnce(LockedAttempt, Store) -> WriteResult,
) -> Response {
    let store = Store::default();
    let layer = once(&store);
    let recovery = layer.recovery();
    let fails = async |record: PendingRecord| record.leave_unfinished(Response::new(Body::empty()));
    let app = Router::new().route("/", post(fails)).layer(layer);

    call(&app, content_type).await;
    let (id, _) = recovery.unfinished(1).await.unwrap()[0];
    let locked = recovery.lock(&id).await.unwrap().unwrap();
    assert_eq!(recover(locked, store).await, WriteResult::Stored);

    let replay = call(&app, content_type).await;
    assert!(is_replayed(&replay));
    replay
}

async fn replay_of(content_type: &str, stored: Response<&'static str>) -> Response {
    replay_after(content_type, async |locked, _| locked.complete(stored).await.unwrap()).await
}

#[tokio::test(start_paused = true)]
async fn a_completed_call_has_its_status_after_its_message() {
    for content_type in [GRPC, "application/grpc+proto", "application/grpc;charset=utf-8"] {
        for status in [OK, FAILED] {
            let replay = replay_of(content_type, response(content_type, status, MESSAGE)).await;

            assert!(!replay.headers().contains_key("content-length"));
            assert_frames(replay, &[], MESSAGE, status).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_other_headers_of_a_completed_call_stay_before_its_message() {
    let headers = [("grpc-status", "0"), ("grpc-encoding", "identity"), ("receipt", "7")];

    let replay = replay_of(GRPC, response(GRPC, &headers, MESSAGE)).await;

    assert_eq!(replay.headers()["receipt"], "7");
    assert_frames(replay, &[("grpc-encoding", "identity")], MESSAGE, OK).await;
}

#[tokio::test(start_paused = true)]
async fn a_status_that_any_version_has_stored_in_the_headers_follows_the_message() {
    let replay = replay_after(GRPC, async |locked, store| {
        let (id, attempt) = store.unfinished(1).await.unwrap()[0];
        let headers = response(GRPC, OK, ()).headers().clone();
        let body = Some(MESSAGE.into());
        let record = Record::new(attempt.fingerprint, StatusCode::OK, headers, body, u64::MAX);
        store.save(&id, record, locked.lease().fencing_token()).await.unwrap()
    });

    assert_frames(replay.await, &[], MESSAGE, OK).await;
}

#[tokio::test(start_paused = true)]
async fn a_replay_invents_no_status() {
    for headers in [&[][..], &[("grpc-message", "paid")]] {
        let replay = replay_of(GRPC, response(GRPC, headers, MESSAGE)).await;

        assert_frames(replay, headers, MESSAGE, &[]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_replay_without_a_message_has_only_headers() {
    for status in [OK, FAILED] {
        let replay = replay_of(GRPC, response(GRPC, status, "")).await;

        assert_frames(replay, status, "", &[]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_replay_with_trailers_is_not_changed() {
    for headers in [&[][..], OK] {
        let stored = response(GRPC, headers, with_trailers(MESSAGE, FAILED));

        let replay =
            replay_after(GRPC, async |locked, _| locked.complete_with(stored).await.unwrap());

        assert_frames(replay.await, headers, MESSAGE, FAILED).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_replay_of_grpc_web_or_plain_http_gets_no_trailers() {
    for (request, stored) in [
        ("application/grpc-web", "application/grpc-web"),
        ("application/grpc-web+proto", "application/grpc-web+proto"),
        ("application/grpc-web-text", "application/grpc-web-text"),
        ("application/grpc-web", GRPC),
        (GRPC, "application/grpc-web"),
        ("application/json", "application/json"),
    ] {
        let replay = replay_of(request, response(stored, OK, MESSAGE)).await;

        assert_frames(replay, OK, MESSAGE, &[]).await;
    }
}

#[cfg(feature = "sqlite")]
mod save_in {
    use redlock_core::Redlock;
    use sqlx::any::AnyPoolOptions;
    use tower_redlock::idempotency::IdempotencyLayer;
    use tower_redlock::records::SqlRecords;

    use super::*;

    /// Returns the replay and the first response of a handler that saves its response itself.
    async fn responses(response: fn() -> Response) -> [Response; 2] {
        sqlx::any::install_default_drivers();
        let options = AnyPoolOptions::new().max_connections(1);
        let pool = options.connect("sqlite::memory:").await.unwrap();
        let records = SqlRecords::new(pool.clone());
        records.create_table().await.unwrap();
        let pay = async move |record: PendingRecord| {
            let mut transaction = pool.begin().await.unwrap();
            let response = record.save_in(&mut transaction, response()).await.unwrap();
            transaction.commit().await.unwrap();
            response
        };
        let layer = IdempotencyLayer::new(Redlock::in_memory(), records).shared_between_callers();
        let app = Router::new().route("/", post(pay)).layer(layer);

        let first = call(&app, GRPC).await;
        let replay = call(&app, GRPC).await;
        assert!(is_replayed(&replay));
        [replay, first]
    }

    #[tokio::test]
    async fn a_saved_status_in_the_headers_follows_the_message() {
        for sent in responses(|| response(GRPC, OK, Body::from(MESSAGE))).await {
            assert!(!sent.headers().contains_key("content-length"));
            assert_frames(sent, &[], MESSAGE, OK).await;
        }
    }

    #[tokio::test]
    async fn a_saved_status_in_the_trailers_is_not_lost() {
        for sent in responses(|| response(GRPC, &[], with_trailers(MESSAGE, FAILED))).await {
            assert_frames(sent, &[], MESSAGE, FAILED).await;
        }
    }

    #[tokio::test]
    async fn a_saved_status_without_a_message_stays_in_the_headers() {
        for sent in responses(|| response(GRPC, FAILED, Body::empty())).await {
            assert_frames(sent, FAILED, "", &[]).await;
        }
    }
}
