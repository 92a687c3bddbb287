//! `finish_within` of two layers around one handler.

use std::time::Duration;

use axum::Router;
use axum::routing::{MethodRouter, post};
use http::{Request, request::Parts};
use redlock_core::Redlock;
use tokio::time::sleep;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockScope, RedlockLayer};

use crate::support::send;

const SHORT: Duration = Duration::from_secs(3);
const WORK: Duration = Duration::from_secs(5);
const LONG: Duration = Duration::from_secs(60);

fn work() -> MethodRouter {
    post(async |scope: LockScope| {
        scope.lock("of the handler").await.unwrap();
        sleep(WORK).await;
    })
}

fn keyed(limit: Duration) -> RedlockLayer {
    RedlockLayer::new(Redlock::in_memory(), |_: &Parts| "account").finish_within(limit).unwrap()
}

fn scope_only(limit: Duration) -> RedlockLayer {
    RedlockLayer::scope_only(Redlock::in_memory()).finish_within(limit).unwrap()
}

fn once(limit: Duration) -> IdempotencyLayer {
    let once = IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new());
    once.shared_between_callers().finish_within(limit).unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_shorter_limit_stops_the_handler_if_its_layer_holds_a_lock() {
    let routes = [
        (work().route_layer(scope_only(LONG)).route_layer(keyed(SHORT)), 500),
        (work().route_layer(scope_only(LONG)).route_layer(once(SHORT)), 500),
        (work().route_layer(once(LONG)).route_layer(keyed(SHORT)), 500),
        (work().route_layer(once(LONG)).route_layer(scope_only(SHORT)), 500),
        (work().route_layer(once(SHORT)).route_layer(keyed(LONG)), 500),
        (work().route_layer(keyed(LONG)).route_layer(scope_only(SHORT)), 200),
        (work().route_layer(keyed(LONG)).route_layer(once(LONG)), 200),
    ];

    for (case, (route, status)) in routes.into_iter().enumerate() {
        let request = Request::post("/").header("idempotency-key", "a");

        let response = send(Router::new().route("/", route), request).await;

        assert_eq!(response.status(), status, "{case}");
    }
}
