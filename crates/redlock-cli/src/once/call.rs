//! One start of `redlock once`: calls `Once` until the key has an outcome, and turns that outcome
//! into an exit code.

use std::error::Error as _;
use std::io::{IsTerminal, stderr};
use std::pin::pin;
use std::time::Duration;

use humantime::format_duration;
use jiff::Timestamp;
use redlock_core::{LockError, Redlock};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tower_redlock::__private::{AttemptExt, id_of_call};
use tower_redlock::once::{self, Context, Error, ErrorKind, Once, Settled, Status, not_done};
use tower_redlock::records::Entry;

use super::OnceJob;
use super::advice::SettleCommands;
use super::outage::Outage;
use crate::failure::{Failure, INTERRUPTED, LOCKED, UNAVAILABLE};
use crate::records::{Store, failure_of_job, lacks_table};
use crate::report::{print_message, printable};
use crate::retry::random_pause;
use crate::run::{Ending, Listeners, Supervised};

/// How long a start that has run no job waits for the removal of a record that it has begun to write.
const REMOVAL_WAIT: Duration = Duration::from_secs(5);

/// How long the advice for an interrupted key waits for its record.
const ADVICE_WAIT: Duration = Duration::from_secs(2);

pub(super) struct Call<'c> {
    pub(super) job: &'c OnceJob,
    pub(super) key: &'c str,
    pub(super) once: Once,
    pub(super) redlock: &'c Redlock,
    pub(super) store: &'c Store,
    pub(super) commands: SettleCommands,
}

/// The result of one call of `Once::run`.
struct Attempt {
    called: Result<(), Error>,
    /// `None` if the call has not run its work.
    work: Option<Supervised>,
}

