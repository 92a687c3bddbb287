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

use super::backoff::delay_after;
use super::context::Context;
use super::error::{Error, ErrorKind, Failure};
use super::lock::CallLock;
use super::settings::Settings;
use super::telemetry::Outcome;
use crate::records::clock::{unix_now, unix_seconds};
use crate::records::run_info::EndReason;
use crate::records::running::RunningRecord;
use crate::records::{Attempt, Record, RecordId};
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
            run_number: self.attempt.run_info.number.unwrap_or(1),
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
    pub(super) fn save(mut self: Box<Self>, json: Result<Bytes, String>) -> Boundary<'s, ()> {
        Box::pin(async move {
            let Some(record) = self.record.take() else { return };
            let Settings { telemetry, keep_for, backoff, .. } = self.settings;
            let (json, reason) = match json {
                Ok(json) => (Some(json), None),
                Err(reason) => (None, Some(reason)),
            };
            // The value replaces any in-progress record, even after the lock has ended. That record
            // may have the end that a duplicate has stored, or belong to a rerun, but the value is
            // still true: the work was done.
            let completed = Record::of_call(json, unix_seconds(*keep_for));
            record.save_over_any_attempt(completed.with_input(self.attempt.run_info.input)).await;
            backoff.succeeded(&self.id);
            telemetry.count(Outcome::Done);
            if let Some(reason) = reason {
                telemetry.value_not_stored(self.id, &reason);
            }
        })
    }

    /// Stores the outcome of a run that has no value, and returns the error for the caller. After
    /// `not_done`, the in-progress record is undone. In all other cases, the record gets the time
    /// at which the run was interrupted.
    pub(super) fn fail(mut self: Box<Self>, interruption: Interruption) -> Boundary<'s, Error> {
        Box::pin(async move {
            let Self { settings, id, .. } = *self;
            let mut caller_delay = Duration::ZERO;
            let mut locked_for = Duration::ZERO;
            let (reason, source) = match interruption {
                Interruption::Failed(Failure { cause, is_not_done: true }) => {
                    return self.not_done(cause).await;
                }
                Interruption::Failed(Failure { cause, .. }) => {
                    // The work may have cancelled a statement with a timeout of its own. Only a
                    // short delay lets a rerun overlap with that statement, and keeping the key
                    // after every error would keep an operator from settling the call.
                    if settings.rerun_after.is_some_and(|delay| delay < settings.lock_ttl()) {
                        self.keep_key();
                        locked_for = settings.lock_ttl();
                    }
                    (EndReason::Error, cause)
                }
                Interruption::Cancelled(cancellation) => {
                    self.keep_key();
                    locked_for = settings.lock_ttl();
                    // The caller may hold a lock on a resource, which the last statement of the
                    // work still needs. A closed `Redlock` keeps such keys by itself.
                    if !matches!(cancellation, Cancellation::Lost(LostReason::Closed)) {
                        caller_delay = settings.redlock.config().ttl();
                    }
                    self.describe(cancellation)
                }
            };
            let ended = self.ended(reason);
            if let Some(record) = self.record.take() {
                record.store_end(ended).await;
            }
            settings.telemetry.interrupted(id, reason.as_str());
            let until_rerun = settings.until_rerun(&ended);
            // An earlier call would only wait for the key.
            let min_wait = locked_for.saturating_sub(caller_delay).max(self.backoff_of_rerun());
            let retry_after = until_rerun.map(|wait| wait.max(min_wait));
            if !caller_delay.is_zero() {
                sleep(caller_delay).await;
            }
            settings.telemetry.error(id, ErrorKind::OutcomeUnknown, retry_after, Some(source))
        })
    }

    /// Undoes the in-progress record of work that has returned `not_done`, and returns the error
    /// for the caller.
    async fn not_done(&mut self, cause: BoxError) -> Error {
        self.undo().await;
        let Settings { telemetry, backoff, .. } = self.settings;
        let (kind, retry_after) = match self.earlier {
            Some(_) => (ErrorKind::OutcomeUnknown, self.backoff_of_rerun()),
            None => (ErrorKind::NotDone, backoff.failed(self.id)),
        };
        telemetry.error(self.id, kind, Some(retry_after), Some(cause))
    }

    /// Returns the backoff after a failed rerun, which grows with the age of its record. Returns
    /// zero after a first run.
    fn backoff_of_rerun(&self) -> Duration {
        let Some(earlier) = self.earlier else { return Duration::ZERO };
        delay_after(Duration::from_secs(unix_now().saturating_sub(earlier.started_at)))
    }

    /// Returns the in-progress record that says that this run has just ended.
    fn ended(&self, reason: EndReason) -> Attempt {
        self.settings.with_delay(self.attempt.ended_at(unix_now(), reason))
    }

    /// Undoes the in-progress record of a run that was cancelled before its work began, and returns
    /// the error for the caller.
    pub(super) async fn give_up(mut self, cancellation: Cancellation) -> Error {
        self.undo().await;
        if let Cancellation::Lost(LostReason::Closed) = cancellation {
            return self.settings.telemetry.error(self.id, ErrorKind::Stopping, None, None);
        }
        self.settings.unavailable(self.id, None, self.describe(cancellation).1)
    }

    /// Puts the store back into the state that it had before this run. A first run removes its
    /// in-progress record. A rerun restores the record of the earlier run instead, because the
    /// outcome of that run is still unknown. The restored record has its original end, so the
    /// `rerun_after` delay does not start again.
    async fn undo(&mut self) {
        let Some(record) = self.record.take() else { return };
        match self.earlier {
            Some(earlier) => _ = record.replace(earlier).await,
            None => record.remove().await,
        }
    }

    /// Keeps the key locked for one TTL after the work was interrupted. The last statement that the
    /// work has sent to a database may still be running, and a rerun must not overlap with it.
    fn keep_key(&self) {
        if let Some(record) = &self.record {
            Guard::keep_for_ttl(iter::once(&*record.writer().guard));
        }
    }

    /// Returns the reason for the record, and the source of the error.
    fn describe(&self, cancellation: Cancellation) -> (EndReason, BoxError) {
        match cancellation {
            Cancellation::Timeout => {
                let timeout = self.settings.timeout;
                let source = format!("the run has reached its `timeout` of {timeout:?}");
                (EndReason::Timeout, source.into())
            }
            Cancellation::Lost(reason) => {
                (EndReason::LostLock, format!("the lock was lost: {reason}").into())
            }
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
        let reason = if thread::panicking() { EndReason::Panic } else { EndReason::Dropped };
        let ended = self.ended(reason);
        let telemetry = Arc::clone(&self.settings.telemetry);
        let id = self.id;
        // Log in the task and not here. This `drop` may run during a panic, and if the tracing
        // subscriber then panicked too, the process would abort.
        let ending = async move {
            record.store_end(ended).await;
            telemetry.count(Outcome::Failed(ErrorKind::OutcomeUnknown));
            telemetry.interrupted(id, reason.as_str());
        };
        runtime.spawn(ending.in_current_span());
    }
}
