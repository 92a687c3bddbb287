//! Lists of unfinished requests for background tasks and the CLI, which have to continue even if a
//! record is damaged.

use std::error::Error;
use std::fmt;

use super::Attempt;
use crate::BoxError;
use crate::cause::{Escaped, root_cause};
use crate::records::id::RecordId;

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
    records: usize,
    /// The error message for the first damaged record.
    first: String,
}

impl Readable {
    /// Converts the result of `RecordStore::unfinished`. If a record is damaged, that result is an
    /// error, which carries the list of the readable requests. This function takes the list from
    /// the error, so it also works if the application has wrapped the store in a custom type.
    pub(crate) fn of(listed: Result<Vec<(RecordId, Attempt)>, BoxError>) -> Result<Self, BoxError> {
        if let Err(error) = &listed
            && let Some(damaged) = root_cause(error).downcast_ref::<DamagedRecord>()
            && let Some(rest) = damaged.rest.as_deref()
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

/// The unfinished requests and the damaged records of a store. The `redlock` CLI uses this type
/// to show an operator everything that can be read.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Listing {
    /// The unfinished requests, the oldest first.
    pub attempts: Vec<(RecordId, Attempt)>,
    /// The records that can't be read.
    pub damaged: Vec<DamagedRecord>,
}

impl Listing {
    /// Returns the attempts, or an error if any record is damaged, because that record may be an
    /// unfinished request too.
    pub(super) fn complete(self) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        let Self { attempts, damaged } = self;
        let records = damaged.len();
        let Some(first) = damaged.into_iter().next() else { return Ok(attempts) };
        let damage = Some(Damage { records, first: first.message.clone() });
        Err(DamagedRecord { rest: Some(Box::new(Readable { attempts, damage })), ..first }.into())
    }
}

/// The error for a record that a store has but can't read. The type is public for the `redlock`
/// CLI.
#[non_exhaustive]
pub struct DamagedRecord {
    /// The id exactly as it is stored. It is a string, because the id itself may be invalid.
    pub id: String,
    /// The error message, with the record's id, what is wrong, and how to repair it.
    message: String,
    /// The requests that could be read, if this error comes from listing the unfinished requests.
    rest: Option<Box<Readable>>,
}

impl DamagedRecord {
    pub(super) fn new(id: impl fmt::Display, message: String) -> Self {
        Self { id: id.to_string(), message, rest: None }
    }
}

impl fmt::Display for DamagedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl fmt::Debug for DamagedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DamagedRecord")
            .field("id", &self.id)
            .field("message", &self.message)
            .finish_non_exhaustive()
    }
}

impl Error for DamagedRecord {}
