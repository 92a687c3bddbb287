//! Runs a queue message or a scheduled job once, and returns its stored value when it comes again.
//!
//! A queue delivers a message again if its worker crashes or answers late, and each instance of a
//! service starts the same nightly job. A lock alone only keeps two of these runs from overlapping: the
//! second one still charges the card, a moment later. So [`Once`] also keeps a record for each key, in
//! a [store](crate::records) that all instances share.
//!
//! ```
//! use std::time::Duration;
//!
//! use tower_redlock::once::Once;
//! use tower_redlock::records::MemoryRecords;
//! use tower_redlock::redlock_core::Redlock;
//!
//! # async fn charge(reference: &str, cents: u64) -> std::io::Result<String> { Ok(format!("{reference}: {cents}")) }
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // In production: Redlock::new(Config::from_env()?.build()?), and `SqlRecords` or `RedisRecords`
//! let keep_for = Duration::from_hours(30 * 24); // longer than a message can stay in your queues
//! let invoices = Once::new("invoices", Redlock::in_memory(), MemoryRecords::new(), keep_for);
//!
//! let receipt = invoices.run(42, async |cx| Ok(charge(cx.reference(), 1999).await?)).await?;
//! let again: String = invoices.run(42, async |_| panic!("the work does not run again")).await?;
//! assert_eq!(again, receipt);
//! # Ok(()) }
//! ```
//!
//! **Before you first use `Once`, upgrade each service that runs a
//! [`Recovery`](crate::idempotency::Recovery) task on the same store to 0.5.0.** A task of 0.4.0 takes
//! the records of `Once` for HTTP requests. If it aborts one, the work runs a second time.
//!
//! # What a call does
//!
//! | the record of the key | the call |
//! |---|---|
//! | does not exist | runs the work, and stores its `Ok` value |
//! | is finished | returns the stored value |
//! | is in progress | [waits](Once::wait) for that run, and then checks again |
//! | belongs to a run that returned [`not_done`] | proceeds as if that run had never happened |
//! | belongs to a run that was *interrupted* | fails with [`OutcomeUnknown`](ErrorKind::OutcomeUnknown), unless [`rerun_after`](Once::rerun_after) lets it run the work again |
//!
//! A run is interrupted by any other error, by its [`timeout`](Once::timeout), by a panic, by a lost
//! lock, by a crash of its process, or when its future is dropped. In each case the card may or may
//! not have been charged, and `Once` does not guess.
//!
//! # In a consumer
//!
//! The [`ErrorKind`] says what to do with the message:
//!
//! ```
//! use std::time::Duration;
//!
//! use tower_redlock::once::{Error, ErrorKind};
//!
//! enum Next {
//!     Acknowledge,
//!     Retry(Duration),
//!     RequeueAndStop,
//!     DeadLetter,
//! }
//!
//! fn after(error: &Error) -> Next {
//!     match (error.kind(), error.retry_after()) {
//!         (ErrorKind::AlreadyDone, _) => Next::Acknowledge,
//!         (ErrorKind::Stopping, _) => Next::RequeueAndStop,
//!         (_, Some(delay)) => Next::Retry(delay),
//!         (_, None) => Next::DeadLetter,
//!     }
//! }
//! ```
//!
//! The code after the call has to be safe to repeat, and has to run for a stored value too. Suppose
//! that a worker charges an invoice, and crashes before it marks the invoice as paid. The next
//! delivery gets the stored receipt, and has to mark the invoice. That is why a call does not say
//! whether its value was replayed.
//!
//! If the work needs a lock on a resource, such as an account, take that lock outside of the call.
//! Inside, a lock timeout that is passed on with `?` would count as an interruption.
//!
//! `examples/worker` in the repository is a complete consumer of a Redis Stream, with a nightly job.
//!
//! # Unknown outcomes
//!
//! The record of an interrupted run never expires. It ends in one of two ways:
//!
//! - With [`rerun_after`](Once::rerun_after), a later call runs the work again, and the work looks up
//!   what the earlier run has done.
//! - An operator searches the provider for the [`reference`](Context::reference), corrects your own
//!   tables, and stores the result with `redlock records settle`. After `--not-done`, the next call
//!   runs the work. After `--done`, calls get [`AlreadyDone`](ErrorKind::AlreadyDone). In both cases,
//!   send the message to the queue again.
//!
//! `redlock records list` shows the name and the key of each unfinished record as its
//! [`Label`](crate::records::Label). A label is truncated and escaped, so settle a record with a long or
//! unusual key by its id.
//!
//! After a crash, the record has only the start of its run, and the charge may have come as late as the
//! end of the [`timeout`](Once::timeout). So add the timeout to the `--older-than` of
//! `settle --not-done`. With a timeout of 5 minutes, a provider whose search lags by 15 minutes, and a
//! search that began 2 minutes ago, pass `22m`.
//!
//! # Names and keys
//!
//! A record belongs to a name and a key. The key identifies the operation, as the id of an invoice
//! does. The id of a message is a worse key, because a producer that sends an invoice twice creates
//! two messages.
//!
//! - **Renaming a `Once`, or formatting its keys differently, forgets all its records,** so a
//!   redelivered message runs again.
//! - Two consumers of one event need different names, and so do two services that share a store.
//!   Otherwise the second one gets the value of the first, and skips its own work.
//! - Messages with the same key count as duplicates, whatever their payloads are. `Once` compares no
//!   payloads, because a deployment can change how a message is serialized. To notice a changed
//!   amount, put the amount into the value, and compare it after the call.
//! - A key must not contain a secret, because the store has it in the
//!   [`Label`](crate::records::Label) of an unfinished record.
//!
//! # Stored values
//!
//! A value is stored as JSON. If a stored value is unusable, the work does not run again, and the call
//! fails with [`AlreadyDone`](ErrorKind::AlreadyDone). That happens in these cases:
//!
//! - The value could not be serialized, or its JSON exceeds 1 MiB. The call that ran the work still
//!   got the value.
//! - The JSON does not match the type, for example after a deployment has added a required field.
//! - An operator has settled the record with `--done`. A type without data, such as `()`, needs no
//!   value, so the call returns `Ok` then, unless the operator has passed a `--status` outside of 2xx.
//!
//! Change the type of a value as you would change any stored JSON. For example, if you rename a field
//! of type `Option`, serde reads it from older records as `None`, without an error.
//!
//! If the store fails after the work has returned its value, the call waits for up to 5 seconds, and
//! then returns the value. A task keeps the lock, and repeats the write for up to 2 minutes. After a
//! longer outage, the run counts as interrupted.
//!
//! # Shutting down
//!
//! `serve` and [`Redlock::finish_jobs`] wait for the calls that are running, but not for your code
//! after a call. From `finish_jobs` on, new calls and calls that wait for their lock fail with
//! [`Stopping`](ErrorKind::Stopping). `serve` calls `finish_jobs` after its last request has ended, so
//! the calls of handlers are not refused.
//!
//! A job must not stop halfway, so two kinds of calls are still admitted: those that the work of
//! another call makes in its own task, and all calls while `finish_jobs` waits for a lock with
//! `min_hold`.
//!
//! `finish_jobs` drops the future of a [leader](redlock_core::election::Election::run) at once, which
//! would interrupt a call inside of it. So let a leader make its calls in a task that it spawns.
//!
//! # In a handler
//!
//! A handler can make a call too. Set a short [`wait`](Once::wait) there, because the default keeps
//! the client waiting for minutes. Under `RedlockLayer` and `IdempotencyLayer`, the handler goes on
//! when its client disconnects, and so does the call. In a plain axum handler, a disconnect drops the
//! call, which interrupts its run.
//!
//! # Without fencing tokens
//!
//! `Once` also works with [`Safety::Plain`](redlock_core::config::Safety::Plain), at the cost of one
//! more round trip for each new key. If a failover gives two calls the same lock, the record still lets
//! only one of them run. With `rerun_after`, however, the second call takes the running one for
//! interrupted, so choose a delay above the `timeout` in that mode.

