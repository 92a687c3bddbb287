//! Writes the entry of running work. An in-progress record (an [`Attempt`]) is stored before the
//! work begins, and is later replaced with the result, or removed.
//!
//! If an `Attempt` is still in the store after its lock is released, the work counts as
//! interrupted, and by default its retries are rejected. A slow store or a cancelled caller must
//! not cause that. So if the caller is cancelled during a write, or has waited for [`STORE_WAIT`],
//! the write moves to a background task that keeps the lock held.
//!
//! An `Attempt` is removed in these cases:
//!
//! - No work was done, and the caller calls [`RunningRecord::remove`].
//! - Storing the `Attempt` returned an error, but the store may have applied the write.
//! - The caller timed out or was cancelled while the `Attempt` was being stored. A background task
//!   then runs [`Target::remove_late`], which waits for the write and undoes it.
//!
//! A *rerun* is a run that follows an interrupted run of the same work. Its `Attempt` is never
//! removed, because the interrupted run may have done work.
//!
//! Without a fencing token, the store can't tell the caller's `Attempt` from one that a retry has
//! stored since. So a write that removes an `Attempt`, or replaces it with another `Attempt`, is
//! then tried only once, and is sent only while the lock is held. There is one exception: if the
//! store has confirmed the caller's `Attempt` and the policy is [`Reruns::Refused`], no retry can
//! replace that `Attempt`, so it may be removed even after the lock has ended.

use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::future::{Either, FutureExt, select};
use redlock_core::{FencingToken, Lease};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::attempt::Attempt;
use super::id::RecordId;
use super::late_write::{Write, await_or_detach};
use super::rerun::Reruns;
use super::run_info::RunInfo;
use super::store::erased::Store;
use super::store::record::Record;
use super::store::{Begun, Entry, Existing, WriteResult, is_refused};
use super::writer::{WriteProblem, Writer};
use crate::BoxError;
use crate::cause::Escaped;
use crate::last_warning::{LastWarning, warn_if_due};
use crate::store_call::{STORE_WAIT, in_time, no_answer, within};

/// For how long a background task keeps waiting for a write to the store, or repeating it.
const LATE_WAIT: Duration = Duration::from_secs(120);

/// The time limit for one try of a write. If a write gets no answer for this long, its connection
/// may be dead. Ending the try lets the next try use another connection.
const TRY_WAIT: Duration = Duration::from_secs(30);

/// How long [`Target::remove_early`] waits before it removes an [`Attempt`] whose write is still
/// unanswered.
///
/// If the store is only slow, it answers during this wait, and the early removal is not needed. If
/// the connection is dead, the store has time to reconnect. The lock stays held for [`TRY_WAIT`],
/// so waiting half of that time leaves the other half for the removal.
const EARLY_ABORT_DELAY: Duration = Duration::from_secs(TRY_WAIT.as_secs() / 2);

/// The longest pause in the exponential backoff between two tries of a write.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Limits the memory that failed writes occupy while this process retries them. The semaphore has
/// one permit for each byte, and a write that can't get its permits is not retried.
///
/// Without this limit, the process would run out of memory if a store kept accepting in-progress
/// records but failed to save responses.
static RETRY_MEMORY: Semaphore = Semaphore::const_new(RETRY_MEMORY_BYTES as usize);

const RETRY_MEMORY_BYTES: u32 = 512 * 1024 * 1024;

/// The approximate memory, in bytes, of the tasks and the lock that stay alive while a write is
/// retried. Every write is charged this amount, even a removal.
const WRITE_OVERHEAD: usize = 7 * 1024;

/// The maximum number of [`RETRY_MEMORY`] permits that one write takes. With this cap, 1,000 responses
/// can be retried at the same time, however large they are.
const MAX_WRITE_COST: u32 = RETRY_MEMORY_BYTES / 1000;

/// A fencing token that no lock reaches, because tokens stay below 2^53.
const ABOVE_ALL_TOKENS: FencingToken = FencingToken::new((1 << 53) - 1);

/// Whether the entry is read before the [`Attempt`] is stored, or in the same call to the store.
#[derive(Clone, Copy)]
pub(super) enum Read {
    /// The entry has already been read under the lock.
    Done,
    /// The call that stores the [`Attempt`] also reads the entry.
    ///
    /// This requires a lock with a fencing token. If the call fails, the caller does not learn
    /// whether the store already had the `Attempt` of an interrupted run, and tries to remove its
    /// own `Attempt`. Without a token, it could remove the interrupted run's `Attempt` instead.
    WithWrite,
}

/// The final write of a run, which replaces or removes its [`Attempt`].
enum LastWrite {
    /// Replace the `Attempt` with this result.
    Save(Record),
    /// Remove the `Attempt`.
    Remove,
    /// Replace the stored `Attempt` with this one.
    Replace(Attempt),
}