impl Call<'_> {
    /// Succeeds only if the store has the record that the job is done.
    pub(super) async fn execute(
        &self,
        outage: Outage,
        listeners: &mut Listeners,
    ) -> Result<(), Failure> {
        let (called, work) = match self.until_decided(outage, listeners).await {
            Ok(Attempt { called, work: Some(work) }) => (called, work),
            Ok(Attempt { called: Ok(()), work: None }) => return Ok(()),
            Ok(Attempt { called: Err(error), work: None }) => return self.refused(&error).await,
            Err(failure) => {
                let _removed_or_not = timeout(REMOVAL_WAIT, self.redlock.finish_jobs()).await;
                return Err(failure);
            }
        };
        let ended = match work.ending {
            Ending::Succeeded => self.succeeded(listeners).await,
            Ending::NotStarted(failure) => Err(self.not_started(failure, called, listeners).await),
            Ending::Failed(failure) => {
                Err(self.with_advice(failure, "has failed", called.err().as_ref()).await)
            }
            Ending::AskedToEnd => {
                let what = "got a signal, and may have stopped early although it has exited with 0";
                Err(self
                    .with_advice(Failure::new(INTERRUPTED, ""), what, called.err().as_ref())
                    .await)
            }
        };
        // These messages come last, because they may suspend `redlock` until `fg`.
        for message in &work.postponed_messages {
            print_message(message);
        }
        ended
    }

    /// Repeats the call for as long as another start runs the job, and during an outage.
    async fn until_decided(
        &self,
        mut outage: Outage,
        listeners: &mut Listeners,
    ) -> Result<Attempt, Failure> {
        // Only a person is told of the wait, because cron would mail the message every night.
        let mut tells_of_wait = stderr().is_terminal();
        let mut has_created_table = false;
        let mut last_failure: Option<Failure> = None;
        loop {
            let attempt = self.attempt(listeners).await?;
            let Attempt { called: Err(error), work: None } = &attempt else { return Ok(attempt) };
            match error.kind() {
                ErrorKind::InProgress => {
                    // After a write has stalled, this process holds the key itself until the store
                    // answers. That is still the same outage, unless the store has a run.
                    if let Some(failure) = last_failure.take()
                        && !matches!(self.once.status(self.key).await, Ok(Status::MayBeRunning))
                    {
                        last_failure = Some(failure.clone());
                        listeners.or_signal(outage.wait_after(failure)).await?;
                        continue;
                    }
                    if tells_of_wait {
                        tells_of_wait = false;
                        print_message(&format!("waiting for another start of {}", self.title()));
                    }
                    outage.end();
                    sleep(random_pause()).await;
                }
                ErrorKind::Unavailable => {
                    let mut failure = self.unavailable(error);
                    if !has_created_table && error.source().is_some_and(lacks_table) {
                        let Err(refusal) = listeners.or_signal(self.store.create_table()).await
                        else {
                            has_created_table = true;
                            continue;
                        };
                        failure = refusal;
                    }
                    last_failure = Some(failure.clone());
                    listeners.or_signal(outage.wait_after(failure)).await?;
                }
                _ => return Ok(attempt),
            }
        }
    }

    /// Calls `Once::run`. Its work only waits for the job, which runs beside the call. `Once` drops
    /// its work when the lock of the key is lost, and the job's processes then still have to be
    /// stopped under the lock of the name.
    async fn attempt(&self, listeners: &mut Listeners) -> Result<Attempt, Failure> {
        let (begin, mut begun) = oneshot::channel();
        let (end, ended) = oneshot::channel::<Result<(), once::Failure>>();
        let work = async move |context: Context| {
            let _received = begin.send(context);
            ended.await?
        };
        let mut call = pin!(self.once.run(self.key, (), work));
        let context = tokio::select! {
            biased;
            // This comes first, because dropping a call whose work has begun interrupts its key.
            Ok(context) = &mut begun => context,
            failure = listeners.signal() => return Err(failure),
            called = &mut call => return Ok(Attempt { called, work: None }),
        };
        let job = async {
            let work = self.run_job(&context, listeners).await;
            let _received_or_dropped = end.send(match work.ending {
                Ending::Succeeded => Ok(()),
                Ending::NotStarted(_) => Err(not_done("the job has not started")),
                Ending::Failed(_) | Ending::AskedToEnd => Err("the job has not succeeded".into()),
            });
            work
        };
        let (called, work) = tokio::join!(call, Box::pin(job));
        Ok(Attempt { called, work: Some(work) })
    }

    async fn run_job(&self, context: &Context, listeners: &mut Listeners) -> Supervised {
        let variables = [
            ("ONCE_KEY", Some(self.key.into())),
            ("ONCE_REFERENCE", Some(context.reference().into())),
            ("ONCE_RERUN", context.is_rerun().then(|| "1".into())),
        ];
        let run = self.job.run(self.redlock.config(), context.is_rerun());
        run.execute_within(context.lease(), &variables, self.redlock, listeners).await
    }

    /// The result of a call that has not run its work.
    async fn refused(&self, error: &Error) -> Result<(), Failure> {
        match error.kind() {
            // An operator has settled the key as done, with a status that `Once` does not replay.
            ErrorKind::AlreadyDone => Ok(()),
            ErrorKind::OutcomeUnknown => {
                let cause = error.source().map(ToString::to_string).unwrap_or_default();
                let what = "was interrupted or has failed in an earlier start";
                Err(self.with_advice(Failure::new(INTERRUPTED, cause), what, Some(error)).await)
            }
            _ => Err(Failure::new(UNAVAILABLE, error.to_string())),
        }
    }

    async fn succeeded(&self, listeners: &mut Listeners) -> Result<(), Failure> {
        if let Err(mut failure) = self.confirm(listeners).await {
            let fact = format!("{} has succeeded, but that may not be recorded", self.title());
            append(&mut failure, &format!("{fact}. {}", self.commands.done()));
            return Err(failure);
        }
        Ok(())
    }

    /// Waits until the store has the completed record. `Once::run` returns without it if the store
    /// is slow, and keeps writing in a task. `Once::settle` reads the record, and also completes it
    /// if that task has given up, or if the key's lock was lost just as the job ended.
    async fn confirm(&self, listeners: &mut Listeners) -> Result<(), Failure> {
        let mut outage = Outage::new(self.job.server_wait(self.redlock.config()));
        loop {
            let failure = match self.once.settle(self.key, &()).await {
                Ok(Settled::Stored | Settled::AlreadyDone) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Unavailable => self.unavailable(&error),
                _ => {
                    Failure::new(UNAVAILABLE, format!("{} has not stored the outcome", self.store))
                }
            };
            let failure = Failure::new(UNAVAILABLE, failure.message);
            listeners.or_signal(outage.wait_after(failure)).await?;
        }
    }

    /// Adds to the failure of a job that has not started what has become of its key.
    async fn not_started(
        &self,
        mut failure: Failure,
        called: Result<(), Error>,
        listeners: &mut Listeners,
    ) -> Failure {
        let error = called.err();
        if error.as_ref().map(Error::kind) != Some(ErrorKind::NotDone) {
            let what = "has not started now, but its record says that it was interrupted";
            return self.with_advice(failure, what, error.as_ref()).await;
        }
        let limit = self.job.server_wait(self.redlock.config()).max(REMOVAL_WAIT);
        let removal = async { Ok(timeout(limit, self.redlock.finish_jobs()).await.is_ok()) };
        if !matches!(listeners.or_signal(removal).await, Ok(true)) {
            failure.code = UNAVAILABLE;
            let what =
                format!("has not started, but {} may say that it was interrupted", self.store);
            return self.with_advice(failure, &what, None).await;
        }
        if failure.code == LOCKED {
            append(&mut failure, &format!("{} has not run: start it again later", self.title()));
            self.add_note_on_period(&mut failure);
        }
        failure
    }

    /// Adds to a failure `what` has happened to the job, and how the job can run again.
    async fn with_advice(
        &self,
        mut failure: Failure,
        what: &str,
        error: Option<&Error>,
    ) -> Failure {
        let end = self.stored_end().await.unwrap_or_else(Timestamp::now);
        let next = match error.and_then(Error::retry_after) {
            Some(delay) => format!(
                "A start in {} or later runs it again",
                format_duration(Duration::from_secs(delay.as_secs()))
            ),
            None => "No start runs it again until you settle it".into(),
        };
        append(
            &mut failure,
            &format!("{} {what}. {next}.\n{}", self.title(), self.commands.for_both_outcomes(end)),
        );
        self.add_note_on_period(&mut failure);
        failure
    }

    /// Returns the end of the interrupted run, unless the store lacks it or is slow.
    async fn stored_end(&self) -> Option<Timestamp> {
        let id = id_of_call(&self.job.name, self.key);
        let found = timeout(ADVICE_WAIT, self.store.find(&id)).await.ok()?.ok()?;
        let Some(Entry::Unfinished(attempt)) = found else { return None };
        if !attempt.has_end() {
            return None;
        }
        Timestamp::from_second(attempt.latest_at?.try_into().ok()?).ok()
    }

    /// Without this note, an operator would wait for the next scheduled start, which has another key.
    fn add_note_on_period(&self, failure: &mut Failure) {
        if self.job.per.is_some() {
            let key = self.key;
            let note = format!(
                "A start in a later period has another key. To run this period then, start the job \
                 with the same store, and with the KEY {key} in place of --per and --zone."
            );
            append(failure, &note);
        }
    }

    fn unavailable(&self, error: &Error) -> Failure {
        let cause = error.source().unwrap_or(error);
        match cause.downcast_ref::<LockError>() {
            Some(error) => error.into(),
            None => failure_of_job(&self.store.to_string(), cause),
        }
    }

    /// The name and the key, for messages.
    fn title(&self) -> String {
        printable(&format!("{} {}", self.job.name, self.key))
    }
}

fn append(failure: &mut Failure, text: &str) {
    if !failure.message.is_empty() {
        failure.message.push('\n');
    }
    failure.message.push_str(text);
}