mod context;
mod error;
mod lock;
mod run;
mod settings;
mod start;
mod telemetry;
mod value;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use redlock_core::Redlock;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::context::Context;
pub use self::error::{Error, ErrorKind, Failure, not_done};
use self::settings::Settings;
use self::start::{Started, start};
use self::telemetry::{Outcome, Telemetry};
use crate::records::store::{self, RecordStore};

/// Runs the work for each key once, among all processes that share its lock servers and its store.
///
/// The [module](self) explains what a call does, with an example. Clones are cheap, and share their
/// records.
#[must_use = "a `Once` does nothing until `run` is called"]
pub struct Once<S> {
    settings: Settings,
    store: PhantomData<fn() -> S>,
}

impl<S: RecordStore> Once<S> {
    /// Creates a `Once` for one kind of work, such as `"invoices"`. The `name` is part of each record's
    /// id, so never change it. It also appears in logs and metrics.
    ///
    /// The record of finished work is kept for `keep_for`. **A message that is delivered after that
    /// time runs again,** so `keep_for` has to exceed the time that a message can spend in your queues,
    /// including a dead-letter queue. Pass `Duration::MAX` to keep records forever, if your store has
    /// the room: a small record takes about 600 bytes in Redis, which makes 1.6 GB for 30 days at one
    /// message per second. A full Redis refuses new calls, and also the locks that are stored in it.
    ///
    /// # Panics
    ///
    /// If `keep_for` is shorter than a second.
    #[track_caller]
    pub fn new(name: &str, redlock: Redlock, records: S, keep_for: Duration) -> Self {
        assert!(
            keep_for >= Duration::from_secs(1),
            "`keep_for` is {keep_for:?}, so each duplicate would do its work again: pass at least a \
             second, or `Duration::MAX` to keep records forever"
        );
        store::attach(&records, &redlock);
        let settings = Settings {
            redlock,
            store: Arc::new(records),
            keep_for,
            rerun_after: None,
            timeout: Duration::from_mins(5),
            wait: None,
            telemetry: Arc::new(Telemetry::new(name)),
        };
        Self { settings, store: PhantomData }
    }

