//! Settles one record under its lock.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use humantime::format_duration;
use redlock_core::{LockError, Redlock};
use tower_redlock::__private::{AttemptExt, LockedRecord, is_call};
use tower_redlock::records::{Attempt, Entry, RecordId, RecordStore, WriteResult};

use super::Settle;
use super::options::OlderThan;
use crate::failure::{Failure, LOCKED, NO_REQUEST, UNAVAILABLE};
use crate::records::reference::Name;
use crate::records::store::Store;
use crate::records::view;
use crate::retry::{is_transient, retry_until};

/// What has happened to one id.
pub(super) struct Outcome {
    /// The word that `--json` prints for this outcome, such as `settled`.
    pub(super) result: &'static str,
    pub(super) text: String,
    pub(super) code: u8,
}

impl Outcome {
    pub(super) fn unchanged(code: u8, (result, text): (&'static str, String)) -> Self {
        Self { result, text: format!("{text} (unchanged)"), code }
    }
}

impl Settle {
    pub(super) async fn settle_one(
        &self,
        name: Name,
        id: &RecordId,
        redlock: &Redlock,
        records: &Arc<impl RecordStore>,
        store: &Store,
    ) -> Result<Outcome, Failure> {
        if let Some(refusal) = self.refusal_before_lock(id, store).await? {
            return Ok(refusal);
        }
        let is_final = |locked: &Result<_, Box<dyn Error + Send + Sync>>| {
            let error = locked.as_ref().err().and_then(|error| error.downcast_ref::<LockError>());
            !error.is_some_and(is_transient)
        };
        let lock = async || LockedRecord::lock(redlock, Arc::clone(records), *id).await;
        let locked = retry_until(lock, is_final).await;
        if let Some(locked) = locked.map_err(failure)?
            && let Some(outcome) = self.store_outcome(locked).await?
        {
            return Ok(outcome);
        }
        Ok(match view::describe(name, id, store.find(id).await?.as_ref(), store) {
            ("unfinished", _) => {
                let text =
                    format!("{id} is locked: it is running, or its process has only just ended");
                Outcome::unchanged(LOCKED, ("locked", text))
            }
            state => Outcome::unchanged(NO_REQUEST, state),
        })
    }

    /// Looks for a reason to leave the record alone before its lock is taken. Locking stores a new
    /// fencing token, and the process that runs a recent attempt of a request could then no longer
    /// store its response.
    async fn refusal_before_lock(
        &self,
        id: &RecordId,
        store: &Store,
    ) -> Result<Option<Outcome>, Failure> {
        if self.min_age(Duration::ZERO).is_none() && self.value.is_none() {
            return Ok(None);
        }
        let Some(Entry::Unfinished(attempt)) = store.find(id).await? else { return Ok(None) };
        if attempt.alias_of().is_some() {
            return Ok(None);
        }
        // If the record lacks the time from which its age counts, locking stores that time. Without
        // the lock, each later command would have to assume a later time.
        let lacks_end = is_call(attempt.fingerprint) && !attempt.has_end();
        if lacks_end || attempt.latest_at.is_none() {
            return Ok(self.refusal_of_value_for_request(id, &attempt));
        }
        Ok(self.refusal(id, &attempt))
    }

    /// Stores the outcome of a locked record. Returns `None` if nothing was stored, because the
    /// lock was lost and a retry has changed the record since.
    async fn store_outcome(&self, locked: LockedRecord) -> Result<Option<Outcome>, Failure> {
        let id = locked.id();
        let attempt = locked.attempt();
        // Check again, because a retry may have replaced the attempt before the lock was taken.
        if let Some(refusal) = self.refusal(&id, &attempt) {
            return Ok(Some(refusal));
        }
        let written = match &self.value {
            Some(json) => locked.complete_with_value(json.clone().into()).await,
            None if self.done => locked.complete_with_status(self.status).await,
            None => locked.abort().await,
        };
        if written.map_err(failure)? != WriteResult::Stored {
            return Ok(None);
        }
        let text = format!("{id} is settled as {}", self.effect_on(&attempt));
        Ok(Some(Outcome { result: "settled", text, code: 0 }))
    }

    fn effect_on(&self, attempt: &Attempt) -> &'static str {
        match (is_call(attempt.fingerprint), self.not_done) {
            (false, false) => "done: retries get a 410, or the stored status if they are webhooks",
            (false, true) => "not done: the next retry is handled",
            (true, false) if self.value.is_some() => {
                "done: later calls with this key get the value"
            }
            (true, false) => {
                "done: no call with this key runs the work again, and a call that needs a value \
                 gets `AlreadyDone`"
            }
            (true, true) => "not done: the next call with this key runs the work",
        }
    }

    fn refusal(&self, id: &RecordId, attempt: &Attempt) -> Option<Outcome> {
        self.refusal_of_value_for_request(id, attempt)
            .or_else(|| self.refusal_if_recent(id, attempt))
    }

    fn refusal_of_value_for_request(&self, id: &RecordId, attempt: &Attempt) -> Option<Outcome> {
        if self.value.is_none() || is_call(attempt.fingerprint) {
            return None;
        }
        let text = format!(
            "{id} is an HTTP request, and only a call of `Once` has a value: check the id, or \
             replace --value with --status"
        );
        Some(Outcome::unchanged(NO_REQUEST, ("request", text)))
    }

    fn refusal_if_recent(&self, id: &RecordId, attempt: &Attempt) -> Option<Outcome> {
        let min_age = self.min_age(attempt.rerun_delay())?;
        let idle = attempt.idle_for();
        // Subtract a margin from the age. One second is needed because times are stored in whole
        // seconds. The running time of this command is subtracted too, because `--older-than`
        // counts from its start.
        let margin = Duration::from_secs(1) + self.started.elapsed();
        let age = idle.saturating_sub(margin);
        let is_old_enough = match min_age {
            OlderThan::Age(min_age) => age >= min_age,
            OlderThan::Time(limit) => {
                let limit = limit.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                attempt.latest_at.is_some_and(|latest_at| latest_at <= limit.as_secs())
            }
        };
        if is_old_enough {
            return None;
        }
        let event = if attempt.has_end() { "ended" } else { "begun" };
        let text = format!(
            "{id} is recent: its latest attempt may have {event} only {} ago, and --older-than is {min_age}",
            format_duration(Duration::from_secs(age.as_secs())),
        );
        Some(Outcome::unchanged(LOCKED, ("recent", text)))
    }
}

fn failure(error: Box<dyn Error + Send + Sync>) -> Failure {
    match error.downcast::<LockError>() {
        Ok(error) => Failure::from(*error),
        Err(error) => Failure::new(UNAVAILABLE, error.to_string()),
    }
}
