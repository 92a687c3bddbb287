//! Stores for tests: one in memory that fails on demand, one whose responses expire at once, and one
//! that shows the calls of another.

use std::error::Error;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use redlock_core::FencingToken;
use tower_redlock::records::{
    Admission, Attempt, Begun, Entry, Existing, MemoryRecords, Record, RecordId, RecordStore,
    WriteResult,
};

use crate::support::Gate;

type BoxError = Box<dyn Error + Send + Sync>;

/// The flags select the operations that fail, or whose write is superseded.
#[derive(Default)]
pub(crate) struct TestStore {
    pub(crate) records: MemoryRecords,
    pub(crate) find_fails: AtomicBool,
    pub(crate) finds_nothing: AtomicBool,
    pub(crate) begin_fails: AtomicBool,
    /// The next attempt fails with this error, and is not stored.
    pub(crate) begin_refusal: Mutex<Option<BoxError>>,
    pub(crate) begin_hangs: AtomicBool,
    /// Attempts are stored after this gate.
    pub(crate) begin_gate: Option<Gate>,
    /// The write of an attempt is applied, and never answered.
    pub(crate) begin_is_silent: AtomicBool,
    /// The number of calls of `abort`.
    pub(crate) aborts: AtomicUsize,
    pub(crate) abort_fails: AtomicBool,
    /// Attempts are removed after this time.
    pub(crate) abort_delay: Duration,
    pub(crate) save_fails: AtomicBool,
    /// Each save fails with this message.
    pub(crate) save_refusal: Option<&'static str>,
    /// The number of saves and removals that work, but whose answer is lost.
    pub(crate) lost_answers: AtomicUsize,
    pub(crate) begin_is_superseded: AtomicBool,
    pub(crate) save_is_superseded: AtomicBool,
    /// Records are saved after this gate.
    pub(crate) save_gate: Option<Gate>,
    /// The tokens of all writes.
    pub(crate) tokens: Mutex<Vec<Option<FencingToken>>>,
}

fn fail_if(flag: &AtomicBool) -> Result<(), BoxError> {
    if flag.load(Ordering::SeqCst) { Err("the disk at 10.0.0.7 is full".into()) } else { Ok(()) }
}

impl TestStore {
    fn answer(&self, written: WriteResult) -> Result<WriteResult, BoxError> {
        let lost = self
            .lost_answers
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |lost| lost.checked_sub(1));
        if lost.is_ok() { Err("the connection was lost".into()) } else { Ok(written) }
    }
}

impl RecordStore for TestStore {
    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        fail_if(&self.find_fails)?;
        if self.finds_nothing.load(Ordering::SeqCst) {
            return Ok(None);
        }
        self.records.find(id).await
    }

    /// Stores the attempt even if it fails, like a database whose answer is lost.
    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.tokens.lock().push(token);
        if self.begin_hangs.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        if let Some(gate) = &self.begin_gate {
            gate.pass().await;
        }
        if let Some(refusal) = self.begin_refusal.lock().take() {
            return Err(refusal);
        }
        if self.begin_is_superseded.load(Ordering::SeqCst) {
            return Ok(WriteResult::Superseded);
        }
        let written = self.records.begin(id, attempt, existing, token).await?;
        if self.begin_is_silent.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        fail_if(&self.begin_fails).map(|()| written)
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.tokens.lock().push(token);
        if let Some(gate) = &self.save_gate {
            gate.pass().await;
        }
        fail_if(&self.save_fails)?;
        if let Some(refusal) = self.save_refusal {
            return Err(refusal.into());
        }
        if self.save_is_superseded.load(Ordering::SeqCst) {
            return Ok(WriteResult::Superseded);
        }
        self.answer(self.records.save(id, record, token).await?)
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.aborts.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(self.abort_delay).await;
        fail_if(&self.abort_fails)?;
        self.answer(self.records.abort(id, token).await?)
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        self.records.unfinished(limit).await
    }
}

/// Saves each response as one that has expired. Records have the time of the system, which virtual
/// time does not move.
#[derive(Clone)]
pub(crate) struct Expiring<T>(pub(crate) T);

impl<T: RecordStore> RecordStore for Expiring<T> {
    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        self.0.find(id).await
    }

    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.0.begin(id, attempt, existing, token).await
    }

    async fn save(
        &self,
        id: &RecordId,
        mut record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        record.expires_at = 1;
        self.0.save(id, record, token).await
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.0.abort(id, token).await
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        self.0.unfinished(limit).await
    }
}

/// A call of a store that concerns one record.
#[derive(Clone, Copy)]
pub(crate) enum Call {
    Find,
    Peek,
    Begin(Existing),
    FindOrBegin,
    Save,
    Abort,
}

/// Sees each call before the store gets it, and may delay the call.
pub(crate) trait Observer: Send + Sync + 'static {
    fn before(&self, call: Call, id: &RecordId) -> impl Future<Output = ()> + Send;
}

/// Passes each call to the observer, and then to the store.
pub(crate) struct Observed<T, O> {
    pub(crate) store: T,
    pub(crate) observer: O,
}

impl<T: RecordStore, O: Observer> RecordStore for Observed<T, O> {
    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        self.observer.before(Call::Find, id).await;
        self.store.find(id).await
    }

    async fn peek(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        self.observer.before(Call::Peek, id).await;
        self.store.peek(id).await
    }

    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.observer.before(Call::Begin(existing), id).await;
        self.store.begin(id, attempt, existing, token).await
    }

    async fn find_or_begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        token: Option<FencingToken>,
    ) -> Result<Begun, BoxError> {
        self.observer.before(Call::FindOrBegin, id).await;
        self.store.find_or_begin(id, attempt, token).await
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.observer.before(Call::Save, id).await;
        self.store.save(id, record, token).await
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.observer.before(Call::Abort, id).await;
        self.store.abort(id, token).await
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        self.store.unfinished(limit).await
    }

    fn inherit_key_prefix(&self, prefix: &[u8]) {
        self.store.inherit_key_prefix(prefix);
    }

    fn admission(&self) -> Option<&Admission> {
        self.store.admission()
    }
}
