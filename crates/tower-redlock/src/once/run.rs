//! One run of the work: from its stored attempt to the write that says how it has ended.

use std::future::poll_fn;
use std::iter;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use redlock_core::__private::GuardExt;
use redlock_core::locks::{LeaseState, LostReason};
use redlock_core::{Guard, Lease};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};
use tracing::Instrument;

use super::context::Context;
use super::error::{Error, ErrorKind, Failure};
use super::lock::CallLock;
use super::settings::{Settings, ended_at};
use super::telemetry::Outcome;
use super::value;
use crate::records::running::RunningRecord;
use crate::records::store::record::{unix_now, unix_seconds};
use crate::records::{Attempt, RecordId};
use crate::{Boundary, BoxError};

tokio::task_local! {
    /// The ids of the calls whose work is being polled, the outermost first.
    pub(super) static ENCLOSING: Vec<RecordId>;
}

/// Why a run has no value.
pub(super) enum Interruption {
    Failed(Failure),
    Cancelled(Cancellation),
}

/// Why the work is dropped before its end.
#[derive(Clone, Copy)]
pub(super) enum Cancellation {
    Timeout,
    Lost(LostReason),
}

/// A run whose attempt is stored. Dropping it before [`save`](Self::save) or [`fail`](Self::fail)
/// stores that the run was interrupted.
pub(super) struct Run<'s> {
    pub(super) settings: &'s Settings,
    pub(super) id: RecordId,
    /// `None` once the last write has begun.
    pub(super) record: Option<RunningRecord<CallLock>>,
    pub(super) lease: Lease,
    /// The stored attempt.
    pub(super) attempt: Attempt,
    /// The attempt of the interrupted run, with its end, if this run is a rerun.
    pub(super) earlier: Option<Attempt>,
    /// The start of the timeout. It is taken with the `latest_at` of `attempt`, so that another process
    /// can tell when the timeout has ended at the latest.
    pub(super) started: Instant,
}

impl<'s> Run<'s> {
    /// Returns the reason why the work must not be polled, if there is one.
    ///
    /// This reads the clocks instead of waiting for a timer. A process that resumes after a pause may
    /// get an answer from its socket before any timer has fired, and the work would then go on to
    /// charge under a lock that another process has taken.
    pub(super) fn cancellation(&self) -> Option<Cancellation> {
        if let LeaseState::Lost(reason) = self.lease.state() {
            return Some(Cancellation::Lost(reason));
        }
        self.time_left().is_zero().then_some(Cancellation::Timeout)
    }

    fn time_left(&self) -> Duration {
        self.settings.timeout.saturating_sub(self.started.elapsed())
    }

