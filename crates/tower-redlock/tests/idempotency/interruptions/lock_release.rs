//! For how long the task that stores an attempt keeps the lock of its request.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::response::IntoResponse;
use axum::routing::post;
use http::StatusCode;
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use tokio::time::sleep;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::layer::Disconnect;
use tower_redlock::records::{MemoryRecords, RecordStore};

use crate::support::Gate;
use crate::test_store::TestStore;
use crate::{Work, keyed, send};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a layer whose requests run in the task of the test, so that the test decides when other
/// tasks run.
fn inline<T: RecordStore>(safety: Safety, store: T) -> IdempotencyLayer {
    let redlock = Redlock::new(Config::memory().safety(safety).build().unwrap());
    let layer = IdempotencyLayer::new(redlock, store).shared_between_callers();
    layer.lock(|lock| Ok(lock.on_disconnect(Disconnect::Cancel))).unwrap()
}

/// With `Safety::Plain`, nothing yields between the answer of the store and the end of the request.
/// So the task that has stored the attempt still exists then, as it may on a busy runtime.
#[tokio::test(start_paused = true)]
async fn a_retry_right_after_a_discarded_response_does_not_meet_the_lock_of_its_first_attempt() {
    for safety in [Safety::Guarded, Safety::Plain] {
        let discards =
            async |record: PendingRecord| record.discard(StatusCode::BAD_GATEWAY.into_response());
        let app =
            Router::new().route("/", post(discards)).layer(inline(safety, MemoryRecords::new()));
        for _ in 0..2 {
            assert_eq!(send(&app, keyed("k"), "").await.status(), 502, "{safety:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_ends_before_it_reads_the_answer_stays_locked_until_its_attempt_is_removed()
{
    for safety in [Safety::Guarded, Safety::Plain] {
        for has_answered in [false, true] {
            let gate = Gate::default();
            let work = Work::ungated();
            let begin_gate = Some(gate.clone());
            let abort_delay = 2 * SECOND;
            let store = Arc::new(TestStore { begin_gate, abort_delay, ..TestStore::default() });
            let app = work.app(inline(safety, store));

            let mut request = Box::pin(send(&app, keyed("k"), ""));
            tokio::select! {
                _ = &mut request => panic!("the store has not answered yet"),
                () = gate.entered() => gate.open(),
            }
            if has_answered {
                sleep(SECOND).await;
            }
            drop(request);
            sleep(SECOND).await;
            assert_eq!(send(&app, keyed("k"), "").await.status(), 423, "{safety:?}");

            sleep(abort_delay).await;
            assert_eq!(send(&app, keyed("k"), "").await.status(), 201, "{safety:?}");
            assert_eq!(work.times(), 1);
        }
    }
}
