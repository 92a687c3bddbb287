//! Decides whether a call of `Once::run` runs its work: looks up the record, takes its lock, and
//! stores an in-progress record.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use redlock_core::__private::{RedlockExt, RunningCall};
use redlock_core::Guard;
use tokio::task::yield_now;
use tokio::time::Instant;

use super::backoff::delay_after;
use super::error::{Error, ErrorKind};
use super::lock::CallLock;
use super::run::{ENCLOSING, Run};
use super::settings::{LOCK_NAME, Settings};
use crate::Boundary;
use crate::records::begin::{Known, Start, begin, peek};
use crate::records::call::RUNNING;
use crate::records::locked::NeedsToken;
use crate::records::rerun::Reruns;
use crate::records::run_info::{InputHash, whole_seconds};
use crate::records::running::RunningRecord;
use crate::records::{Attempt, Entry, Label, Record, RecordId};

/// The expiry of an in-progress record, as a Unix time. Such a record must never expire, because a
/// redelivered message would then run the work again. The value is the end of the year 9999 and not
/// `u64::MAX`, which a custom store may cast to a signed integer, and so to a time in the past.
const NEVER: u64 = 253_402_300_799;

/// The result of [`start`]: the call either runs the work, or returns the value of a stored record.
pub(super) enum Started<'s> {
    /// The run is boxed, because it is large, and is moved from step to step.
    Run(Box<Run<'s>>),
    Replay(Record),
}

/// Begins the call with this key. Returns the completed record if the store has one. Otherwise
/// takes the lock and stores an in-progress record, or returns the error that keeps the work from
/// running.
pub(super) fn start(
    settings: &Settings,
    id: RecordId,
    key: String,
    input: Option<InputHash>,
) -> Boundary<'_, Result<Started<'_>, Error>> {
    Box::pin(async move {
        let telemetry = &settings.telemetry;
        let mut call = match Call::admit(settings, id, input) {
            Ok(call) => call,
            Err(refusal) => {
                // Without an await, a leader that calls in a loop would keep its term from ending.
                yield_now().await;
                return Err(refusal);
            }
        };

        let found = peek(&*settings.store, &id, key.len()).await;
        let mut known = Known::ProbablyMissing;
        let mut running_for = Duration::ZERO;
        match found.map_err(|error| settings.unavailable(id, None, error))? {
            None => {}
            Some(Entry::Finished(record)) => return replay(settings, id, input, record),
            Some(Entry::Unfinished(attempt)) => {
                if inputs_differ(input, attempt.run_info.input) {
                    return Err(telemetry.key_reused(id));
                }
                // A record with an end belongs to an interrupted run, so the call can fail without
                // taking the lock if no rerun is due. A run without an end may be in progress or
                // may have crashed, and only trying to take the lock shows which.
                let until_rerun = settings.until_rerun(&attempt);
                if attempt.has_end() && until_rerun != Some(Duration::ZERO) {
                    return Err(telemetry.refused(id, until_rerun));
                }
                known = Known::Nothing;
                running_for = attempt.idle_for();
            }
        }
        let guard = call.lock(running_for).await?;
        let label = Label::new(format_args!("{} {key}", telemetry.name));
        call.begin(guard, known, label).await
    })
}

/// Returns true if a call and a record both have an input, and these are not the same.
fn inputs_differ(of_call: Option<InputHash>, stored: Option<InputHash>) -> bool {
    of_call.zip(stored).is_some_and(|(of_call, stored)| of_call != stored)
}

fn replay(
    settings: &Settings,
    id: RecordId,
    input: Option<InputHash>,
    record: Record,
) -> Result<Started<'_>, Error> {
    if inputs_differ(input, InputHash::from_trailers(&record.trailers)) {
        return Err(settings.telemetry.key_reused(id));
    }
    Ok(Started::Replay(record))
}

/// A call that has not begun its work yet. It is already registered, so `Redlock::finish_jobs`
/// waits for it.
struct Call<'s> {
    settings: &'s Settings,
    id: RecordId,
    input: Option<InputHash>,
    running: RunningCall,
    /// True if this call is made from within the work of another call. A shutdown does not reject a
    /// nested call, because the outer work would then fail halfway.
    is_nested: bool,
}

impl<'s> Call<'s> {
    fn admit(
        settings: &'s Settings,
        id: RecordId,
        input: Option<InputHash>,
    ) -> Result<Self, Error> {
        let is_within_itself = ENCLOSING.try_with(|ids| ids.contains(&id));
        if is_within_itself == Ok(true) {
            let cause = "the work of this call makes a call with the same name and key, which would \
                         wait for itself: give the inner call another name or key";
            return Err(settings.telemetry.in_progress(id, Duration::ZERO, cause.into()));
        }
        let running = settings.redlock.begin_call();
        let call = Self { settings, id, input, running, is_nested: is_within_itself.is_ok() };
        if call.running.is_refused() && !call.is_nested {
            return Err(call.stopping());
        }
        Ok(call)
    }

    fn stopping(&self) -> Error {
        self.settings.telemetry.error(self.id, ErrorKind::Stopping, None, None)
    }