    /// **Work that does not look up its earlier run charges twice with this setting.** It lets a call
    /// run the work again once `delay` has passed since the end of an interrupted run. Default: the
    /// work never runs again until an operator has settled its record.
    ///
    /// In a rerun, [`Context::is_rerun`] is `true`. The work then has to search the provider for the
    /// earlier charge, and to charge only if there is none. Choose a `delay` that exceeds the time until
    /// a charge appears in that search. Until the delay has passed, calls fail with
    /// [`OutcomeUnknown`](ErrorKind::OutcomeUnknown), and [`Error::retry_after`] has the time that is
    /// left.
    ///
    /// ```
    /// # use std::time::Duration;
    /// use tower_redlock::once::{Once, not_done};
    /// # use tower_redlock::{records::MemoryRecords, redlock_core::Redlock};
    /// # mod provider {
    /// #     pub async fn find(_: &str) -> std::io::Result<Option<String>> { Ok(None) }
    /// #     pub async fn charge(_: &str, _: u64) -> std::io::Result<String> { Ok("paid".into()) }
    /// # }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let (redlock, records, keep_for) = (Redlock::in_memory(), MemoryRecords::new(), Duration::MAX);
    ///
    /// let provider_lag = Duration::from_mins(15);
    /// let invoices = Once::new("invoices", redlock, records, keep_for).rerun_after(provider_lag);
    ///
    /// let receipt = invoices.run(42, async |cx| {
    ///     if cx.is_rerun()
    ///         && let Some(receipt) = provider::find(cx.reference()).await.map_err(not_done)?
    ///     {
    ///         return Ok(receipt);
    ///     }
    ///     Ok(provider::charge(cx.reference(), 1999).await?)
    /// });
    /// assert_eq!(receipt.await?, "paid");
    /// # Ok(()) }
    /// ```
    ///
    /// The delay counts from the end of the run, because the charge may have been its last step. For
    /// example, a run that begins at 12:00 and fails at 12:03 is repeated from 12:18 on. A process that
    /// crashes can't store the end of its run. The next call then takes the current time as that end, or
    /// the end of the run's [`timeout`](Self::timeout) if that is earlier. These times come from the
    /// clocks of different instances, so add their difference to the delay.
    ///
    /// A scheduled job that is safe to continue passes `Duration::ZERO`, and uses its scheduled time as
    /// the key. The other instances wait for the running one, and one of them takes the job over if that
    /// instance crashes. Let each instance repeat its call while [`Error::retry_after`] is `Some`, until
    /// the job is too late to be useful. Otherwise nobody takes over a run that hangs, because the wait
    /// of the other instances ends together with its timeout.
    pub fn rerun_after(mut self, delay: Duration) -> Self {
        self.settings.rerun_after = Some(delay);
        self
    }

