//! A list of a store's unfinished requests that also names its damaged records.

use std::error::Error;
use std::fmt;

use super::Attempt;
use super::readable::{Damage, Readable};
use crate::BoxError;
use crate::cause::root_cause;
use crate::idempotency::identity::record_id::RecordId;

/// The unfinished requests and the damaged records of a store. The `redlock` CLI uses this type
/// to show an operator everything that can be read.
#[doc(hidden)]
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Listing {
    /// The unfinished requests, the oldest first.
    pub attempts: Vec<(RecordId, Attempt)>,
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

/// If the error comes from [`Listing::complete`], it carries the unfinished requests that could be
/// read. Returns those requests, or `None` for any other error.
pub(super) fn rest_of_list(error: &BoxError) -> Option<&Readable> {
    root_cause(error).downcast_ref::<DamagedRecord>()?.rest.as_deref()
}

/// The error for a record that a store has but can't read. The type is public for the `redlock`
/// CLI.
#[doc(hidden)]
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
