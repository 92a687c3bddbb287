//! Reads and settles a call by its key, without running its work.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redlock_core::LockError;

use super::backoff::delay_after;
use super::error::{Error, ErrorKind};
use super::settings::{LOCK_NAME, Settings};
use crate::records::clock::{unix_now, unix_seconds};
use crate::records::locked::{LockedRecord, NeedsToken};
use crate::records::{Entry, Record, RecordId, WriteResult};
use crate::store_call::in_time;
use crate::{Boundary, BoxError};

/// The longest wait of [`settle`] for the lock. It lets a duplicate or another `settle` finish, and
/// is far below the time after which the sender of a webhook gives up.
const SETTLE_WAIT: Duration = Duration::from_secs(2);

/// The state of a key, which [`Once::status`](super::Once::status) returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Status {
    /// The key has no record, so the next call runs the work.
    Missing,
    /// A run has begun, and is within its timeout. It is in progress, or its process has crashed
    /// and no call has noticed that yet.
    MayBeRunning,
    /// A run has ended without a value, and may have done part of the work.
    Interrupted,
    /// The work is done, so no call runs it again while the record is kept.
    Done,
}

/// What [`Once::settle`](super::Once::settle) has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Settled {
    /// The call was interrupted, and now has the value.
    Stored,
    /// The call was completed before, and keeps the value that it had.
    AlreadyDone,
    /// The key has no record. Nothing was stored, so the next call runs the work.
    Missing,
}

pub(super) fn status(settings: &Settings, id: RecordId) -> Boundary<'_, Result<Status, Error>> {
    Box::pin(async move {
        let found = find(settings, id).await?;
        settings.backoff_by_key.succeeded(&id);
        Ok(match found {
            None => Status::Missing,
            Some(Entry::Finished(_)) => Status::Done,
            Some(Entry::Unfinished(attempt)) => {
                let deadline = attempt.deadline(Some(settings.timeout));
                let has_timed_out = deadline.is_some_and(|deadline| deadline <= unix_now());
                if attempt.has_end() || has_timed_out {
                    Status::Interrupted
                } else {
                    Status::MayBeRunning
                }
            }
        })
    })
}

/// Completes the interrupted call `id` with the value `json`.
pub(super) fn settle(
    settings: &Settings,
    id: RecordId,
    json: Bytes,
) -> Boundary<'_, Result<Settled, Error>> {
    Box::pin(async move {
        let mut found = find(settings, id).await?;
        if let Some(Entry::Unfinished(_)) = found {
            let written = complete(settings, id, json).await;
            if written.map_err(|error| failure(settings, id, error))? == WriteResult::Stored {
                settings.backoff_by_key.succeeded(&id);
                return Ok(Settled::Stored);
            }
            found = find(settings, id).await?;
        }
        settings.backoff_by_key.succeeded(&id);
        match found {
            None => Ok(Settled::Missing),
            Some(Entry::Finished(_)) => Ok(Settled::AlreadyDone),
            Some(Entry::Unfinished(attempt)) => {
                let cause =
                    "the key is locked, because a run is in progress or has only just ended";
                Err(settings.telemetry.in_progress(
                    id,
                    delay_after(attempt.idle_for()),
                    cause.into(),
                ))
            }
        }
    })
}

/// Returns `Superseded` if the key is locked, or no longer has an in-progress record.
async fn complete(settings: &Settings, id: RecordId, json: Bytes) -> Result<WriteResult, BoxError> {
    let request = settings.redlock.lock_all([id.lock_key()]).name(LOCK_NAME);
    let request = request.wait(SETTLE_WAIT.min(settings.wait()));
    let store = Arc::clone(&settings.store);
    let Some(locked) = LockedRecord::lock_if(request, store, id, &mut |_| true).await? else {
        return Ok(WriteResult::Superseded);
    };
    locked.complete(Record::of_call(Some(json), unix_seconds(settings.keep_for))).await
}

fn failure(settings: &Settings, id: RecordId, error: BoxError) -> Error {
    if error.is::<NeedsToken>() {
        return settings.telemetry.error(id, ErrorKind::OutcomeUnknown, None, Some(error));
    }
    let of_lock = error.downcast_ref::<LockError>();
    if of_lock.is_some_and(LockError::is_closed) {
        return settings.telemetry.error(id, ErrorKind::Stopping, None, None);
    }
    let of_outage = of_lock.and_then(LockError::retry_after).unwrap_or_default();
    let retry_after = settings.backoff_by_key.failed(id).max(of_outage);
    settings.telemetry.unavailable(id, retry_after, error)
}

async fn find(settings: &Settings, id: RecordId) -> Result<Option<Entry>, Error> {
    let found = in_time(settings.store.find(&id)).await;
    found.map_err(|error| failure(settings, id, error))
}
