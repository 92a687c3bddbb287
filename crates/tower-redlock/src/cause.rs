//! Picks the part of an error that is safe to log.

use std::error::Error;
use std::iter::successors;

use crate::BoxError;

/// Returns the innermost source of an error. The messages of outer errors often quote a URL, which
/// may contain secrets.
pub(crate) fn root_cause(error: &BoxError) -> &(dyn Error + 'static) {
    let error: &(dyn Error + 'static) = &**error;
    successors(Some(error), |&error| error.source()).last().unwrap_or(error)
}
