//! Requests that end without a stored response, and their recovery.

#[cfg(all(feature = "postgres", feature = "sqlite"))]
mod crashes;
#[cfg(all(feature = "bb8-redis", feature = "postgres", feature = "sqlite"))]
mod damaged_records;
mod early_ends;
mod failed_writes;
mod interrupted_requests;
mod late_removals;
mod lock_release;
mod lost_locks;
#[cfg(all(feature = "bb8-redis", feature = "postgres", feature = "sqlite"))]
mod operator_steps;
mod outages;
mod recovery_task;
mod rerun_delays;
mod slow_removals;

use axum::response::Response;
use http::StatusCode;
use redlock_tests::HANG;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::layer::Disconnect;

use crate::support::problem;

/// A layer that drops the handler when the client disconnects. A retry waits until the lock is
/// released.
fn interruptible(layer: IdempotencyLayer) -> IdempotencyLayer {
    layer.lock(|lock| Ok(lock.on_disconnect(Disconnect::Cancel).wait(HANG))).unwrap()
}

async fn is_outcome_unknown(response: Response) -> bool {
    response.status() == StatusCode::CONFLICT
        && problem(response).await["type"] == "https://docs.rs/tower-redlock/#outcome-unknown"
}
