//! Explains the error for a missing `EXECUTE` permission on `set_config`. It is the only permission
//! that a write needs besides those on the table.

use std::error::Error;
use std::fmt;

/// The SQLSTATE `insufficient_privilege`.
const DENIED: &str = "42501";

/// The error for a write that PostgreSQL has rejected because the role may not call `set_config`.
/// It has no `source`, because the log shows only the innermost error, and would omit the advice.
struct NeedsGrant;

/// Replaces the error for a missing permission on `set_config` with one that names the fix.
pub(super) fn explained(error: sqlx::Error) -> sqlx::Error {
    // A missing permission on the table has the same code, so check the message too. The server may
    // translate the message, but it always contains the name of the function.
    let needs_grant = error.as_database_error().is_some_and(|error| {
        error.code().as_deref() == Some(DENIED) && error.message().contains("set_config")
    });
    if needs_grant { sqlx::Error::Configuration(NeedsGrant.into()) } else { error }
}

/// Returns true if this is the error that [`explained`] creates for the missing permission. The
/// statement that caused it has had no effect.
pub(super) fn is_missing(error: &sqlx::Error) -> bool {
    matches!(error, sqlx::Error::Configuration(cause) if cause.is::<NeedsGrant>())
}

impl fmt::Display for NeedsGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "the role of the store may not call `set_config`, which makes a record durable: as a \
             superuser, run `GRANT EXECUTE ON FUNCTION set_config(text, text, boolean) TO <role>` \
             in this database",
        )
    }
}

/// Shows the message, because handlers often log the error of `save_in` with `Debug`.
impl fmt::Debug for NeedsGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Error for NeedsGrant {}
