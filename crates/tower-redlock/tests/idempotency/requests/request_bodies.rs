//! Request bodies that are large, broken or slow.

use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::any;
use http::{Request, StatusCode, Version};
use http_body_util::{BodyExt, Limited};
use redlock_core::Redlock;
use tower::util::MapRequestLayer;
use tower::{Layer, ServiceBuilder, ServiceExt};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::read_body::ReadBodyLayer;
use tower_redlock::{RedlockLayer, key};

use crate::support::problem;
use crate::{Store, Work, keyed, once, send};

#[tokio::test]
async fn a_request_body_that_is_too_large_or_broken_locks_nothing() {
    let work = Work::ungated();
    let redlock = Redlock::in_memory();
    redlock.shutdown(Duration::ZERO).await;
    let layer = IdempotencyLayer::new(redlock, Store::default())
        .shared_between_callers()
        .max_request_body(4);
    let app = work.app(layer);

    let large = send(&app, keyed("k"), "12345").await;
    assert_eq!(large.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(problem(large).await["type"], "https://docs.rs/tower-redlock/#bad-body");

    let pieces = [Ok(Bytes::from_static(b"1")), Err(std::io::Error::other("cut"))];
    let broken = Body::from_stream(futures_util::stream::iter(pieces));
    assert_eq!(send(&app, keyed("k"), broken).await.status(), StatusCode::BAD_REQUEST);
    // A valid body needs the lock, and the lock service is closed.
    assert_eq!(send(&app, keyed("k"), "1234").await.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(work.times(), 0);
}

/// A body without a known length, as a chunked upload has.
fn chunked(data: &'static str) -> Body {
    Body::from_stream(futures_util::stream::iter([Ok::<_, std::io::Error>(data)]))
}

/// Limits the body to four bytes, as `RequestBodyLimitLayer` of `tower-http` does.
fn limited(request: Request<Body>) -> Request<Limited<Body>> {
    request.map(|body| Limited::new(body, 4))
}

/// A body that fails after its first byte.
fn truncated() -> Body {
    let pieces = [Ok("1"), Err(std::io::Error::other("cut"))];
    Body::from_stream(futures_util::stream::iter(pieces))
}

#[tokio::test]
async fn an_upload_above_an_outer_limit_is_413_whether_or_not_it_is_recorded() {
    let once = || once(&Store::default()).optional();
    let lock = || RedlockLayer::new(Redlock::in_memory(), key::path());
    let upload = Router::new().route("/", any(|_: Bytes| async {}));
    let both = ServiceBuilder::new().layer(once()).layer(lock());
    let stacks = [
        ("one layer", upload.clone().layer(once())),
        ("two layers", upload.clone().layer(once()).layer(once().service("outer"))),
        ("a lock inside", upload.clone().layer(lock()).layer(once())),
        ("a lock outside", upload.clone().layer(once()).layer(lock())),
        ("one builder", upload.layer(both)),
    ];

    for (stack, app) in stacks {
        let app = app.layer(MapRequestLayer::new(limited));
        for (version, key) in [(Version::HTTP_11, "a"), (Version::HTTP_2, "b")] {
            let request = |kind| match kind {
                "another method" => Request::put("/").version(version),
                "no key" => Request::post("/").version(version),
                _ => keyed(key).version(version),
            };
            for kind in ["another method", "no key", "recorded"] {
                let large = send(&app, request(kind), chunked("12345")).await;
                let broken = send(&app, request(kind), truncated()).await;
                let small = send(&app, request(kind), chunked("1234")).await;

                let case = format!("{stack}, {kind}, {version:?}");
                assert_eq!(large.status(), StatusCode::PAYLOAD_TOO_LARGE, "{case}");
                assert_eq!(broken.status(), StatusCode::BAD_REQUEST, "{case}");
                assert_eq!(small.status(), StatusCode::OK, "{case}");
            }
        }
    }
}

#[tokio::test]
async fn unlike_a_request_body_a_response_body_keeps_the_type_of_its_error() {
    let download = Router::new().route("/", any(|| async { truncated() }));
    let service = once(&Store::default()).layer(download);

    for request in [Request::put("/"), keyed("k")] {
        let request = request.body(Body::empty()).unwrap();
        let response = service.clone().oneshot(request).await.unwrap();
        let error = response.into_body().collect().await.unwrap_err();
        assert!(error.is::<axum::Error>(), "{error:?}");
    }
}

/// An endless body that yields one byte every four seconds.
fn trickle() -> Body {
    let bytes = futures_util::stream::unfold((), |()| async {
        tokio::time::sleep(Duration::from_secs(4)).await;
        Some((Ok::<_, std::io::Error>(Bytes::from_static(b"1")), ()))
    });
    Body::from_stream(bytes)
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_body_is_408_after_ten_seconds_and_locks_nothing() {
    let work = Work::ungated();
    let redlock = Redlock::in_memory();
    redlock.shutdown(Duration::ZERO).await;
    let app = work.app(IdempotencyLayer::new(redlock, Store::default()).shared_between_callers());

    let start = tokio::time::Instant::now();
    let late = send(&app, keyed("k"), trickle()).await;
    assert_eq!(late.status(), StatusCode::REQUEST_TIMEOUT);
    assert_eq!(start.elapsed().as_secs(), 10);

    let problem = problem(late).await;
    assert_eq!(problem["type"], "https://docs.rs/tower-redlock/#bad-body");
    assert_eq!(problem["detail"], "the body of the request did not arrive within 10s");
    assert_eq!(work.times(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_body_is_accepted_without_a_time_limit() {
    let slow =
        || Body::from_stream(futures_util::StreamExt::take(trickle().into_data_stream(), 20));
    for (wait, status) in [(Duration::MAX, 201), (Duration::from_secs(79), 408)] {
        let app = Work::ungated().app(once(&Store::default()).max_request_wait(wait));
        let request = keyed("k").body(slow()).unwrap();
        assert_eq!(app.oneshot(request).await.unwrap().status().as_u16(), status);
    }
}

#[tokio::test(start_paused = true)]
async fn the_time_limit_does_not_apply_to_a_body_that_read_body_layer_has_read() {
    let app = Work::ungated().app(once(&Store::default()).max_request_wait(Duration::ZERO));
    let app = app.layer(ReadBodyLayer::new(100, Duration::from_secs(100)));
    let slow = Body::from_stream(futures_util::StreamExt::take(trickle().into_data_stream(), 5));
    assert_eq!(send(&app, keyed("k"), slow).await.status(), StatusCode::CREATED);
}
