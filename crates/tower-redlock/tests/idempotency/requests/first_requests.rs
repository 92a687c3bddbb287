//! The short path of a new request: it begins without a second lookup, and does not wait for the
//! release of its key.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use redlock_core::config::Safety;
use redlock_core::testing::Cluster;
use redlock_core::{Config, FencingToken, Redlock};
use redlock_tests::HANG;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tower_redlock::LockScope;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{
    Attempt, Begun, Entry, Existing, MemoryRecords, Record, RecordId, RecordStore, WriteResult,
};

use crate::policy::{Policy, WithPolicy};
use crate::test_store::Expiring;
use crate::{Work, is_replayed, keyed, send};

type Answer<T> = Result<T, Box<dyn Error + Send + Sync>>;

const TRIP: Duration = Duration::from_millis(20);

/// A store that is one round trip away.
#[derive(Default)]
struct Distant {
    records: MemoryRecords,
    /// The next lookup finds nothing, as one before a duplicate has begun. All later calls fail,
    /// except removals.
    misses_then_fails: AtomicBool,
    fails: AtomicBool,
}

impl Distant {
    async fn trip(&self) -> Answer<&MemoryRecords> {
        sleep(TRIP).await;
        if self.fails.load(Ordering::SeqCst) { Err("down".into()) } else { Ok(&self.records) }
    }
}

impl RecordStore for Distant {
    async fn find(&self, id: &RecordId) -> Answer<Option<Entry>> {
        if self.misses_then_fails.swap(false, Ordering::SeqCst) {
            self.fails.store(true, Ordering::SeqCst);
            return Ok(None);
        }
        self.trip().await?.find(id).await
    }

    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Answer<WriteResult> {
        self.trip().await?.begin(id, attempt, existing, token).await
    }

    async fn find_or_begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        token: Option<FencingToken>,
    ) -> Answer<Begun> {
        self.trip().await?.find_or_begin(id, attempt, token).await
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Answer<WriteResult> {
        self.trip().await?.save(id, record, token).await
    }

    async fn abort(&self, id: &RecordId, token: Option<FencingToken>) -> Answer<WriteResult> {
        sleep(TRIP).await;
        self.records.abort(id, token).await
    }

    async fn unfinished(&self, limit: usize) -> Answer<Vec<(RecordId, Attempt)>> {
        self.records.unfinished(limit).await
    }
}

fn once(redlock: &Redlock, store: &Arc<Distant>) -> IdempotencyLayer {
    IdempotencyLayer::new(redlock.clone(), Arc::clone(store)).caller(|_: &_| "ann")
}

#[tokio::test(start_paused = true)]
async fn a_response_waits_for_a_release_only_if_the_next_request_needs_the_key() {
    let cluster = Cluster::new(1);
    let store = Arc::default();
    let redlock = cluster.redlock();

    redlock.lock("connect").await.unwrap().release().await;
    cluster.server(0).delay(TRIP);
    let began = Instant::now();
    let guard = redlock.lock("measure").await.unwrap();
    let lock_trip = began.elapsed();
    guard.release().await;
    let layer = once(&redlock, &store).record_if(|response| response.status != 500);
    let locks = async |scope: LockScope| drop(scope.lock("account").await.unwrap());
    let locking = Router::new().route("/", post(locks)).layer(layer.clone());
    let app = Work::ungated().app(layer);

    for (case, app, request, of_store, of_locks) in [
        ("first", &app, keyed("a"), 3, 1),
        ("replay", &app, keyed("a"), 1, 0),
        ("not stored", &app, keyed("b").header("answer", 500), 3, 2),
        ("a lock of the handler", &locking, keyed("c"), 3, 3),
    ] {
        let began = Instant::now();
        send(app, request, "").await;
        let expected = TRIP * of_store + lock_trip * of_locks;
        assert!(began.elapsed().abs_diff(expected) < TRIP / 2, "{case}: {:?}", began.elapsed());
        sleep(10 * TRIP).await;
    }

    // The record has expired at once, so the request needs its key again.
    let layer = IdempotencyLayer::new(redlock, Expiring(store));
    let app = Work::ungated().app(layer.shared_between_callers());
    for _ in 0..2 {
        assert_eq!(send(&app, keyed("d"), "").await.status(), 201);
    }
}

#[tokio::test(start_paused = true)]
async fn duplicates_that_all_find_nothing_before_the_lock_are_handled_as_later_ones() {
    for (policy, first_answer, status, runs) in [
        (Policy::Refuse, 201, 201, 1),
        (Policy::Refuse, 666, 409, 1),
        (Policy::RerunAtOnce, 666, 201, 2),
    ] {
        let work = Work::ungated();
        let layer = once(&Redlock::in_memory(), &Arc::default());
        let app = work.app(layer.with_policy(policy).lock(|lock| Ok(lock.wait(HANG))).unwrap());

        let first = keyed("k").header("answer", first_answer).body(Body::empty()).unwrap();
        tokio::spawn(app.clone().oneshot(first));
        sleep(TRIP / 2).await;
        let second = send(&app, keyed("k"), "").await;

        assert_eq!(second.status(), status);
        assert_eq!(work.times(), runs);
        assert_eq!(is_replayed(&second), first_answer == 201);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_of_the_store_does_not_remove_an_attempt_that_the_request_has_not_seen() {
    for safety in [Safety::Guarded, Safety::Plain] {
        let redlock = Redlock::new(Config::memory().safety(safety).build().unwrap());
        let work = Work::ungated();
        let store = Arc::<Distant>::default();
        let app = work.app(once(&redlock, &store).lock(|lock| Ok(lock.wait(HANG))).unwrap());
        let panics = keyed("k").header("answer", 666).body(Body::empty()).unwrap();

        tokio::spawn(app.clone().oneshot(panics)).await.unwrap_err();
        store.misses_then_fails.store(true, Ordering::SeqCst);
        assert_eq!(send(&app, keyed("k"), "").await.status(), 503);

        store.fails.store(false, Ordering::SeqCst);
        assert_eq!(send(&app, keyed("k"), "").await.status(), 409);
        assert_eq!(work.times(), 1);
    }
}
