//! The unfinished requests of a store, beside the records that can't be read.

use std::error::Error;
use std::fmt;

use super::Attempt;
use crate::BoxError;
use crate::idempotency::identity::record_id::RecordId;

/// For the program `redlock`, which shows an operator all that can be read.
#[doc(hidden)]
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Listing {
    /// The oldest first.
    pub attempts: Vec<(RecordId, Attempt)>,
    pub damaged: Vec<DamagedRecord>,
}

impl Listing {
    /// Returns the attempts, unless a damaged record may be one more.
    pub(super) fn complete(self) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        match self.damaged.into_iter().next() {
            Some(damaged) => Err(damaged.into()),
            None => Ok(self.attempts),
        }
    }
}

/// For the program `redlock`: the error for a record that a store has, and can't read.
#[doc(hidden)]
#[derive(Debug)]
#[non_exhaustive]
pub struct DamagedRecord {
    /// As it is stored, which may be the damage.
    pub id: String,
    /// Names the id, the cause and the next step.
    message: String,
}

impl DamagedRecord {
    pub(super) fn new(id: impl fmt::Display, message: String) -> Self {
        Self { id: id.to_string(), message }
    }
}

impl fmt::Display for DamagedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for DamagedRecord {}
