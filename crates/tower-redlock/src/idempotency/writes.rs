//! The writes of a request to the store. They run in tasks that keep its lock, so that they survive a slow store and a
//! dropped request. Without the lock, a retry would see the request as interrupted.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::identity::record_id::RecordId;
use super::pending::PendingRecord;
use super::settings::Unfinished;
use super::store::record::Record;
use super::store::{Begun, Entry, Existing, RecordStore, WriteResult};
use crate::BoxError;
use crate::lock::LockScope;
use crate::store_call::{STORE_WAIT, in_time, no_answer, within};

/// The time limit for writes to the store that continue in a task.
const LATE_WAIT: Duration = Duration::from_secs(120);

/// The time limit for one of several tries. The next one has another connection to the database.
const TRY_WAIT: Duration = Duration::from_secs(30);

/// The longest pause between two tries.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Limits how many requests of this process repeat their last write at a time. Without a limit, their responses would
/// fill the memory while the store is down.
static REPEATED: Semaphore = Semaphore::const_new(1000);

/// Stores the attempt in a task. If the store needs too long, the request is rejected, and the task removes the attempt
/// as soon as it is stored. Otherwise a retry would find an interrupted request.
///
/// `has_looked_up`: the request has looked its entry up under the lock. Otherwise it needs a fencing token, because after an
/// error only the token tells its own attempt, which is removed, from the attempt of an interrupted request.
pub(super) async fn begin_in_time<T: RecordStore>(
    store: &Arc<T>,
    record: &PendingRecord,
    has_looked_up: bool,
    scope: &LockScope,
) -> Result<Begun, BoxError> {
    let (answer, mut answered) = oneshot::channel();
    // Not for all of `LATE_WAIT`: the handler has not run, so a retry should soon try another connection.
    let begins = (Arc::clone(store), record.clone(), scope.keep_until_dropped(TRY_WAIT));
    scope.detached().spawn(async move {
        let (store, record, locked) = begins;
        // An attempt that was not found before belongs to a request that holds the lock as well.
        let existing =
            if record.interrupted.is_some() { Existing::Replace } else { Existing::Keep };
        let (id, attempt, token) = (&record.id, record.attempt(), record.token);
        let begun = async {
            match has_looked_up {
                true => T::begin(&store, id, attempt, existing, token).await.map(Begun::from),
                false => T::find_or_begin(&store, id, attempt, token).await,
            }
        };
        let begun = within(LATE_WAIT, begun).await;
        let late = match &begun {
            Ok(Begun::Stored) => Ok(WriteResult::Stored),
            Ok(Begun::Found(_) | Begun::Superseded) => Ok(WriteResult::Superseded),
            Err(error) if is_refused(error) => Ok(WriteResult::Superseded),
            Err(error) => Err(error.to_string().into()),
        };
        // The key stays locked until the request has read the answer. If it ends before, until the attempt is removed.
        let (reader, is_read) = oneshot::channel();
        let locked = Arc::new(Mutex::new(Some(locked)));
        _ = answer.send((begun, reader, Arc::clone(&locked)));
        if is_read.await.is_err() {
            abort_late(&*store, &record, late).await;
        }
    });
    let answer = match timeout(STORE_WAIT, &mut answered).await {
        Ok(answer) => answer,
        Err(_) => {
            // From here on, the task has to remove the attempt, unless its answer has just arrived.
            answered.close();
            Ok(answered.try_recv().map_err(|_| no_answer(STORE_WAIT))?)
        }
    };
    let begun = match answer {
        Ok((begun, reader, locked)) => {
            // Ends the write here, because a busy runtime may not poll the task again before the request ends. The lock would
            // then be released in the background, and an immediate retry would get a 423.
            *locked.lock() = None;
            _ = reader.send(());
            begun
        }
        Err(panicked) => Err(panicked.into()),
    };
    if begun.as_ref().is_err_and(|error| !is_refused(error)) {
        // The attempt may be stored even though the store did not confirm it.
        abort(store, record, scope).await;
    }
    begun
}

/// Removes the attempt of a request that ended before it had the answer of the store.
async fn abort_late(
    store: &impl RecordStore,
    record: &PendingRecord,
    late: Result<WriteResult, BoxError>,
) {
    let is_refusing = record.settings.on_unfinished == Unfinished::Refuse;
    let aborted = match late {
        Ok(WriteResult::Superseded) => return,
        _ if record.interrupted.is_some() => return,
        _ if record.token.is_some() => write_end(store, record, None).await,
        // Without a fencing token, this must be the attempt of this request. It is, because it was stored, and later
        // requests are refused.
        Ok(_) if is_refusing => within(LATE_WAIT, store.abort(&record.id, None)).await,
        // A retry is handled.
        Ok(_) => return,
        Err(error) => Err(error),
    };
    if let Err(error) = aborted {
        log_unfinished(&record.id, &error);
    }
}

