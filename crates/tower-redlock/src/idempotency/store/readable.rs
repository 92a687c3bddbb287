//! The list of unfinished requests for background tasks, which have to continue even if a record is
//! damaged.

use super::Attempt;
use crate::BoxError;
use crate::cause::Escaped;
use crate::idempotency::identity::record_id::RecordId;

/// The unfinished requests whose records can be read.
#[derive(Clone, Default)]
pub(crate) struct Readable {
    /// The unfinished requests, oldest first.
    pub(crate) attempts: Vec<(RecordId, Attempt)>,
    pub(crate) damage: Option<Damage>,
}

/// The damaged records that were left out of a list of unfinished requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    pub(super) records: usize,
    /// The error message for the first damaged record.
    pub(super) first: String,
}

impl Readable {
    /// Converts the result of `RecordStore::unfinished`. If a record is damaged, that result is an
    /// error, which carries the list of the readable requests. This function takes the list from
    /// the error, so it also works if the application has wrapped the store in a custom type.
    pub(crate) fn of(listed: Result<Vec<(RecordId, Attempt)>, BoxError>) -> Result<Self, BoxError> {
        #[cfg(any(feature = "bb8-redis", feature = "sql"))]
        if let Err(error) = &listed
            && let Some(rest) = super::listing::rest_of_list(error)
        {
            return Ok(rest.clone());
        }
        listed.map(|attempts| Self { attempts, damage: None })
    }

    /// Returns whether the list is as long as `limit`, so that the store may have more requests.
    /// Damaged records count for the limit too.
    pub(crate) fn has_reached(&self, limit: usize) -> bool {
        self.attempts.len() + self.damage.as_ref().map_or(0, |damage| damage.records) >= limit
    }
}

impl Damage {
    pub(crate) fn warn(&self) {
        tracing::warn!(
            damaged = self.records,
            error = %Escaped(&self.first),
            "damaged records are neither recovered nor counted as overdue: list them with \
             `redlock records list`"
        );
    }
}
