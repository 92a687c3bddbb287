//! Makes errors safe to log. An error message may quote secrets, or text that a client has chosen.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;
use std::iter::successors;

use crate::BoxError;

/// The maximum number of characters of a rejection's `detail` that are logged. All messages of this
/// crate are shorter, unless they quote a long part of the request.
const MAX_DETAIL: usize = 1_000;

/// Returns the innermost source of an error. The messages of outer errors often quote a URL, which
/// may contain secrets.
pub(crate) fn root_cause(error: &BoxError) -> &(dyn Error + 'static) {
    let error: &(dyn Error + 'static) = &**error;
    successors(Some(error), |&error| error.source()).last().unwrap_or(error)
}

/// Truncates the `detail` of a rejection to [`MAX_DETAIL`] characters, so that a client can't cause
/// log events of any size.
pub(crate) fn shortened(detail: &str) -> Cow<'_, str> {
    if detail.chars().nth(MAX_DETAIL).is_none() {
        return Cow::Borrowed(detail);
    }
    detail.chars().take(MAX_DETAIL).chain(['…']).collect()
}

/// Displays a value with its control characters escaped, as in `\n`. A `tracing` subscriber may
/// write the message and the `%` fields of an event unchanged. Without escaping, a client could
/// forge a log line by putting a line break into text that an error quotes.
pub(crate) struct Escaped<T>(pub(crate) T);

impl<T: fmt::Display> fmt::Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.to_string().escape_debug())
    }
}
