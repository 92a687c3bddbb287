//! The guide's limits for a large upload on a slow connection.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use futures_util::{StreamExt, stream};
use redlock_tests::assert_printed;
use tokio::time::sleep;
use tower_redlock::idempotency::IdempotencyLayer;

use super::status_of;
use crate::{Store, keyed};

fn once() -> IdempotencyLayer {
    crate::once(&Store::default()).shared_between_callers()
}

#[rustfmt::skip]
fn for_uploads(once: IdempotencyLayer) -> IdempotencyLayer {
    // The recipe begins.
    let once = once
        .max_request_body(20 << 20) // 20 MiB
        .max_request_wait(Duration::from_secs(120));
    // The recipe ends.
    once
}

/// An upload of 100 kB a second.
fn upload(seconds: usize) -> Body {
    Body::from_stream(stream::iter(0..seconds).then(async |_| {
        sleep(Duration::from_secs(1)).await;
        Ok::<_, Infallible>(vec![0; 100_000])
    }))
}

#[test]
fn the_guide_has_the_code_that_is_tested() {
    let guide = include_str!("../../../../../docs/integrate/existing-application.md");
    assert_printed(guide, include_str!("uploads.rs"));
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_takes_over_ten_seconds_needs_the_limits_of_the_guide() {
    for (once, seconds, expected) in
        [(once(), 9, 200), (once(), 11, 408), (for_uploads(once()), 100, 200)]
    {
        let app = Router::new().route("/", post(async || ()).route_layer(once));

        let status = status_of(&app, keyed("k"), upload(seconds)).await;

        assert_eq!(status, Some(expected), "{seconds} s");
    }
}
