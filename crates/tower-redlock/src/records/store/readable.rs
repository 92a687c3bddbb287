//! Lists of in-progress records for background tasks and the CLI. These callers have to continue
//! even if a record is *damaged*, which means that it exists but can't be decoded.

use std::error::Error;
use std::fmt;

use crate::BoxError;
use crate::cause::{Escaped, root_cause};
use crate::records::attempt::Attempt;
use crate::records::id::RecordId;

/// The in-progress records of a store that could be decoded, and a summary of the damaged ones.
#[derive(Clone, Default)]
pub(crate) struct Readable {
    /// The in-progress records, oldest first.
    pub(crate) attempts: Vec<(RecordId, Attempt)>,
    pub(crate) damage: Option<Damage>,
}

/// A summary of the damaged records that were left out of a list of in-progress records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    records: usize,
    /// The error message for the first damaged record.
    first: String,
}

impl Readable {
    /// Converts the result of `RecordStore::unfinished`.
    ///
    /// If a record is damaged, `unfinished` returns a [`DamagedRecord`] error, which carries the
    /// records that could be decoded. This function takes them out of the error. Passing them in
    /// the error needs no extra trait method, so it also works if the application has wrapped the
    /// store in a custom type.
    pub(crate) fn of(listed: Result<Vec<(RecordId, Attempt)>, BoxError>) -> Result<Self, BoxError> {
        if let Err(error) = &listed
            && let Some(damaged) = root_cause(error).downcast_ref::<DamagedRecord>()
            && let Some(rest) = damaged.rest.as_deref()
        {
            return Ok(rest.clone());
        }
        listed.map(|attempts| Self { attempts, damage: None })
    }

    /// Returns true if the list has at least `limit` records, damaged ones included. The store may
    /// then have more records than it has listed.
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

/// The in-progress records and the damaged records of a store. The `redlock` CLI uses this type to
/// show an operator everything that can be read.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Listing {
    /// The in-progress records, oldest first.
    pub attempts: Vec<(RecordId, Attempt)>,
    /// The records that can't be read.
    pub damaged: Vec<DamagedRecord>,
}

impl Listing {
    /// Returns the in-progress records. Fails if any record is damaged, because the damaged record
    /// may be in progress too, and the list would then be incomplete.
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
    /// If this error comes from `RecordStore::unfinished`, the records that could be decoded.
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