    /// Sets how long the work may run. Default: 5 minutes.
    ///
    /// Work that takes longer is cancelled, and its run counts as interrupted. The time counts from the
    /// write of the in-progress record, so it does not include the [`wait`](Self::wait) for the lock.
    /// Work that blocks its thread, or a task that the work has spawned, can't be cancelled.
    ///
    /// Give all instances the same limit, because [`rerun_after`](Self::rerun_after) relies on it to
    /// tell when the run of a crashed instance has ended.
    ///
    /// # Panics
    ///
    /// If `limit` is zero.
    #[track_caller]
    pub fn timeout(mut self, limit: Duration) -> Self {
        assert!(
            !limit.is_zero(),
            "the `timeout` is zero, so no work would run: pass the longest time that the work may take"
        );
        self.settings.timeout = limit;
        self
    }

    /// Sets how long a call waits for another call with the same key, and for lock servers that are
    /// unavailable. It then fails with [`InProgress`](ErrorKind::InProgress) or
    /// [`Unavailable`](ErrorKind::Unavailable). Default: the [`timeout`](Self::timeout).
    ///
    /// With the default, a duplicate gets the value of the running call, and a job is taken over if its
    /// instance crashes. Choose a shorter wait in an HTTP handler, or in a consumer that should go on to
    /// its next message.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.settings.wait = Some(wait);
        self
    }

    /// Runs `work` under the lock of `key` and stores its value, or returns the value that an earlier
    /// call with this key has stored. The [module](self#what-a-call-does) lists all cases.
    ///
    /// The work runs in the caller's task, so it can borrow from the caller.
    ///
    /// # Errors
    ///
    /// An [`Error`] whose [`ErrorKind`] says whether and when to call again.
    ///
    /// # Panics
    ///
    /// A panic of `work` is passed on, and its run counts as interrupted.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before the work has begun, it leaves no new record, but the delay of a
    /// rerun may begin again. If it is dropped after the work has returned `Ok`, a task stores the value.
    /// In between, dropping it cancels the work, and the run counts as interrupted. As after a timeout or
    /// a panic, the key then stays locked for one TTL, because the last statement of the work may still
    /// be running.
    pub async fn run<T, F>(
        &self,
        key: impl fmt::Display,
        work: impl FnOnce(Context) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Failure>>,
        T: Serialize + DeserializeOwned,
    {
        let telemetry = &self.settings.telemetry;
        let run = match start(&self.settings, key.to_string()).await? {
            Started::Run(run) => run,
            Started::Replay(id, record) => {
                let value =
                    value::decode(&record).map_err(|why| telemetry.already_done(id, why))?;
                telemetry.count(Outcome::Replayed);
                return Ok(value);
            }
        };
        match run.watch(work).await {
            Ok(value) => {
                run.save(value::encode(&value)).await;
                Ok(value)
            }
            Err(interruption) => Err(run.fail(interruption).await),
        }
    }
}

impl<S> Clone for Once<S> {
    fn clone(&self) -> Self {
        Self { settings: self.settings.clone(), store: PhantomData }
    }
}

impl<S> fmt::Debug for Once<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Settings { keep_for, rerun_after, timeout, telemetry, .. } = &self.settings;
        f.debug_struct("Once")
            .field("name", &telemetry.name)
            .field("keep_for", keep_for)
            .field("rerun_after", rerun_after)
            .field("timeout", timeout)
            .field("wait", &self.settings.wait())
            .finish_non_exhaustive()
    }
}
