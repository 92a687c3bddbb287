//! The advice for work at the end of a response stream.

use std::convert::Infallible;

use axum::{Router, body::Body, routing::post};
use futures_util::{StreamExt, stream};
use redlock_tests::{Fleet, HANG, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::{net::TcpStream, time::timeout};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;

use crate::support::{Gate, redlock_on, serve};
use crate::{keyed, send};

/// A body that sends its first chunk at once, and ends after `work`.
fn ending_with(work: impl Future<Output = ()> + Send + 'static) -> Body {
    let last = stream::once(async {
        work.await;
        "last"
    });
    Body::from_stream(stream::iter(["first"]).chain(last).map(Ok::<_, Infallible>))
}

/// Sends a request, disconnects when the response has begun, and returns the status of the retry.
async fn disconnect_and_retry(routes: Router) -> u16 {
    let fleet = Fleet::start(1).await;
    let once =
        IdempotencyLayer::new(redlock_on(&fleet), MemoryRecords::new()).shared_between_callers();
    let app = routes.layer(once.shared_between_callers());
    let mut client = TcpStream::connect(serve(app.clone()).await).await.unwrap();
    let request = "POST / HTTP/1.1\r\nhost: localhost\r\nidempotency-key: a\r\n\r\n";
    client.write_all(request.as_bytes()).await.unwrap();
    timeout(HANG, client.read_u8()).await.expect("the response begins").unwrap();
    drop(client);
    eventually(HANG, "the first request has ended", async || {
        let status = send(&app, keyed("a"), "").await.status().as_u16();
        (status != 423).then_some(status)
    })
    .await
}

#[tokio::test]
async fn a_disconnect_drops_the_work_in_a_stream_and_the_retry_does_not_repeat_it() {
    let gate = Gate::default();
    let work = gate.handler();
    let routes = Router::new().route("/", post(async move || ending_with(work())));
    assert_eq!(disconnect_and_retry(routes).await, 410);
    gate.dropped().await;
    assert_eq!(gate.finished(), 0);
}

#[tokio::test]
async fn work_that_a_stream_only_awaits_in_a_spawned_task_outlasts_a_disconnect() {
    let gate = Gate::default();
    let work = gate.handler();
    let handler = async move || {
        let task = tokio::spawn(work());
        ending_with(async { task.await.unwrap() })
    };

    assert_eq!(disconnect_and_retry(Router::new().route("/", post(handler))).await, 410);

    gate.open();
    eventually(HANG, "the work is done", async || gate.finished() == 1).await;
}
