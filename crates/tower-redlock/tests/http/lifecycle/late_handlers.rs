//! Handlers that finish after their lock was lost, because they block their thread.

use std::time::Duration;

use axum::Router;
use axum::routing::post;
use futures_util::FutureExt;
use http::{Request, StatusCode};
use redlock_core::Redlock;
use redlock_tests::{Log, own_process};
use tower_redlock::idempotency::{IdempotencyLayer, REPLAYED};
use tower_redlock::layer::{Disconnect, Hold, Lost};
use tower_redlock::records::MemoryRecords;
use tower_redlock::{LockScope, RedlockLayer, key};
use tracing::Level;

use crate::support::{problem, send};

/// Lets a minute pass in which no other task runs.
async fn blocks(scope: LockScope) -> &'static str {
    scope.lock("of the handler").await.unwrap();
    tokio::time::advance(Duration::from_secs(60)).now_or_never();
    "done"
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_finishes_after_its_lock_was_lost_gets_a_500_and_a_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let lock = || RedlockLayer::new(Redlock::in_memory(), key::path());
    let detached = || lock().on_disconnect(Disconnect::Detach);
    let routes = [
        post(blocks).layer(lock()),
        post(blocks).layer(detached()),
        post(blocks).layer(lock().hold(Hold::Body)),
        post(blocks).layer(lock().max_hold(Duration::from_secs(1)).unwrap()),
        post(blocks).layer(RedlockLayer::scope_only(Redlock::in_memory())),
        post(blocks).layer((lock(), detached().on_lost(Lost::Continue))),
    ];

    for (case, route) in routes.into_iter().enumerate() {
        let response = send(Router::new().route("/", route), Request::post("/")).await;
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR, "{case}");
        assert_eq!(problem(response).await["type"], "https://docs.rs/tower-redlock/#lock-lost");
        assert_eq!(log.lines("finished after its lock was lost").len(), case + 1, "{}", log.text());
    }

    let continues = Router::new().route("/", post(blocks).layer(lock().on_lost(Lost::Continue)));
    assert_eq!(send(continues, Request::post("/")).await.status(), StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn a_recorded_handler_that_finishes_after_its_lock_was_lost_does_not_run_again() {
    let once = || {
        IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new()).shared_between_callers()
    };
    for once in [once(), once().record_if(|response| response.status.is_success())] {
        let lock = RedlockLayer::new(Redlock::in_memory(), key::path());
        let lock = lock.max_hold(Duration::from_secs(1)).unwrap();
        let blocks = async || _ = tokio::time::advance(Duration::from_secs(2)).now_or_never();
        let app = Router::new().route("/", post(blocks).layer((once, lock)));

        for is_replayed in [false, true] {
            let request = Request::post("/").header("idempotency-key", "order-1");
            let response = send(app.clone(), request).await;
            assert_eq!(response.status(), StatusCode::OK);
            assert_eq!(response.headers().contains_key(REPLAYED), is_replayed);
        }
    }
}
