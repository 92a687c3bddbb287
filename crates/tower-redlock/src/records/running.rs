//! The entry of work that is running: its attempt is stored, and later replaced with the result or
//! removed.
//!
//! An attempt that is left in the store without a lock counts as interrupted work, whose retries are
//! refused by default. A slow store or a cancelled caller must not leave such an attempt behind. So
//! if the caller stops waiting for a write, at the latest after `STORE_WAIT`, the write moves to a
//! task that keeps the key locked.
//!
//! An attempt is removed in these cases:
//!
//! - No work was done, and the caller calls [`RunningRecord::remove`].
//! - The write of the attempt has failed, but may have been applied.
//! - The caller has timed out or was dropped before it read the result of the write. A task then
//!   runs [`Target::remove_late`], which waits for that result.
//!
//! The attempt of a rerun is never removed, because the interrupted run may have done work.
//!
//! Without a fencing token, the store can't tell whose attempt a write removes or replaces. So such a
//! write is never repeated, and is sent only while the lock is held. There is one exception: if the
//! store has confirmed the attempt and the policy is [`Reruns::Refused`], no retry replaces that
//! attempt, so its removal may come at any time.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, FutureExt, select};
use redlock_core::{FencingToken, Lease};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::id::RecordId;
use super::late_write::{Write, await_or_detach};
use super::store::erased::Store;
use super::store::record::Record;
use super::store::{Attempt, Begun, Entry, Existing, WriteResult, is_refused};
use super::writer::{WriteProblem, Writer};
use crate::BoxError;
use crate::cause::Escaped;
use crate::store_call::{STORE_WAIT, in_time, no_answer, within};

/// For how long a background task keeps waiting for a write to the store, or repeating it.
const LATE_WAIT: Duration = Duration::from_secs(120);

/// The time limit for one try of a write. If a write gets no answer for this long, its connection
/// may be dead. Ending the try lets the next try use another connection.
const TRY_WAIT: Duration = Duration::from_secs(30);

/// How long [`Target::remove_early`] waits before it removes an attempt whose write has no answer. If the
/// store is only slow, it answers during this wait, and the extra call is not needed. If its
/// connection is dead, the store has time to reconnect. The key stays locked for [`TRY_WAIT`], so
/// half of that time is left for the removal.
const EARLY_ABORT_DELAY: Duration = Duration::from_secs(TRY_WAIT.as_secs() / 2);

/// The limit of the exponential backoff between two tries of a write.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Limits the memory of the failed writes that this process repeats, with one permit for each byte.
/// Without a limit, a store that accepts attempts and refuses responses would fill the memory.
static REPEATED: Semaphore = Semaphore::const_new(REPEATED_BYTES as usize);

const REPEATED_BYTES: u32 = 512 * 1024 * 1024;

/// The approximate size of the tasks and the lock that a repeated write keeps, even a removal.
const WRITE_OVERHEAD: usize = 7 * 1024;

/// The most bytes that one write counts, so that 1,000 responses of any size are repeated.
const MAX_WRITE_COST: u32 = REPEATED_BYTES / 1000;

/// Whether a retry runs work again that was interrupted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reruns {
    /// No retry runs, so no retry replaces a stored attempt.
    Refused,
    /// A retry may run, and replaces the stored attempt with its own.
    Allowed,
    /// No attempts are stored, so a retry runs as if it were the first.
    Untracked,
}

/// When the entry is read under the lock.
#[derive(Clone, Copy)]
pub(super) enum Read {
    /// The entry was read before the attempt is stored.
    Done,
    /// The call that stores the attempt also reads the entry. The lock must have a fencing token,
    /// for this reason: the store may have the attempt of an earlier, interrupted run. After an
    /// error the caller removes its own attempt, and without a token it could remove the earlier
    /// attempt instead.
    WithWrite,
}

/// The write that ends an attempt.
enum LastWrite {
    /// The result replaces the attempt.
    Save(Record),
    /// The attempt is removed.
    Remove,
    /// This attempt replaces the stored one.
    Replace(Attempt),
}

