//! Each stopped handler and each shed request is logged, and counted once.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::{MethodRouter, post};
use futures_util::future::join_all;
use futures_util::stream;
use http::Request;
use http::request::Parts;
use http_body_util::BodyExt;
use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};
use redlock_core::Redlock;
use redlock_tests::{Log, own_process};
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use tower_redlock::RedlockLayer;
use tower_redlock::layer::{Disconnect, Hold};
use tracing::Level;

const SECOND: Duration = Duration::from_secs(1);

fn install_recorder() -> Snapshotter {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    recorder.install().unwrap();
    snapshotter
}

/// Returns the labels and the increase of each series of this counter that has grown.
fn counted(snapshotter: &Snapshotter, name: &str) -> Vec<String> {
    let mut counted = Vec::new();
    for (key, .., value) in snapshotter.snapshot().into_vec() {
        if let DebugValue::Counter(count @ 1..) = value
            && key.key().name() == name
        {
            let labels: Vec<_> = key.key().labels().map(metrics::Label::value).collect();
            counted.push(format!("{} {count}", labels.join(" ")));
        }
    }
    counted
}

fn lock() -> RedlockLayer {
    RedlockLayer::new(Redlock::in_memory(), |_: &Parts| fastrand::u64(..).to_string())
        .name("orders")
}

/// Sends a request whose body fails, and leaves after a second.
async fn abandon(route: MethodRouter) {
    let body = Body::from_stream(stream::iter([Err::<String, _>(io::Error::other("cut"))]));
    let response = Router::new()
        .route("/orders/{id}", route)
        .oneshot(Request::post("/orders/7").body(body).unwrap());
    let _disconnected_or_answered =
        timeout(SECOND, async { response.await.unwrap().into_body().collect().await }).await;
}

#[tokio::test(start_paused = true)]
async fn a_stopped_handler_is_logged_and_counted_once_for_all_layers() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let snapshotter = install_recorder();
    let hangs = || post(pending::<()>);
    let ignores_truncation = post(async |body: Body| {
        body.collect().await.unwrap_err();
        pending::<()>().await;
    });
    let streams = post(async || Body::from_stream(stream::pending::<Result<String, Infallible>>()));
    let limited = || lock().max_hold(5 * SECOND).unwrap();
    let detached = lock().on_disconnect(Disconnect::Detach);
    let cases = [
        (hangs().layer((lock(), lock())), "abandoned", "outlived its client"),
        (ignores_truncation.layer((lock(), lock())), "cut_body", "its request body has failed"),
        (
            streams.layer((lock().hold(Hold::Body), lock().hold(Hold::Body))),
            "stream",
            "stream was stopped",
        ),
        (hangs().layer((limited(), lock())), "lost", "its lock was lost"),
        (hangs().layer((limited(), detached)), "lost", "its lock was lost"),
    ];

    for (route, reason, message) in cases {
        let before = log.lines(message).len();

        abandon(route).await;
        sleep(60 * SECOND).await;

        assert_eq!(counted(&snapshotter, "redlock_stopped_total"), [format!("orders {reason} 1")]);
        assert!(log.lines(message).len() > before, "{reason}: {}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_finishes_or_is_cancelled_is_not_counted() {
    own_process!();
    let snapshotter = install_recorder();

    abandon(post(|| sleep(5 * SECOND)).layer(lock())).await;
    abandon(post(pending::<()>).layer(lock().on_disconnect(Disconnect::Cancel))).await;
    sleep(60 * SECOND).await;

    assert_eq!(counted(&snapshotter, "redlock_stopped_total"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn shed_requests_are_counted_and_cause_one_warning_with_their_route() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let snapshotter = install_recorder();
    let route = post(pending::<()>).layer(lock());

    join_all((0..128).map(|_| abandon(route.clone()))).await;
    sleep(SECOND / 2).await;
    join_all((0..50).map(|_| abandon(route.clone()))).await;

    assert_eq!(counted(&snapshotter, "redlock_shed_total"), ["orders 50"]);
    let [warning] = &log.lines("tower_redlock")[..] else { panic!("{}", log.text()) };
    assert!(warning.contains("a route refuses new requests"), "{warning}");
    assert!(warning.contains("POST /orders/{id}"), "{warning}");
}
