//! The value of `--older-than`.

use std::time::Duration;

use humantime::{DurationError, parse_duration};

use crate::report::print_message;

/// The minimum age of a request.
///
/// The other options refuse the unit `M`, because the user may mean minutes. This option reads it
/// as months, because existing scripts may mean that.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OlderThan {
    pub(super) age: Duration,
    has_ambiguous_unit: bool,
}

impl OlderThan {
    pub(super) fn parse(text: &str) -> Result<Self, DurationError> {
        Ok(Self { age: parse_duration(text)?, has_ambiguous_unit: text.contains('M') })
    }

    /// Says how `M` was read, if the time has that unit. Call this only if a request was left out,
    /// because cron sends a mail for each message.
    pub(super) fn tell_if_ambiguous(self) {
        if self.has_ambiguous_unit {
            print_message(
                "--older-than reads M as months, and has left out younger requests: write 1m for a \
                 minute, or 30d for a month",
            );
        }
    }
}