/// Writes the entry of one run, while the [`Writer`] `W` holds its lock.
/// [`begin`](super::begin::begin) makes the first write, which stores the [`Attempt`].
pub(crate) struct RunningRecord<W> {
    writer: W,
    pub(super) target: Target,
}

/// The store and the id of an entry, with all else that is needed to write it. A `Target` does not
/// keep the lock held, so a background task can own one after the [`Writer`] is dropped.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) store: Arc<dyn Store>,
    pub(super) id: RecordId,
    lease: Option<Lease>,
    pub(super) token: Option<FencingToken>,
    pub(super) reruns: Reruns,
    /// True if the lookup under the lock found the [`Attempt`] of an interrupted run.
    pub(super) is_rerun: bool,
}

impl<W: Writer> RunningRecord<W> {
    /// `writer` must hold the lock of `id`, and `lease` is the lease of that lock.
    pub(crate) fn new(
        writer: W,
        store: Arc<dyn Store>,
        id: RecordId,
        lease: Option<Lease>,
        reruns: Reruns,
    ) -> Self {
        let token = lease.as_ref().and_then(Lease::fencing_token);
        Self { writer, target: Target { store, id, lease, token, reruns, is_rerun: false } }
    }

    pub(crate) fn writer(&self) -> &W {
        &self.writer
    }

    /// Returns true if it is safe for a write to reach the store after the lock has ended.
    ///
    /// By then a retry may have begun, and the late write must not overwrite the retry's
    /// [`Attempt`]. With [`Reruns::Refused`] that can't happen, because a rejected retry stores
    /// nothing. With [`Reruns::Allowed`] it takes a fencing token: the retry's `Attempt` then has a
    /// larger token, so the store rejects the late write.
    pub(crate) fn may_be_written_late(&self) -> bool {
        match self.target.reruns {
            Reruns::Refused => true,
            Reruns::Allowed => self.target.token.is_some(),
            Reruns::Untracked => false,
        }
    }

    /// Stores the [`Attempt`], and waits up to [`STORE_WAIT`] for the store's answer.
    ///
    /// After a timeout the work does not run, but the write may still succeed. A background task
    /// then removes the `Attempt`, because a retry would mistake it for interrupted work.
    pub(super) async fn store_attempt(
        &self,
        attempt: Attempt,
        read: Read,
    ) -> Result<Begun, BoxError> {
        let Target { id, token, is_rerun, .. } = self.target;
        // Replace an existing `Attempt` only if the lookup has seen it, so that it belongs to an
        // interrupted run. An `Attempt` that has appeared since the lookup comes from a second
        // holder of the lock, and must stay.
        let existing = if is_rerun { Existing::Replace } else { Existing::Keep };
        let store = Arc::clone(&self.target.store);
        let begin = within(LATE_WAIT, async move {
            match read {
                Read::Done => store.begin(&id, attempt, existing, token).await.map(Begun::from),
                Read::WithWrite => store.find_or_begin(&id, attempt, token).await,
            }
        });
        let finish = |begin| self.target.clone().remove_late::<W>(begin).boxed();
        // If the write hangs, keep the lock held for `TRY_WAIT` and not for the longer `LATE_WAIT`.
        // The work has not run, so a retry should be able to get the lock soon.
        let answer = await_or_detach(&self.writer, TRY_WAIT, begin, finish).await;
        let begun = answer.ok_or_else(|| no_answer(STORE_WAIT))?;
        if begun.as_ref().is_err_and(|error| !is_refused(error)) {
            // The store may have applied the write despite the error, so remove the `Attempt`. But
            // if the write was not applied, a retry finds no entry and stores its own `Attempt`,
            // even with `Reruns::Refused`. A late removal could delete the retry's `Attempt`, so it
            // is allowed only with a fencing token.
            self.remove_first_attempt(token.is_some()).await;
        }
        begun
    }

    /// Replaces the [`Attempt`] with the result of the work. If `may_repeat` is true, a failed
    /// write is retried for up to [`LATE_WAIT`], so that completed work does not count as
    /// interrupted after a short failover of the store.
    ///
    /// Returns `None` if the write fails or takes longer than [`STORE_WAIT`].
    pub(crate) async fn save(&self, record: Record, may_repeat: bool) -> Option<WriteResult> {
        self.write_last(LastWrite::Save(record), may_repeat).await
    }

    /// Removes the [`Attempt`]. Call this if no work was done. In a rerun it does nothing, because
    /// the earlier, interrupted run may have done work.
    pub(crate) async fn remove(&self) {
        if self.target.reruns != Reruns::Untracked {
            self.remove_first_attempt(self.may_be_written_late()).await;
        }
    }

