//! The two lookups in the store that come before any work runs.
//!
//! [`peek`] runs before the lock is taken, so that a replay needs only one round trip. [`begin`]
//! looks again under the lock, and stores the in-progress record (an [`Attempt`]) if the work may
//! run.

use super::attempt::Attempt;
use super::id::RecordId;
use super::rerun::Reruns;
use super::running::{Read, RunningRecord};
use super::store::erased::Store;
use super::store::record::Record;
use super::store::{Begun, Entry};
use super::writer::Writer;
use crate::BoxError;
use crate::store_call::in_time;

/// Looks up an entry before its lock is taken.
///
/// If the store is busy, this first waits in the store's `Admission` queue. `kept_bytes` is the
/// memory that the caller occupies while it waits, such as a request body, and counts toward the
/// queue's memory limit. Only this first lookup is queued: the caller's later calls go straight to
/// the store.
pub(crate) async fn peek(
    store: &dyn Store,
    id: &RecordId,
    kept_bytes: usize,
) -> Result<Option<Entry>, BoxError> {
    let permit = match store.admission() {
        Some(admission) => Some(admission.acquire(kept_bytes).await?),
        None => None,
    };
    let found = in_time(store.peek(id)).await?;
    if let Some(permit) = permit {
        permit.answered();
    }
    Ok(found)
}

/// What the caller of [`begin`] knows about the entry.
#[expect(clippy::large_enum_variant, reason = "the value is passed on once, and is never stored")]
pub(crate) enum Known {
    /// [`peek`] found no entry. A duplicate request may have written one since then, but that is
    /// rare, so `begin` tries to read the entry and to store the [`Attempt`] in one round trip.
    ProbablyMissing,
    /// The caller knows nothing, so `begin` has to read the entry before it writes.
    Nothing,
    /// The caller has already read the entry while it held the lock, with this result.
    Found(Option<Entry>),
}

/// The result of [`begin`].
pub(crate) enum Start<R> {
    /// The work may run. Its [`Attempt`] is stored, unless the policy is [`Reruns::Untracked`].
    Run,
    /// The work was done before, with this result.
    Replay(Record),
    /// The `decide` callback has rejected the run for this reason, usually because an earlier run
    /// was interrupted and may have done the work.
    Interrupted(R),
    /// The [`Attempt`] of an interrupted run was stored with a fencing token, but the current lock
    /// has no token. A missing token counts as zero, so the store rejects every write to this entry
    /// under the current lock.
    NeedsToken,
    /// The caller has lost its lock, so another holder may have written the entry since it was
    /// read.
    Superseded,
}

/// Reads the entry under its lock, and stores an [`Attempt`] unless the work was done before.
///
/// `decide` receives the `Attempt` of an interrupted earlier run, or `None` if there is none. It
/// returns the `Attempt` to store, or the reason why the work must not run.
///
/// `decide` may be called twice. With [`Known::ProbablyMissing`], it is called with `None` before
/// the entry is read. If the store then returns an interrupted `Attempt`, `decide` is called again
/// with that `Attempt`.
pub(crate) async fn begin<W: Writer, R>(
    record: &mut RunningRecord<W>,
    known: Known,
    mut decide: impl FnMut(Option<Attempt>) -> Result<Attempt, R>,
) -> Result<Start<R>, BoxError> {
    let stores_attempts = record.target.reruns != Reruns::Untracked;
    let found = match known {
        Known::Found(found) => found,
        Known::ProbablyMissing if stores_attempts && record.target.token.is_some() => {
            let attempt = match decide(None) {
                Ok(attempt) => attempt,
                Err(reason) => return Ok(Start::Interrupted(reason)),
            };
            match record.store_attempt(attempt, Read::WithWrite).await? {
                Begun::Stored => return Ok(Start::Run),
                Begun::Found(entry) => Some(entry),
                Begun::Superseded => return superseded(record).await,
            }
        }
        Known::ProbablyMissing | Known::Nothing => find(record).await?,
    };
    let interrupted = match found {
        Some(Entry::Finished(finished)) => return Ok(Start::Replay(finished)),
        Some(Entry::Unfinished(attempt)) => Some(attempt),
        None => None,
    };
    // An `Attempt` proves an interruption only if the lock is still held after the read. Otherwise
    // the `Attempt` may belong to a later holder of the lock, or may have been removed since.
    if interrupted.is_some() && record.target.has_lost_lock() {
        return Ok(Start::Superseded);
    }
    record.target.is_rerun = interrupted.is_some();
    let attempt = match decide(interrupted) {
        Ok(attempt) => attempt,
        Err(reason) => return Ok(Start::Interrupted(reason)),
    };
    if !stores_attempts {
        return Ok(Start::Run);
    }
    match record.store_attempt(attempt, Read::Done).await? {
        Begun::Stored => Ok(Start::Run),
        Begun::Found(_) | Begun::Superseded => superseded(record).await,
    }
}

/// Reads the entry again after the store has rejected the [`Attempt`], to find out why it was
/// rejected.
pub(crate) async fn superseded<W, R>(record: &RunningRecord<W>) -> Result<Start<R>, BoxError> {
    let is_rerun_without_token = record.target.is_rerun && record.target.token.is_none();
    Ok(match find(record).await? {
        Some(Entry::Finished(finished)) => Start::Replay(finished),
        Some(Entry::Unfinished(_)) if is_rerun_without_token => Start::NeedsToken,
        Some(Entry::Unfinished(_)) | None => Start::Superseded,
    })
}

async fn find<W>(record: &RunningRecord<W>) -> Result<Option<Entry>, BoxError> {
    in_time(record.target.store.find(&record.target.id)).await
}
