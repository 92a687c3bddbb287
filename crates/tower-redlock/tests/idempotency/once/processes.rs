//! Processes that share a lock server and a store, and that a test can suspend or crash.

use std::future::poll_fn;
use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use redlock_core::config::Safety;
use redlock_core::testing::Cluster;
use redlock_core::{FencingToken, Redlock};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};
use tower_redlock::__private::LockedRecord;
use tower_redlock::once::Once;
use tower_redlock::records::{
    Attempt, Entry, Existing, Record, RecordId, RecordStore, RunInfo, WriteResult,
};

use super::{LOCK_TTL, SECOND, attempt, invoices};
use crate::Store;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

pub(super) const BOTH_MODES: [Safety; 2] = [Safety::Guarded, Safety::Plain];

/// A simulated lock server and a store.
pub(super) struct Servers {
    pub(super) cluster: Cluster,
    pub(super) store: Store,
    safety: Safety,
}

impl Servers {
    pub(super) fn new(safety: Safety) -> Self {
        Self { cluster: Cluster::new(1), store: Store::default(), safety }
    }

    /// Returns the client of a new process.
    pub(super) fn redlock(&self) -> Redlock {
        self.cluster.redlock_with(|config| config.safety(self.safety)).unwrap()
    }

    /// Returns the `Once` of a new process.
    pub(super) fn invoices(&self) -> Once {
        invoices(&self.redlock(), &self.store)
    }

    pub(super) fn connection(&self) -> Connection {
        Connection { store: Arc::clone(&self.store), stop: Mutex::default(), drops_run_info: false }
    }

    /// Keeps the lock server silent for this time.
    pub(super) async fn silence(&self, time: Duration) {
        self.cluster.server(0).pause();
        sleep(time).await;
        self.cluster.server(0).resume();
    }

    /// Lets all locks expire, as those of a suspended process do. That takes 31 seconds.
    pub(super) async fn expire_locks(&self) {
        self.silence(LOCK_TTL + SECOND).await;
    }

    /// Kills the process of `call` after this time, and waits until its lock has expired.
    pub(super) async fn crash(&self, after: Duration, call: impl Future) {
        let mut never_dropped = ManuallyDrop::new(Box::pin(call));
        assert!(timeout(after, &mut *never_dropped).await.is_err(), "the call is still running");
        self.expire_locks().await;
    }

    /// Locks the only unfinished record as `redlock records settle` does, and returns the age that
    /// this command compares with `--older-than`.
    pub(super) async fn age_for_operator(&self) -> Duration {
        let (id, _) = attempt(&self.store).await;
        let redlock = self.redlock();
        let locked = LockedRecord::lock(&redlock, Arc::clone(&self.store), id).await;
        let age = locked.unwrap().expect("the record is not locked").attempt().idle_for();
        Box::pin(redlock.shutdown(SECOND)).await;
        age
    }
}

/// A moment in a call of the store. The lookup before the lock has none.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Step {
    BeforeRead,
    AfterRead,
    BeforeAttempt,
    BeforeSave,
    BeforeRemoval,
}

/// The connection of one process to the store.
pub(super) struct Connection {
    store: Store,
    stop: Mutex<Option<Step>>,
    drops_run_info: bool,
}

impl Connection {
    /// Neither reads nor writes `Attempt::run_info`, like version 0.5.0 and the stores that users
    /// have written for it.
    pub(super) fn without_run_info(self) -> Self {
        Self { drops_run_info: true, ..self }
    }

    /// Polls `process` until it reaches `step`. It goes on from there when it is polled again.
    pub(super) async fn suspend_at(&self, step: Step, process: &mut (impl Future + Unpin)) {
        *self.stop.lock() = Some(step);
        let suspended = poll_fn(|cx| {
            assert!(Pin::new(&mut *process).poll(cx).is_pending(), "the process reaches the step");
            if self.stop.lock().is_none() { Poll::Ready(()) } else { Poll::Pending }
        });
        suspended.await;
    }

    async fn reach(&self, step: Step) {
        let stops_here = self.stop.lock().take_if(|stop| *stop == step).is_some();
        if stops_here {
            yield_now().await;
        }
    }

    fn known_part(&self, attempt: Attempt) -> Attempt {
        if self.drops_run_info { attempt.with_run_info(RunInfo::default()) } else { attempt }
    }
}

impl RecordStore for Connection {
    async fn peek(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        Ok(match self.store.find(id).await? {
            Some(Entry::Unfinished(attempt)) => Some(Entry::Unfinished(self.known_part(attempt))),
            other => other,
        })
    }

    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        self.reach(Step::BeforeRead).await;
        let found = self.peek(id).await;
        self.reach(Step::AfterRead).await;
        found
    }

    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.reach(Step::BeforeAttempt).await;
        self.store.begin(id, self.known_part(attempt), existing, token).await
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.reach(Step::BeforeSave).await;
        self.store.save(id, record, token).await
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.reach(Step::BeforeRemoval).await;
        self.store.abort(id, token).await
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        self.store.unfinished(limit).await
    }
}