    /// Like [`save`](Self::save), but also replaces an [`Attempt`] that was stored under a later
    /// lock. Call this only with a result that stays true whatever a later run does.
    pub(crate) async fn save_over_any_attempt(mut self, record: Record) {
        self.target.token = Some(ABOVE_ALL_TOKENS);
        self.write_last(LastWrite::Save(record), true).await;
    }

    /// Replaces the stored [`Attempt`] with `attempt`. Returns `None` if the write is not sent,
    /// fails, or takes longer than [`STORE_WAIT`].
    pub(crate) async fn replace(&self, attempt: Attempt) -> Option<WriteResult> {
        let Target { store, id, token, .. } = &self.target;
        if token.is_some() {
            self.write_last(LastWrite::Replace(attempt), true).await
        } else if self.target.has_lost_lock() {
            None
        } else {
            let written = in_time(store.begin(id, attempt, Existing::Replace, None)).await;
            written.inspect_err(|error| W::warn(id, WriteProblem::Failed(error))).ok()
        }
    }

    /// Replaces the stored [`Attempt`] with `ended`, which has the end of an interrupted run. Then
    /// reads the record back, to warn of a custom store that drops its `run_info`. A run that
    /// succeeds never pays for that read.
    pub(crate) async fn store_end(&self, ended: Attempt) -> Option<WriteResult> {
        static DROPPED_FIELD_WARNING: LazyLock<LastWarning> = LazyLock::new(LastWarning::default);
        let Target { store, id, .. } = &self.target;
        let written = self.replace(ended).await;
        if written == Some(WriteResult::Stored)
            && let Ok(Some(Entry::Unfinished(stored))) = in_time(store.find(id)).await
            && stored.run_info == RunInfo::default()
            && !self.target.has_lost_lock()
        {
            warn_if_due!(
                DROPPED_FIELD_WARNING,
                %id,
                "the store drops `Attempt::run_info`, so an interrupted call accepts any input, and \
                 the delay of an interrupted request never ends: let your `RecordStore` keep the \
                 bytes of `RunInfo::encode`"
            );
        }
        written
    }

    /// Removes the [`Attempt`], unless this run is a rerun. `may_be_late` is true if the removal
    /// may safely reach the store after the lock has ended.
    async fn remove_first_attempt(&self, may_be_late: bool) {
        let Target { store, id, token, is_rerun, .. } = &self.target;
        if *is_rerun {
            return;
        }
        if may_be_late {
            // Use `write_last`, which keeps a slow call alive in a background task, because a store
            // may discard a call whose future is dropped. Without a token, try only once: a try
            // that returns an error may still have removed the `Attempt`, and a second try could
            // then remove the `Attempt` of a retry.
            self.write_last(LastWrite::Remove, token.is_some()).await;
        } else if self.target.holds_lock()
            && let Err(error) = in_time(store.abort(id, None)).await
        {
            W::warn(id, WriteProblem::Failed(&error));
        }
    }

    /// Runs the write, which continues in a background task if it is slow or the caller is
    /// cancelled. Returns `None` if the write fails or takes longer than [`STORE_WAIT`].
    async fn write_last(&self, write: LastWrite, may_repeat: bool) -> Option<WriteResult> {
        let id = self.target.id;
        let is_save = matches!(write, LastWrite::Save(_));
        let target = self.target.clone();
        let write = async move { target.write_with_retries(write, may_repeat).await };
        let report = move |ended: Result<WriteResult, BoxError>| {
            match &ended {
                Ok(WriteResult::Superseded) if is_save => W::warn(&id, WriteProblem::Superseded),
                Ok(_) => {}
                Err(error) => W::warn(&id, WriteProblem::Failed(error)),
            }
            ended.ok()
        };
        let finish = |write: Write<WriteResult>| write.map(report).map(drop).boxed();
        let Some(ended) = await_or_detach(&self.writer, LATE_WAIT, write, finish).await else {
            W::warn(&id, WriteProblem::Slow);
            return None;
        };
        report(ended)
    }
}

