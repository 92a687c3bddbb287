//! Decides whether a call of `Once::run` runs its work: looks up the record, takes its lock, and
//! stores an in-progress record.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use redlock_core::__private::{RedlockExt, RunningCall};
use redlock_core::Guard;
use tokio::time::Instant;

use super::error::{Error, ErrorKind};
use super::lock::CallLock;
use super::run::{ENCLOSING, Run};
use super::settings::Settings;
use crate::Boundary;
use crate::records::begin::{Known, Start, begin, peek};
use crate::records::call::{ENDED, RUNNING, id_of_call};
use crate::records::running::{Reruns, RunningRecord};
use crate::records::store::record::unix_now;
use crate::records::{Attempt, Entry, Label, Record, RecordId};

/// The name under which all locks of `Once` appear in the logs and metrics of `redlock-core`.
const LOCK_NAME: &str = "once";

/// The expiry of an in-progress record, as a Unix time. Such a record must never expire, because a
/// redelivered message would then run the work again. The value is the end of the year 9999 and not
/// `u64::MAX`, which a custom store may cast to a signed integer, and so to a time in the past.
const NEVER: u64 = 253_402_300_799;

/// The result of [`start`]: the call either runs the work, or returns the value of a stored record.
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the usual one, and is unpacked at once"
)]
pub(super) enum Started<'s> {
    Run(Run<'s>),
    Replay(RecordId, Record),
}

/// Begins the call with this key. Returns the completed record if the store has one. Otherwise
/// takes the lock and stores an in-progress record, or returns the error that keeps the work from
/// running.
pub(super) fn start(settings: &Settings, key: String) -> Boundary<'_, Result<Started<'_>, Error>> {
    Box::pin(async move {
        let telemetry = &settings.telemetry;
        telemetry.register();
        let id = id_of_call(&telemetry.name, &key);
        if telemetry.name.is_empty() || key.is_empty() {
            return Err(telemetry.error(id, ErrorKind::Invalid, None, None));
        }
        let mut call = Call::admit(settings, id)?;

        let found = peek(&*settings.store, &id, key.len()).await;
        let known = match found.map_err(|error| telemetry.unavailable(id, None, error))? {
            None => Known::ProbablyMissing,
            Some(Entry::Finished(record)) => return Ok(Started::Replay(id, record)),
            Some(Entry::Unfinished(attempt)) => {
                // An `ENDED` record belongs to an interrupted run, so the call can fail without
                // taking the lock if no rerun is due. The run of a `RUNNING` record may be in
                // progress or may have crashed, and only trying to take the lock shows which.
                let until_rerun = settings.until_rerun(&attempt);
                if attempt.fingerprint == ENDED && until_rerun != Some(Duration::ZERO) {
                    return Err(telemetry.refused(id, until_rerun));
                }
                Known::Nothing
            }
        };
        let guard = call.lock().await?;
        let label = Label::new(format_args!("{} {key}", telemetry.name));
        call.begin(guard, known, label).await
    })
}

/// A call that has not begun its work yet. It is already registered, so `Redlock::finish_jobs`
/// waits for it.
struct Call<'s> {
    settings: &'s Settings,
    id: RecordId,
    running: RunningCall,
    /// True if this call is made from within the work of another call. A shutdown does not reject a
    /// nested call, because the outer work would then fail halfway.
    is_nested: bool,
}

impl<'s> Call<'s> {
    fn admit(settings: &'s Settings, id: RecordId) -> Result<Self, Error> {
        let is_within_itself = ENCLOSING.try_with(|ids| ids.contains(&id));
        if is_within_itself == Ok(true) {
            let cause = "the work of this call makes a call with the same name and key, which would \
                         wait for itself: give the inner call another name or key";
            return Err(settings.telemetry.retry_soon(id, ErrorKind::InProgress, cause.into()));
        }
        let running = settings.redlock.begin_call();
        let call = Self { settings, id, running, is_nested: is_within_itself.is_ok() };
        if call.running.is_refused() && !call.is_nested {
            return Err(call.stopping());
        }
        Ok(call)
    }

    fn stopping(&self) -> Error {
        self.settings.telemetry.error(self.id, ErrorKind::Stopping, None, None)
    }