    /// Runs the work until it returns, its timeout ends or the lock is lost.
    pub(super) async fn watch<T, F>(
        &self,
        work: impl FnOnce(Context) -> F,
    ) -> Result<T, Interruption>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let context = Context {
            reference: self.id.reference(),
            is_rerun: self.earlier.is_some(),
            lease: self.lease.clone(),
        };
        // The future is boxed, because a large one could overflow the stack of a debug build.
        let mut work = pin!(ENCLOSING.scope(self.with_enclosing(), Box::pin(work(context))));
        let mut cancelled = None;
        poll_fn(|cx| {
            if let Some(cancellation) = self.cancellation() {
                return Poll::Ready(Err(Interruption::Cancelled(cancellation)));
            }
            if let Poll::Ready(result) = work.as_mut().poll(cx) {
                return Poll::Ready(result.map_err(Interruption::Failed));
            }
            let cancelled = cancelled.get_or_insert_with(|| self.cancelled());
            Poll::Ready(Err(Interruption::Cancelled(ready!(Pin::new(cancelled).poll(cx)))))
        })
        .await
    }

    fn with_enclosing(&self) -> Vec<RecordId> {
        let mut ids = ENCLOSING.try_get().unwrap_or_default();
        ids.push(self.id);
        ids
    }

    fn cancelled(&self) -> Boundary<'_, Cancellation> {
        Box::pin(async {
            let lost = pin!(self.lease.lost());
            match select(lost, pin!(sleep(self.time_left()))).await {
                Either::Left((reason, _)) => Cancellation::Lost(reason),
                Either::Right(_) => Cancellation::Timeout,
            }
        })
    }

    /// Stores the value of the work, or the fact that it was done if `json` has the reason why there is
    /// no value to store.
    pub(super) fn save(mut self, json: Result<Bytes, String>) -> Boundary<'s, ()> {
        Box::pin(async move {
            let Some(record) = self.record.take() else { return };
            let Settings { telemetry, keep_for, .. } = self.settings;
            let (json, reason) = match json {
                Ok(json) => (Some(json), None),
                Err(reason) => (None, Some(reason)),
            };
            // The write may always be repeated. Even if it replaces the attempt of a rerun, it is
            // right that the work was done.
            record.save(value::record(json, unix_seconds(*keep_for)), true).await;
            telemetry.count(Outcome::Done);
            if let Some(reason) = reason {
                telemetry.value_not_stored(self.id, &reason);
            }
        })
    }

    /// Stores how a run without a value has ended, and returns its error.
    pub(super) fn fail(mut self, interruption: Interruption) -> Boundary<'s, Error> {
        Box::pin(async move {
            let telemetry = &self.settings.telemetry;
            let (reason, source) = match interruption {
                Interruption::Failed(Failure { cause, is_not_done: true }) => {
                    self.undo().await;
                    let is_rerun = self.earlier.is_some();
                    let kind =
                        if is_rerun { ErrorKind::OutcomeUnknown } else { ErrorKind::NotDone };
                    return telemetry.retry_soon(self.id, kind, cause);
                }
                Interruption::Failed(Failure { cause, .. }) => ("error", cause),
                Interruption::Cancelled(cancellation) => {
                    self.keep_key();
                    self.describe(cancellation)
                }
            };
            let ended = ended_at(self.attempt, unix_now());
            if let Some(record) = self.record.take() {
                record.replace(ended).await;
            }
            telemetry.interrupted(self.id, reason);
            let retry_after = self.settings.until_rerun(&ended);
            telemetry.error(self.id, ErrorKind::OutcomeUnknown, retry_after, Some(source))
        })
    }

    /// Takes the attempt back, because the run was cancelled before its work began.
    pub(super) async fn give_up(mut self, cancellation: Cancellation) -> Error {
        self.undo().await;
        let telemetry = &self.settings.telemetry;
        if let Cancellation::Lost(LostReason::Closed) = cancellation {
            return telemetry.error(self.id, ErrorKind::Stopping, None, None);
        }
        telemetry.unavailable(self.id, None, self.describe(cancellation).1)
    }

    /// Removes the attempt of a first run. A rerun restores the earlier attempt instead, whose outcome
    /// is still unknown, and whose delay does not begin again.
    async fn undo(&mut self) {
        let Some(record) = self.record.take() else { return };
        match self.earlier {
            Some(earlier) => record.replace(earlier).await,
            None => record.remove().await,
        }
    }

    /// Keeps the key locked for one TTL after the work was cancelled. The last statement that the work
    /// has sent may still be running, and a rerun must not overlap it.
    fn keep_key(&self) {
        if let Some(record) = &self.record {
            Guard::keep_for_ttl(iter::once(&*record.writer().guard));
        }
    }

    /// Returns the `reason` for the log, and the source of the error.
    fn describe(&self, cancellation: Cancellation) -> (&'static str, BoxError) {
        match cancellation {
            Cancellation::Timeout => {
                let timeout = self.settings.timeout;
                ("timeout", format!("the run has reached its `timeout` of {timeout:?}").into())
            }
            Cancellation::Lost(reason) => ("lost", format!("the lock was lost: {reason}").into()),
        }
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        self.keep_key();
        let Some(record) = self.record.take() else { return };
        // Without a runtime, the attempt stays as it is, and counts as a crash.
        let Ok(runtime) = Handle::try_current() else { return };
        let reason = if thread::panicking() { "panic" } else { "dropped" };
        let ended = ended_at(self.attempt, unix_now());
        let telemetry = Arc::clone(&self.settings.telemetry);
        let id = self.id;
        // The task also logs, because a subscriber that panics during a panic would end the process.
        let ending = async move {
            record.replace(ended).await;
            telemetry.count(Outcome::Failed(ErrorKind::OutcomeUnknown));
            telemetry.interrupted(id, reason);
        };
        runtime.spawn(ending.in_current_span());
    }
}
