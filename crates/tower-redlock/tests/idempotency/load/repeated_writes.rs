//! How many failed writes a process repeats while its store is down.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::response::IntoResponse;
use axum::routing::{MethodRouter, post};
use http::HeaderValue;
use redlock_core::Redlock;
use redlock_tests::own_process;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::records::{MemoryRecords, RecordStore};

use crate::test_store::TestStore;
use crate::{is_replayed, keyed, send};

/// A service whose store accepts attempts, and fails to end them.
struct Outage {
    store: Arc<TestStore>,
    layer: IdempotencyLayer,
    app: Router,
}

impl Outage {
    async fn with_requests(requests: usize, handler: MethodRouter) -> Self {
        Self::with_requests_every(Duration::ZERO, requests, handler).await
    }

    async fn with_requests_every(pause: Duration, requests: usize, handler: MethodRouter) -> Self {
        let store = Arc::new(TestStore {
            records: MemoryRecords::new().max_records(usize::MAX).max_bytes(usize::MAX),
            save_fails: true.into(),
            abort_fails: true.into(),
            ..TestStore::default()
        });
        let layer = IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store))
            .shared_between_callers();
        let layer = layer.shared_between_callers();
        let app = Router::new().route("/", handler).layer(layer.clone());

        let mut clients = JoinSet::new();
        for key in 0..requests {
            let app = app.clone();
            clients.spawn(async move { send(&app, keyed(&key.to_string()), "").await.status() });
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
        assert!(clients.join_all().await.iter().all(|status| *status == 200));
        Self { store, layer, app }
    }

    /// Repairs the store, and returns the number of requests that stay interrupted.
    async fn end(&self) -> usize {
        self.store.save_fails.store(false, SeqCst);
        self.store.abort_fails.store(false, SeqCst);
        self.layer.detached().finished().await;
        self.store.unfinished(usize::MAX).await.unwrap().len()
    }
}

fn responses_of(bytes: usize) -> MethodRouter {
    post(async move || "x".repeat(bytes))
}

#[tokio::test(start_paused = true)]
async fn more_than_a_thousand_small_responses_are_saved_after_an_outage() {
    own_process!();
    let outage = Outage::with_requests(1_500, responses_of(1024)).await;

    assert_eq!(outage.end().await, 0);
    assert!(is_replayed(&send(&outage.app, keyed("1499"), "").await));
}

#[tokio::test(start_paused = true)]
async fn more_than_a_thousand_attempts_are_removed_after_an_outage() {
    own_process!();
    let discard = post(async |record: PendingRecord| record.discard(().into_response()));
    let outage = Outage::with_requests(1_500, discard).await;

    assert_eq!(outage.end().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_write_is_repeated_for_two_minutes() {
    for (seconds, interrupted) in [(110, 0), (120, 1)] {
        let outage = Outage::with_requests(1, responses_of(1024)).await;

        sleep(Duration::from_secs(seconds)).await;

        assert_eq!(outage.end().await, interrupted);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unsaved_response_does_not_keep_the_buffer_of_a_relayed_header() {
    let buffer = Arc::new(Bytes::from(vec![b'x'; 8192]));
    let received = Arc::clone(&buffer);
    let relay = move || async move {
        [("location", HeaderValue::from_maybe_shared(received.slice(..8)).unwrap())]
    };

    let outage = Outage::with_requests(1, post(relay)).await;

    assert!(buffer.is_unique());
    assert_eq!(outage.end().await, 0);
}

mod long_runs {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_thousand_large_responses_are_saved_after_each_outage() {
        own_process!();
        // The pause saves memory, because each running request has a second copy of its response.
        let pause = Duration::from_millis(20);
        for _ in 0..2 {
            let outage = Outage::with_requests_every(pause, 1_003, responses_of(520 * 1024)).await;

            assert_eq!(outage.end().await, 3);
        }
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "takes 2 GB of memory; .ci/full runs it"]
    async fn fifty_thousand_responses_of_one_kibibyte_are_saved_after_an_outage() {
        own_process!();
        let outage = Outage::with_requests(50_000, responses_of(1024)).await;

        assert_eq!(outage.end().await, 0);
    }
}
