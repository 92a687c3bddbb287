//! Handlers that `Lost::Continue` keeps running. Times are virtual.

use std::time::Duration;

use axum::Router;
use axum::routing::post;
use http::Request;
use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use tokio::time::sleep;
use tower_redlock::layer::{Disconnect, Lost, OnUnavailable};
use tower_redlock::{RedlockLayer, key};

use crate::support::send;

const MAX_HOLD: Duration = Duration::from_secs(5);

fn slow_app() -> Router {
    Router::new().route("/", post(|| sleep(4 * MAX_HOLD)))
}

#[tokio::test(start_paused = true)]
async fn a_detached_handler_outlives_the_lock_around_it_only_with_lost_continue() {
    for (policy, status) in [(Lost::Continue, 200), (Lost::Abort, 500)] {
        let lock = || RedlockLayer::new(Redlock::in_memory(), key::path());
        let outer = lock().max_hold(MAX_HOLD).unwrap().on_lost(policy);
        let app = slow_app().layer((outer, lock().on_disconnect(Disconnect::Detach)));
        assert_eq!(send(app, Request::post("/")).await.status(), status, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_outlives_max_hold_during_an_outage_only_with_lost_continue() {
    for (policy, status) in [(Lost::Continue, 200), (Lost::Abort, 500)] {
        let cluster = Cluster::new(1);
        cluster.server(0).pause();
        let layer = RedlockLayer::new(cluster.redlock(), key::path()).max_hold(MAX_HOLD).unwrap();
        let layer = layer.on_unavailable(OnUnavailable::ThisProcessOnly).on_lost(policy);
        let response = send(slow_app().layer(layer), Request::post("/")).await;
        assert_eq!(response.status(), status, "{policy:?}");
    }
}