    /// Waits for the lock of the record id, whose latest run began or ended `running_for` ago.
    /// Unless the call is nested, a shutdown ends the wait with `ErrorKind::Stopping`, because
    /// another instance can handle the message.
    async fn lock(&mut self, running_for: Duration) -> Result<Guard, Error> {
        let settings = self.settings;
        let request = settings.redlock.lock(self.id.lock_key()).name(LOCK_NAME);
        let request = request.ttl(settings.lock_ttl()).wait(settings.wait());
        let locked = if self.is_nested {
            Some(request.await)
        } else {
            match select(pin!(self.running.refused()), pin!(request.into_future())).await {
                Either::Left(_) => None,
                Either::Right((locked, _)) => Some(locked),
            }
        };
        match locked {
            Some(Ok(guard)) => Ok(guard),
            Some(Err(error)) if error.is_contended() => {
                Err(settings.telemetry.in_progress(self.id, delay_after(running_for), error.into()))
            }
            Some(Err(error)) if !error.is_closed() => {
                Err(settings.unavailable(self.id, error.retry_after(), error.into()))
            }
            Some(Err(_)) | None => Err(self.stopping()),
        }
    }

    /// Reads the record again under its lock, and stores an in-progress record if the work may run.
    async fn begin(self, guard: Guard, known: Known, label: Label) -> Result<Started<'s>, Error> {
        let Self { settings, id, input, running, .. } = self;
        let telemetry = &settings.telemetry;
        let lease = guard.lease().clone();
        let redlock = Arc::clone(&settings.redlock);
        let lock = CallLock { guard: Arc::new(guard), call: running, redlock };
        let store = Arc::clone(&settings.store);
        // Pass `Reruns::Allowed` even if this instance has no `rerun_after`. Another instance may
        // have that setting, for example during a deployment, and may replace our in-progress
        // record.
        let mut record = RunningRecord::new(lock, store, id, Some(lease.clone()), Reruns::Allowed);

        let mut plan = Plan::new(settings, None, input, label);
        let decide = |interrupted: Option<Attempt>| {
            if let Some(interrupted) = interrupted {
                let earlier = check_rerun(settings, input, interrupted)?;
                plan = Plan::new(settings, Some(earlier), input, label);
            }
            Ok::<_, Box<Refusal>>(plan.attempt)
        };
        let start = begin(&mut record, known, decide).await;
        match start.map_err(|error| settings.unavailable(id, None, error))? {
            Start::Run => {
                let Plan { attempt, earlier, started } = plan;
                record.writer().guard.keep_on_close();
                let run =
                    Run { settings, id, record: Some(record), lease, attempt, earlier, started };
                match run.cancellation() {
                    None => Ok(Started::Run(Box::new(run))),
                    Some(cancellation) => Err(run.give_up(cancellation).await),
                }
            }
            Start::Replay(finished) => replay(settings, id, input, finished),
            Start::Interrupted(refusal) => {
                // Store the end of a crashed run, so that `rerun_after` and `--older-than` count
                // from a fixed time. Otherwise each call would take its own current time as the
                // end, until the run's timeout had expired.
                if refusal.has_crashed {
                    record.store_end(refusal.ended).await;
                }
                Err(refusal.error(settings, id))
            }
            Start::NeedsToken => {
                Err(telemetry.error(id, ErrorKind::OutcomeUnknown, None, Some(NeedsToken.into())))
            }
            Start::Superseded => {
                let cause = "the lock was lost, so another call may have written the record";
                Err(telemetry.in_progress(id, Duration::ZERO, cause.into()))
            }
        }
    }
}

/// Decides whether a call with this input may repeat the `interrupted` run. If so, returns the
/// record of that run, with its end. The caller has to hold the lock of the record.
fn check_rerun(
    settings: &Settings,
    input: Option<InputHash>,
    interrupted: Attempt,
) -> Result<Attempt, Box<Refusal>> {
    let has_crashed = !interrupted.has_end();
    let ended = settings.with_delay(interrupted.with_end(Some(settings.timeout)));
    let is_key_reused = inputs_differ(input, ended.run_info.input);
    let until_rerun = settings.until_rerun(&ended);
    if is_key_reused || until_rerun != Some(Duration::ZERO) {
        return Err(Box::new(Refusal { ended, has_crashed, is_key_reused, until_rerun }));
    }
    Ok(ended)
}

/// The fields of a [`Run`] that are chosen before its in-progress record is stored. `Run` documents
/// them.
struct Plan {
    attempt: Attempt,
    earlier: Option<Attempt>,
    started: Instant,
}

impl Plan {
    fn new(
        settings: &Settings,
        earlier: Option<Attempt>,
        input: Option<InputHash>,
        label: Label,
    ) -> Self {
        let started = Instant::now();
        let mut attempt = Attempt::of_new_run(RUNNING, earlier.as_ref(), NEVER).with_label(label);
        attempt.run_info.timeout_seconds = Some(whole_seconds(settings.timeout));
        attempt.run_info.input = input.or_else(|| earlier?.run_info.input);
        Self { attempt, earlier, started }
    }
}

/// An interrupted run that this call may not repeat.
struct Refusal {
    /// The in-progress record of the interrupted run, with its end.
    ended: Attempt,
    /// True if the run did not store its end. The end in `ended` is then an estimate, which the
    /// store does not have yet.
    has_crashed: bool,
    is_key_reused: bool,
    until_rerun: Option<Duration>,
}

impl Refusal {
    fn error(&self, settings: &Settings, id: RecordId) -> Error {
        if self.is_key_reused {
            return settings.telemetry.key_reused(id);
        }
        settings.telemetry.refused(id, self.until_rerun)
    }
}