/// Removes the attempt of a request whose handler did no work. An earlier one with an unknown outcome stays.
pub(super) async fn abort<T: RecordStore>(
    store: &Arc<T>,
    record: &PendingRecord,
    scope: &LockScope,
) {
    if record.settings.on_unfinished == Unfinished::Rerun || record.interrupted.is_some() {
        return;
    }
    if record.token.is_some() {
        end(store, record, None, scope).await;
    } else if let Err(error) = in_time(store.abort(&record.id, None)).await {
        // Another try could remove the attempt of a later request, which has no token either.
        log_unfinished(&record.id, &error);
    }
}

/// Returns whether the store has certainly written nothing. Only `SqlRecords` and `RedisRecords` report that.
fn is_refused(error: &BoxError) -> bool {
    let checks: &[fn(&BoxError) -> bool] = &[
        #[cfg(feature = "bb8-redis")]
        super::store::redis::is_refused,
        #[cfg(feature = "sql")]
        super::store::sql::is_refused,
    ];
    checks.iter().any(|is_refused| is_refused(error))
}

/// Stores the end of a request: its response, or `None` if its attempt has to be removed. Returns `None` if the store has
/// not done so in time. A failure is logged and not returned, because the response must be sent.
///
/// The store writes in a task, which does not end if the lock is lost or the client disconnects.
pub(super) async fn end<T: RecordStore>(
    store: &Arc<T>,
    record: &PendingRecord,
    response: Option<Record>,
    scope: &LockScope,
) -> Option<WriteResult> {
    let id = record.id;
    let locked = scope.keep_until_dropped(LATE_WAIT);
    let (store, record) = (Arc::clone(store), record.clone());
    let ending = scope.detached().spawn(async move {
        let _locked = locked;
        let ended = write_end(&*store, &record, response.as_ref()).await;
        match &ended {
            Ok(WriteResult::Superseded) if response.is_some() => log_superseded(&id),
            Ok(_) => {}
            Err(error) => log_unfinished(&id, error),
        }
        ended.ok()
    });
    match timeout(STORE_WAIT, ending).await {
        Ok(Ok(ended)) => ended,
        // The store has panicked, or the runtime is shutting down.
        Ok(Err(error)) => {
            let error: BoxError = error.into();
            log_unfinished(&id, &error);
            None
        }
        Err(_) => {
            log_slow(&id);
            None
        }
    }
}

/// Writes the end of a request, and repeats that after errors for up to [`LATE_WAIT`]. Otherwise the request would count
/// as interrupted because its database fails over in this moment.
///
/// An error response gets only one try. The store's outage may have caused that error, and then the request should stay
/// unfinished, so that a recovery finds it.
async fn write_end(
    store: &impl RecordStore,
    record: &PendingRecord,
    response: Option<&Record>,
) -> Result<WriteResult, BoxError> {
    let (id, token) = (&record.id, record.token);
    let started = Instant::now();
    let may_repeat = record.may_be_written_late() && !response.is_some_and(Record::is_error);
    let mut pause = Duration::from_millis(fastrand::u64(50..150));
    let mut repeated = None;
    loop {
        let write = async {
            let Some(response) = response else { return store.abort(id, token).await };
            let written = store.save(id, response.clone(), token).await?;
            if written == WriteResult::Superseded
                && repeated.is_some()
                && let Some(Entry::Finished(stored)) = store.find(id).await?
                && stored.is_copy_of(response)
            {
                // An earlier try has stored it, and its answer was lost.
                return Ok(WriteResult::Stored);
            }
            Ok(written)
        };
        let left = LATE_WAIT.saturating_sub(started.elapsed());
        let error = match within(left.min(TRY_WAIT), write).await {
            Ok(written) => return Ok(written),
            Err(error) => error,
        };
        if may_repeat && repeated.is_none() {
            repeated = REPEATED.try_acquire().ok();
        }
        if repeated.is_none() || started.elapsed() + pause >= LATE_WAIT {
            return Err(error);
        }
        tracing::debug!(%id, %error, ?pause, "the store did not save the outcome of this request, and the layer tries again after a pause");
        sleep(pause).await;
        pause = MAX_PAUSE.min(pause * 2);
    }
}

fn log_superseded(id: &RecordId) {
    tracing::warn!(%id, "the response was not stored, because another response for this key is stored already, or a later request with this key is running: check whether the work was done twice");
}

fn log_unfinished(id: &RecordId, error: &BoxError) {
    tracing::warn!(%id, %error, "the store did not save the outcome of this request, so the request may count as interrupted: fix the store, then run `IdempotencyLayer::recovery`");
}

fn log_slow(id: &RecordId) {
    tracing::warn!(%id, waited = ?STORE_WAIT, "the response is sent before the store has saved the outcome of this request: check whether the store is down or overloaded");
}