    /// Waits for the lock of the record id. Unless the call is nested, a shutdown ends the wait
    /// with `ErrorKind::Stopping`, because another instance can handle the message.
    async fn lock(&mut self) -> Result<Guard, Error> {
        let Settings { redlock, telemetry, .. } = self.settings;
        let request = redlock.lock(self.id.lock_key()).name(LOCK_NAME).wait(self.settings.wait());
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
                Err(telemetry.retry_soon(self.id, ErrorKind::InProgress, error.into()))
            }
            Some(Err(error)) if !error.is_closed() => {
                Err(telemetry.unavailable(self.id, error.retry_after(), error.into()))
            }
            Some(Err(_)) | None => Err(self.stopping()),
        }
    }

    /// Reads the record again under its lock, and stores an in-progress record if the work may run.
    async fn begin(self, guard: Guard, known: Known, label: Label) -> Result<Started<'s>, Error> {
        let Self { settings, id, running, .. } = self;
        let telemetry = &settings.telemetry;
        let lease = guard.lease().clone();
        let lock = CallLock { guard: Arc::new(guard), call: running };
        let store = Arc::clone(&settings.store);
        // Pass `Reruns::Allowed` even if this instance has no `rerun_after`. Another instance may
        // have that setting, for example during a deployment, and may replace our in-progress
        // record.
        let mut record = RunningRecord::new(lock, store, id, Some(lease.clone()), Reruns::Allowed);

        let mut plan = Plan::new(None, label);
        let decide = |interrupted: Option<Attempt>| {
            let earlier = interrupted.map(|attempt| settings.with_end(attempt));
            if let Some(earlier) = earlier {
                let until_rerun = settings.until_rerun(&earlier);
                if until_rerun != Some(Duration::ZERO) {
                    return Err(Box::new(TooEarly {
                        earlier,
                        until_rerun,
                        has_crashed: interrupted != Some(earlier),
                    }));
                }
            }
            plan = Plan::new(earlier, label);
            Ok(plan.attempt)
        };
        let start = begin(&mut record, known, decide).await;
        match start.map_err(|error| telemetry.unavailable(id, None, error))? {
            Start::Run => {
                let Plan { attempt, earlier, started } = plan;
                record.writer().guard.keep_on_close();
                let run =
                    Run { settings, id, record: Some(record), lease, attempt, earlier, started };
                match run.cancellation() {
                    None => Ok(Started::Run(run)),
                    Some(cancellation) => Err(run.give_up(cancellation).await),
                }
            }
            Start::Replay(finished) => Ok(Started::Replay(id, finished)),
            Start::Interrupted(too_early) => {
                let TooEarly { earlier, until_rerun, has_crashed } = *too_early;
                // Store the estimated end of a crashed run, so that the delay counts from a fixed
                // time. Otherwise each call would take its own current time as the end, and the
                // delay would not begin until the run's timeout had expired.
                if has_crashed && until_rerun.is_some() {
                    record.replace(earlier).await;
                }
                Err(telemetry.refused(id, until_rerun))
            }
            Start::NeedsToken => {
                let cause = "the interrupted run had a lock with a fencing token, and this lock has \
                             none: rerun the work with a `Redlock` that has `Safety::Guarded`";
                Err(telemetry.error(id, ErrorKind::OutcomeUnknown, None, Some(cause.into())))
            }
            Start::Superseded => {
                let cause = "the lock was lost, and another call has written the record";
                Err(telemetry.retry_soon(id, ErrorKind::InProgress, cause.into()))
            }
        }
    }
}

/// The fields of a [`Run`] that are chosen before its in-progress record is stored. `Run` documents
/// them.
struct Plan {
    attempt: Attempt,
    earlier: Option<Attempt>,
    started: Instant,
}

impl Plan {
    fn new(earlier: Option<Attempt>, label: Label) -> Self {
        let started = Instant::now();
        let now = unix_now();
        let started_at = earlier.map_or(now, |earlier| earlier.started_at);
        let attempt = Attempt::new(RUNNING, started_at, NEVER);
        Self { attempt: attempt.with_latest_at(Some(now)).with_label(label), earlier, started }
    }
}

/// An interrupted run whose work may not run again yet, or not at all.
struct TooEarly {
    /// The in-progress record of the interrupted run, with the end of that run in `latest_at`.
    earlier: Attempt,
    until_rerun: Option<Duration>,
    /// True if the run did not store its end, as after a crash. The end in `earlier` is then an
    /// estimate, which the store does not have yet.
    has_crashed: bool,
}
