//! Request bodies that are large, broken or slow.

use std::time::Duration;

use axum::body::{Body, Bytes};
use http::StatusCode;
use redlock_core::Redlock;
use tower::ServiceExt;
use tower_redlock::ReadBodyLayer;
use tower_redlock::idempotency::IdempotencyLayer;

use crate::support::problem;
use crate::{Store, Work, keyed, once, send};

#[tokio::test]
async fn a_request_body_that_is_too_large_or_broken_locks_nothing() {
    let work = Work::ungated();
    let redlock = Redlock::in_memory();
    redlock.close(Duration::ZERO).await;
    let layer = IdempotencyLayer::new(redlock, Store::default()).max_request_body(4);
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
    redlock.close(Duration::ZERO).await;
    let app = work.app(IdempotencyLayer::new(redlock, Store::default()));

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