/// The entry of work that runs under the lock of `W`. [`begin`](super::begin::begin) stores its
/// attempt.
pub(crate) struct RunningRecord<W> {
    writer: W,
    pub(super) target: Target,
}

/// The entry to which the writes go. It does not keep the lock, so that a write can outlive its
/// [`Writer`].
#[derive(Clone)]
pub(super) struct Target {
    pub(super) store: Arc<dyn Store>,
    pub(super) id: RecordId,
    lease: Option<Lease>,
    pub(super) token: Option<FencingToken>,
    pub(super) reruns: Reruns,
    /// Whether the store had the attempt of an interrupted run.
    pub(super) is_rerun: bool,
}

impl<W: Writer> RunningRecord<W> {
    /// `writer` holds the lock of `id`, which has this `lease`.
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

    /// Returns whether a write may still reach the store after the lock has ended. By then a retry
    /// may have begun, and the late write must not overwrite the attempt of that retry. This is
    /// certain if retries are refused, because they store no attempt. Otherwise it is certain only
    /// if the lock has a fencing token, because the retry's attempt then has a larger token.
    pub(crate) fn may_be_written_late(&self) -> bool {
        match self.target.reruns {
            Reruns::Refused => true,
            Reruns::Allowed => self.target.token.is_some(),
            Reruns::Untracked => false,
        }
    }

    /// Stores the attempt, and waits up to [`STORE_WAIT`] for the result. After a timeout the work
    /// does not run, so a task removes the attempt once it is stored. Otherwise a retry would find
    /// interrupted work.
    pub(super) async fn store_attempt(
        &self,
        attempt: Attempt,
        read: Read,
    ) -> Result<Begun, BoxError> {
        let Target { id, token, is_rerun, .. } = self.target;
        // Replace only an interrupted attempt that the lookup has seen. An attempt that has appeared
        // since then comes from a second holder of the lock, and must stay.
        let existing = if is_rerun { Existing::Replace } else { Existing::Keep };
        let store = Arc::clone(&self.target.store);
        let begin = within(LATE_WAIT, async move {
            match read {
                Read::Done => store.begin(&id, attempt, existing, token).await.map(Begun::from),
                Read::WithWrite => store.find_or_begin(&id, attempt, token).await,
            }
        });
        let finish = |begin| self.target.clone().remove_late::<W>(begin).boxed();
        // If the write hangs, keep the key locked for `TRY_WAIT` and not for the longer `LATE_WAIT`.
        // The work has not run, so a retry should soon get its chance.
        let answer = await_or_detach(&self.writer, TRY_WAIT, begin, finish).await;
        let begun = answer.ok_or_else(|| no_answer(STORE_WAIT))?;
        if begun.as_ref().is_err_and(|error| !is_refused(error)) {
            // The attempt may be stored even though the store did not confirm it. If it is not, a
            // retry can store its own attempt under any policy, and only a fencing token protects
            // that attempt from a late removal.
            self.remove_first_attempt(token.is_some()).await;
        }
        begun
    }

    /// Replaces the attempt with the result of the work. If `may_repeat` is set, a failed write is
    /// repeated for up to [`LATE_WAIT`], so that a short failover of the store does not leave the
    /// work interrupted.
    ///
    /// Returns `None` if the write fails or takes longer than [`STORE_WAIT`].
    pub(crate) async fn save(&self, record: Record, may_repeat: bool) -> Option<WriteResult> {
        self.write_last(LastWrite::Save(record), may_repeat).await
    }

    /// Removes the attempt, because no work was done. Does nothing in a rerun, because the
    /// interrupted run may have done work.
    pub(crate) async fn remove(&self) {
        if self.target.reruns != Reruns::Untracked {
            self.remove_first_attempt(self.may_be_written_late()).await;
        }
    }

