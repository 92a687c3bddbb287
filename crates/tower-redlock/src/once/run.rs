//! One run of the work. It begins when its in-progress record is stored, and ends with the write
//! that stores its outcome.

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
    /// The record ids of the calls whose work this task is currently polling, the outermost first.
    /// A new call reads them to find out whether it is nested in the work of another call.
    pub(super) static ENCLOSING: Vec<RecordId>;
}

/// The reason why a run has ended without a value.
pub(super) enum Interruption {
    Failed(Failure),
    Cancelled(Cancellation),
}

/// The reason why the work is cancelled: its timeout has expired, or its lock is lost.
#[derive(Clone, Copy)]
pub(super) enum Cancellation {
    Timeout,
    Lost(LostReason),
}

/// A run whose in-progress record is stored. If it is dropped before [`save`](Self::save) or
/// [`fail`](Self::fail), it spawns a task that marks the record as interrupted.
pub(super) struct Run<'s> {
    pub(super) settings: &'s Settings,
    pub(super) id: RecordId,
    /// `None` once the write that stores the outcome of the run has begun.
    pub(super) record: Option<RunningRecord<CallLock>>,
    pub(super) lease: Lease,
    /// The in-progress record that was stored for this run.
    pub(super) attempt: Attempt,
    /// If this run repeats an interrupted run, the in-progress record of that earlier run, with the
    /// time of its end in `latest_at`.
    pub(super) earlier: Option<Attempt>,
    /// The instant from which the timeout counts. It is read together with the Unix time in
    /// `attempt.latest_at`, so that another process can compute from the stored record by when the
    /// timeout must have expired.
    pub(super) started: Instant,
}

impl<'s> Run<'s> {
    /// Returns the reason why the work must not be polled, if there is one.
    ///
    /// This method reads the clocks instead of waiting for a timer. Suppose that the process is
    /// suspended until its lock has expired. When it resumes, the work may get an answer from its
    /// socket before any timer has fired, and would go on to charge under a lock that another
    /// process has taken.
    pub(super) fn cancellation(&self) -> Option<Cancellation> {
        if let LeaseState::Lost(reason) = self.lease.state() {
            return Some(Cancellation::Lost(reason));
        }
        self.time_left().is_zero().then_some(Cancellation::Timeout)
    }

    fn time_left(&self) -> Duration {
        self.settings.timeout.saturating_sub(self.started.elapsed())
    }

    /// Runs the work until it returns, its timeout expires, or the lock is lost.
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

    /// Stores the completed record, with the value of the work in `json`. If `json` is an `Err`,
    /// the record only says that the work was done, and the error is logged as the reason.
    pub(super) fn save(mut self, json: Result<Bytes, String>) -> Boundary<'s, ()> {
        Box::pin(async move {
            let Some(record) = self.record.take() else { return };
            let Settings { telemetry, keep_for, .. } = self.settings;
            let (json, reason) = match json {
                Ok(json) => (Some(json), None),
                Err(reason) => (None, Some(reason)),
            };
            // A failed write may always be retried, even after the lock has ended. The late write
            // may then replace the in-progress record of a rerun, but what it stores is still true:
            // the work was done.
            record.save(value::record(json, unix_seconds(*keep_for)), true).await;
            telemetry.count(Outcome::Done);
            if let Some(reason) = reason {
                telemetry.value_not_stored(self.id, &reason);
            }
        })
    }

    /// Stores the outcome of a run that has no value, and returns the error for the caller. After
    /// `not_done`, the in-progress record is undone. In all other cases, the record gets the time
    /// at which the run was interrupted.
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

    /// Undoes the in-progress record of a run that was cancelled before its work began, and returns
    /// the error for the caller.
    pub(super) async fn give_up(mut self, cancellation: Cancellation) -> Error {
        self.undo().await;
        let telemetry = &self.settings.telemetry;
        if let Cancellation::Lost(LostReason::Closed) = cancellation {
            return telemetry.error(self.id, ErrorKind::Stopping, None, None);
        }
        telemetry.unavailable(self.id, None, self.describe(cancellation).1)
    }

    /// Puts the store back into the state that it had before this run. A first run removes its
    /// in-progress record. A rerun restores the record of the earlier run instead, because the
    /// outcome of that run is still unknown. The restored record has its original end, so the
    /// `rerun_after` delay does not start again.
    async fn undo(&mut self) {
        let Some(record) = self.record.take() else { return };
        match self.earlier {
            Some(earlier) => record.replace(earlier).await,
            None => record.remove().await,
        }
    }

    /// Keeps the key locked for one TTL after the work was cancelled. The last statement that the
    /// work has sent to a database may still be running, and a rerun must not overlap with it.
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
        // Without a runtime, nothing can be written. The in-progress record stays as it is, so
        // later calls treat this run like one whose process has crashed.
        let Ok(runtime) = Handle::try_current() else { return };
        let reason = if thread::panicking() { "panic" } else { "dropped" };
        let ended = ended_at(self.attempt, unix_now());
        let telemetry = Arc::clone(&self.settings.telemetry);
        let id = self.id;
        // Log in the task and not here. This `drop` may run during a panic, and if the tracing
        // subscriber then panicked too, the process would abort.
        let ending = async move {
            record.replace(ended).await;
            telemetry.count(Outcome::Failed(ErrorKind::OutcomeUnknown));
            telemetry.interrupted(id, reason);
        };
        runtime.spawn(ending.in_current_span());
    }
}
