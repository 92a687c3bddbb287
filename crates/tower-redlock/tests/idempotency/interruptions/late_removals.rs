//! Without fencing tokens, a holder that has lost its lock must not remove the attempt of the next
//! holder, whose work would then run again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::testing::Cluster;
use redlock_core::{FencingToken, Redlock};
use tokio::time::sleep;
use tower_redlock::IdempotencyLayer;
use tower_redlock::layer::Lost;
use tower_redlock::once::{ErrorKind, Once};
use tower_redlock::records::{
    Attempt, Entry, Existing, Record, RecordId, RecordStore, WriteResult,
};

use crate::support::Gate;
use crate::{Store, Work, keyed, send};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const TTL: Duration = Duration::from_secs(1);

/// A connection whose `begin` answers only after the gate has opened. With `is_applied`, the attempt
/// is stored at once. Otherwise it never arrives, and the answer is an error.
#[derive(Default)]
struct Stalling {
    store: Store,
    gate: Gate,
    is_applied: AtomicBool,
}

impl RecordStore for Stalling {
    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        let written = if self.is_applied.load(Ordering::SeqCst) {
            self.store.begin(id, attempt, existing, token).await
        } else {
            Err("the connection was lost".into())
        };
        self.gate.pass().await;
        written
    }

    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        self.store.find(id).await
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.store.save(id, record, token).await
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.store.abort(id, token).await
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        self.store.unfinished(limit).await
    }
}

fn process(cluster: &Cluster) -> Redlock {
    cluster.redlock_with(|config| config.safety(Safety::Plain).ttl(TTL).max_ttl(TTL)).unwrap()
}

/// Lets the holder lose its lock while it stores its attempt.
async fn lose_the_lock(cluster: &Cluster, stalling: &Stalling) {
    stalling.gate.entered().await;
    cluster.server(0).pause();
    sleep(2 * TTL).await;
    cluster.server(0).restart_empty();
    cluster.heal();
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_write_fails_after_its_lock_was_lost_leaves_the_next_attempt_alone() {
    let cluster = Cluster::new(1);
    let stalling = Arc::new(Stalling::default());
    let stalled = Once::new("a", process(&cluster), Arc::clone(&stalling), Duration::MAX);
    let other = Once::new("a", process(&cluster), Arc::clone(&stalling.store), Duration::MAX);
    let charge_beside = async {
        lose_the_lock(&cluster, &stalling).await;
        other.run::<(), _>(1, (), async |_| Err("no answer".into())).await.unwrap_err();
        stalling.gate.open();
    };

    let (refused, ()) = tokio::join!(stalled.run(1, (), async |_| Ok(())), charge_beside);
    let next = other.run(1, (), async |_| Ok(())).await;

    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(next.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_write_fails_after_its_lock_was_lost_leaves_the_next_attempt_alone() {
    let cluster = Cluster::new(1);
    let stalling = Arc::new(Stalling::default());
    let work = Work::ungated();
    let stalled = IdempotencyLayer::new(process(&cluster), Arc::clone(&stalling));
    let stalled = stalled.lock(|lock| Ok(lock.on_lost(Lost::Continue))).unwrap();
    let stalled = work.app(stalled.shared_between_callers());
    let other = IdempotencyLayer::new(process(&cluster), Arc::clone(&stalling.store));
    let other = work.app(other.shared_between_callers().wait(TTL));
    let charge_beside = async {
        lose_the_lock(&cluster, &stalling).await;
        assert_eq!(send(&other, keyed("k").header("answer", "502"), "").await.status(), 502);
        stalling.gate.open();
    };

    tokio::join!(send(&stalled, keyed("k"), ""), charge_beside);
    let retry = send(&other, keyed("k"), "").await;

    assert_eq!(retry.status(), 409);
    assert_eq!(work.times(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_write_is_answered_late_leaves_the_rerun_of_another_instance_alone() {
    let cluster = Cluster::new(1);
    let stalling = Arc::new(Stalling { is_applied: true.into(), ..Stalling::default() });
    let redlock = process(&cluster);
    let stalled = Once::new("a", redlock.clone(), Arc::clone(&stalling), Duration::MAX);
    let other = Once::new("a", process(&cluster), Arc::clone(&stalling.store), Duration::MAX);
    let other = other.rerun_after(Duration::ZERO);

    stalled.run(1, (), async |_| Ok(false)).await.unwrap_err();
    other.run::<bool, _>(1, (), async |_| Err("no answer".into())).await.unwrap_err();
    stalling.gate.open();
    redlock.finish_jobs().await;

    assert!(other.run(1, (), async |cx| Ok(cx.is_rerun())).await.unwrap());
}
