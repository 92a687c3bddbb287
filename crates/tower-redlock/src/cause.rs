//! Makes errors safe to log. They may quote secrets, or text that a client has chosen.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;
use std::iter::successors;

use crate::BoxError;

/// The number of characters of a rejection's detail that are logged. Each message of this crate
/// fits, unless it quotes a long part of the request.
const MAX_DETAIL: usize = 1_000;

/// Returns the innermost source of an error. The messages of outer errors often quote a URL, which
/// may contain secrets.
pub(crate) fn root_cause(error: &BoxError) -> &(dyn Error + 'static) {
    let error: &(dyn Error + 'static) = &**error;
    successors(Some(error), |&error| error.source()).last().unwrap_or(error)
}

/// Cuts the detail of a rejection, so that a client can't choose the size of a log event.
pub(crate) fn shortened(detail: &str) -> Cow<'_, str> {
    if detail.chars().nth(MAX_DETAIL).is_none() {
        return Cow::Borrowed(detail);
    }
    detail.chars().take(MAX_DETAIL).chain(['…']).collect()
}

/// Displays a value with its control characters escaped, as in `\n`. A subscriber may write the
/// message and the `%` fields of an event unchanged, so a quoted request could forge a log line.
pub(crate) struct Escaped<T>(pub(crate) T);

impl<T: fmt::Display> fmt::Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.to_string().escape_debug())
    }
}
