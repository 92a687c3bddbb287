//! The two lookups before any work runs. [`peek`] needs no lock, so that a replay takes one round
//! trip. [`begin`] runs under the lock, and stores the attempt if the work may run.

use super::id::RecordId;
use super::running::{Read, Reruns, RunningRecord};
use super::store::erased::Store;
use super::store::record::Record;
use super::store::{Attempt, Begun, Entry};
use super::writer::Writer;
use crate::BoxError;
use crate::store_call::in_time;

/// Looks an entry up before its lock is taken. If the store is busy, this waits in the store's
/// `Admission` queue, which counts `kept_bytes` as the memory of the caller. The later calls of the
/// store do not wait in that queue.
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
pub(crate) enum Known {
    /// The lookup before the lock found no entry. A duplicate may have run since then, but that is
    /// rare, so `begin` tries to read and to write in one round trip.
    ProbablyMissing,
    /// `begin` has to read the entry first.
    Nothing,
    /// The caller has read the entry under the lock.
    Found(Option<Entry>),
}

/// The result of [`begin`].
pub(crate) enum Start<R> {
    /// The attempt is stored, and the work may run.
    Run,
    /// The work was done before, with this result.
    Replay(Record),
    /// An earlier run was interrupted, and the caller has refused to run again, for this reason.
    Interrupted(R),
    /// The interrupted attempt has a fencing token, and the lock has none. The store refuses each
    /// write under such a lock.
    NeedsToken,
    /// Another holder has written the entry meanwhile, so the lock must have been lost.
    Superseded,
}

/// Reads the entry under its lock, and stores an attempt unless the work was done before.
///
/// `decide` gets the attempt of an interrupted run, if there is one. It returns the attempt to store,
/// or the reason why the work must not run again. `decide` is called a second time if an interrupted
/// attempt turns up where none was expected.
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

/// Finds out which entry has kept the attempt from being stored.
async fn superseded<W, R>(record: &RunningRecord<W>) -> Result<Start<R>, BoxError> {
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
