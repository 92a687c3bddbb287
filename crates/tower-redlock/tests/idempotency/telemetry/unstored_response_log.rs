//! The log events of responses that are not stored.

use std::convert::Infallible;
use std::future::ready;
use std::io;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use futures_util::stream;
use http::{Request, Response};
use redlock_core::Redlock;
use redlock_tests::{Log, own_process};
use tower::{Layer, ServiceExt, service_fn};
use tower_redlock::idempotency::IdempotencyLayer;
use tracing::Level;

use crate::test_store::TestStore;

#[tokio::test(start_paused = true)]
async fn each_response_that_is_not_stored_is_logged_with_the_next_step_and_without_the_key() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let failing = TestStore { save_fails: true.into(), ..TestStore::default() };
    let superseded = TestStore { save_is_superseded: true.into(), ..TestStore::default() };
    let refusing =
        TestStore { begin_fails: true.into(), abort_fails: true.into(), ..TestStore::default() };
    let recover = "then run `IdempotencyLayer::recovery`";

    for (store, status, expected) in [
        (refusing, 503, ["WARN", "did not save the outcome of this request", recover]),
        (failing, 200, ["WARN", "did not save the outcome of this request", recover]),
        (superseded, 200, ["WARN", "stored already", "check whether the work was done twice"]),
    ] {
        let earlier = log.text().len();
        let layer = IdempotencyLayer::new(Redlock::in_memory(), store).shared_between_callers();
        let app = Router::new().route("/", post(async || "done")).layer(layer.clone());
        let request = Request::post("/").header("idempotency-key", "very-secret");

        let response = app.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status(), status);

        layer.detached().finished().await;
        let text = log.text().split_off(earlier);
        assert!(expected.iter().all(|part| text.contains(part)), "{text}");
        assert!(!text.contains("very-secret"), "{text}");
    }

    let large = || Body::from("12345");
    let endless = || Body::from_stream(stream::pending::<io::Result<&str>>());
    let truncated = || Body::from_stream(stream::iter([Ok("1"), Err(io::Error::other("cut"))]));
    let bodies: [(fn() -> Body, _); 3] =
        [(large, None), (endless, None), (truncated, Some("error=cut"))];

    for (body, error) in bodies {
        let earlier = log.text().len();
        let service =
            service_fn(move |_: Request<_>| ready(Ok::<_, Infallible>(Response::new(body()))));
        let layer = IdempotencyLayer::new(Redlock::in_memory(), TestStore::default())
            .shared_between_callers();
        let request = Request::post("/").header("idempotency-key", "very-secret");
        let request = request.body(Body::empty()).unwrap();

        layer.max_response_body(4).layer(service).oneshot(request).await.unwrap();

        let text = log.text().split_off(earlier);
        for part in ["WARN", "status=200", "get a 410"].into_iter().chain(error) {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(!text.contains("very-secret"), "{text}");
    }
}