    /// Replaces the attempt with another one, because the work has ended without a result.
    pub(crate) async fn replace(&self, attempt: Attempt) {
        let Target { store, id, token, .. } = &self.target;
        if token.is_some() {
            self.write_last(LastWrite::Replace(attempt), true).await;
            return;
        }
        if self.target.holds_lock()
            && let Err(error) = in_time(store.begin(id, attempt, Existing::Replace, None)).await
        {
            W::warn(id, WriteProblem::Failed(&error));
        }
    }

    async fn remove_first_attempt(&self, may_be_late: bool) {
        let Target { store, id, token, is_rerun, .. } = &self.target;
        if *is_rerun {
            return;
        }
        if may_be_late {
            // `write_last` keeps waiting, because a store may discard a call that nobody waits for.
            // Without a token it tries only once: a try that fails may still have removed the
            // attempt, and the next try could then remove that of a retry.
            self.write_last(LastWrite::Remove, token.is_some()).await;
        } else if self.target.holds_lock()
            && let Err(error) = in_time(store.abort(id, None)).await
        {
            W::warn(id, WriteProblem::Failed(&error));
        }
    }

    /// Runs the write, which continues in a task if it is slow or the caller is dropped. Returns
    /// `None` if the write fails or takes longer than [`STORE_WAIT`].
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

    /// Removes the attempt of a caller that has stopped waiting for its write. The write has no
    /// answer yet, but the store may have saved the attempt, and only the reply may be lost. The
    /// removal is tried only once, because the permits of [`REPEATED`] are needed to save results.
    async fn remove_early(&self) {
        if self.token.is_some() && !self.is_rerun {
            sleep(EARLY_ABORT_DELAY).await;
            // An error is ignored here. `remove_late` runs afterwards, and logs a warning if the
            // attempt stays in the store.
            _ = within(TRY_WAIT, self.store.abort(&self.id, self.token)).await;
        }
    }

    /// Removes the attempt of a caller that timed out or was dropped while the attempt was being
    /// stored, so that its work never ran. `begin` is that write.
    async fn remove_late<W: Writer>(self, begin: Write<Begun>) {
        let late = match select(begin, pin!(self.remove_early())).await {
            Either::Left((late, _)) => late,
            // `remove_early` has ended before the write was answered. The write may still store the
            // attempt after that removal, so keep waiting for its result.
            Either::Right(((), begin)) => begin.await,
        };
        let removed = match late {
            Ok(Begun::Found(_) | Begun::Superseded) => return,
            Err(error) if is_refused(&error) => return,
            _ if self.is_rerun => return,
            _ if self.token.is_some() => self.write_with_retries(LastWrite::Remove, true).await,
            // Without a fencing token, `abort` can't tell whose attempt it removes. The removal is
            // still safe here, because this caller's write has succeeded, and no retry replaces its
            // attempt.
            Ok(_) if self.reruns == Reruns::Refused => {
                within(LATE_WAIT, self.store.abort(&self.id, None)).await
            }
            Ok(_) if self.holds_lock() => in_time(self.store.abort(&self.id, None)).await,
            // A retry may have replaced the attempt with its own, so the attempt is not removed.
            Ok(_) => return,
            Err(error) => Err(error),
        };
        if let Err(error) = removed {
            W::warn(&self.id, WriteProblem::Failed(&error));
        }
    }

    /// Makes the write. If `may_repeat` is set, a failed write is repeated for up to [`LATE_WAIT`].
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
                repeated = REPEATED.try_acquire_many(cost(&write)).ok();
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

/// Returns how many permits of [`REPEATED`] a write needs.
fn cost(write: &LastWrite) -> u32 {
    let bytes = match write {
        LastWrite::Save(record) => WRITE_OVERHEAD + record.content_size(),
        LastWrite::Remove | LastWrite::Replace(_) => WRITE_OVERHEAD,
    };
    u32::try_from(bytes).unwrap_or(u32::MAX).min(MAX_WRITE_COST)
}