impl Target {
    fn holds_lock(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| !lease.remaining().is_zero())
    }

    /// Returns true if the writer had a lease, and that lease has ended. A request that runs
    /// without a lock on the servers has no lease to lose.
    pub(super) fn has_lost_lock(&self) -> bool {
        self.lease.is_some() && !self.holds_lock()
    }

    /// Tries to remove the [`Attempt`] after [`EARLY_ABORT_DELAY`], while the write that stores it
    /// is still unanswered. The store may have applied that write, and only the reply may be lost.
    ///
    /// The removal is tried only once, because retrying would take permits of [`RETRY_MEMORY`], which
    /// are needed for saving results.
    async fn remove_early(&self) {
        if self.token.is_some() && !self.is_rerun {
            sleep(EARLY_ABORT_DELAY).await;
            // Ignore any error. `remove_late` tries again afterwards, and logs a warning if the
            // `Attempt` stays in the store.
            _ = within(TRY_WAIT, self.store.abort(&self.id, self.token)).await;
        }
    }

    /// Removes the [`Attempt`] of a caller that timed out or was cancelled while the `Attempt` was
    /// being stored, and whose work therefore never ran. `begin` is the pending write that stores
    /// the `Attempt`.
    async fn remove_late<W: Writer>(self, begin: Write<Begun>) {
        let late = match select(begin, pin!(self.remove_early())).await {
            Either::Left((late, _)) => late,
            // `remove_early` has ended before the write was answered. The write may still store the
            // `Attempt` after that removal, so keep waiting for its result.
            Either::Right(((), begin)) => begin.await,
        };
        let removed = match late {
            Ok(Begun::Found(_) | Begun::Superseded) => return,
            Err(error) if is_refused(&error) => return,
            _ if self.is_rerun => return,
            _ if self.token.is_some() => self.write_with_retries(LastWrite::Remove, true).await,
            // Without a fencing token, `abort` can't tell whose `Attempt` it removes. The removal
            // is still safe here: this caller's write has succeeded, and with `Reruns::Refused` no
            // retry replaces the stored `Attempt`.
            Ok(_) if self.reruns == Reruns::Refused => {
                within(LATE_WAIT, self.store.abort(&self.id, None)).await
            }
            Ok(_) if self.holds_lock() => in_time(self.store.abort(&self.id, None)).await,
            // The lock has ended and had no token. The stored `Attempt` may belong to a retry by
            // now, so leave it.
            Ok(_) => return,
            Err(error) => Err(error),
        };
        if let Err(error) = removed {
            W::warn(&self.id, WriteProblem::Failed(&error));
        }
    }

    /// Sends the write. If it fails, `may_repeat` is true and [`RETRY_MEMORY`] has enough permits,
    /// retries it with exponential backoff for up to [`LATE_WAIT`].
    async fn write_with_retries(
        &self,
        mut write: LastWrite,
        may_repeat: bool,
    ) -> Result<WriteResult, BoxError> {
        let started = Instant::now();
        let mut pause = Duration::from_millis(fastrand::u64(50..150));
        let mut repeated = None;
        loop {
            let left = LATE_WAIT.saturating_sub(started.elapsed());
            let one_try = self.try_write(&write, repeated.is_some());
            let error = match within(left.min(TRY_WAIT), one_try).await {
                Ok(written) => return Ok(written),
                Err(error) => error,
            };
            if may_repeat && repeated.is_none() {
                repeated = RETRY_MEMORY.try_acquire_many(cost(&write)).ok();
                if repeated.is_some()
                    && let LastWrite::Save(record) = write
                {
                    write = LastWrite::Save(record.compact());
                }
            }
            if repeated.is_none() || started.elapsed() + pause >= LATE_WAIT {
                return Err(error);
            }
            tracing::debug!(
                id = %self.id,
                error = %Escaped(&error),
                ?pause,
                "the store did not save the outcome of this request, and the write is repeated \
                 after a pause"
            );
            sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 2);
        }
    }

    async fn try_write(
        &self,
        write: &LastWrite,
        is_repeated: bool,
    ) -> Result<WriteResult, BoxError> {
        let Self { store, id, token, .. } = self;
        let record = match write {
            LastWrite::Save(record) => record,
            LastWrite::Remove => return store.abort(id, *token).await,
            LastWrite::Replace(attempt) => {
                return store.begin(id, *attempt, Existing::Replace, *token).await;
            }
        };
        let written = store.save(id, record.clone(), *token).await?;
        if written == WriteResult::Superseded
            && is_repeated
            && let Some(Entry::Finished(stored)) = store.find(id).await?
            && stored.is_copy_of(record)
        {
            // The stored record is this caller's own: a previous try has succeeded, but its reply
            // was lost.
            return Ok(WriteResult::Stored);
        }
        Ok(written)
    }
}

/// Returns how many permits of [`RETRY_MEMORY`] a write needs.
fn cost(write: &LastWrite) -> u32 {
    let bytes = match write {
        LastWrite::Save(record) => WRITE_OVERHEAD + record.content_size(),
        LastWrite::Remove | LastWrite::Replace(_) => WRITE_OVERHEAD,
    };
    u32::try_from(bytes).unwrap_or(u32::MAX).min(MAX_WRITE_COST)
}
