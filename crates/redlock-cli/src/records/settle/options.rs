//! The options of `redlock records settle`, and its help.

use std::fmt;
use std::time::{Duration, Instant, SystemTime};

use clap::{ArgGroup, Args};
use http::StatusCode;
use humantime::{format_duration, format_rfc3339_seconds, parse_rfc3339};
use redlock_core::__private::parse_duration;
use serde_json::Value;
use tower_redlock::__private::MAX_VALUE_BYTES;

use crate::records::reference::OnceCall;
use crate::report::Format;

/// The table of results in `--help`. Its lines fit into 80 columns, because `clap` would wrap them
/// without regard to the table.
pub(in crate::records) const RESULTS: &str = "\
Exit codes, and the `result` of an id with --json:
  0   settled    All records were settled.
  64             An argument or a line is invalid, the key prefix is unknown,
                 or the confirmation is missing. Nothing was settled.
  65  finished   The record has a stored response or value.
      alias      The id only leads to another record, which the output names.
      missing    The store has no record with this id.
      unmatched  No unfinished record begins with this reference. Its work may
                 have finished.
      ambiguous  Several unfinished records begin with this reference.
      request    The id belongs to an HTTP request, which takes no --value.
  69  failed     The store or the lock servers have failed, and the command has
                 stopped.
      skipped    The command has stopped before this id, because of a failure
                 or a signal.
  75  locked     The work is running, or its process ended less than one TTL
                 ago.
      recent     The latest attempt is younger than --older-than.
  After a result of 65 or 75, the command continues with the other ids. If both
  occur, it exits with 65. Repeat the command only with the ids that it has not
  settled, because the others may have been retried since.";

/// How far a time in `--older-than` may be ahead, because it may come from another machine's clock.
const MAX_CLOCK_SKEW: Duration = Duration::from_mins(1);

/// The default of `--older-than`.
const MIN_AGE: Duration = Duration::from_mins(15);

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("outcome").args(["done", "not_done"]).required(true))]
pub(in crate::records) struct Settle {
    /// The ids of the records, or their first 32 digits
    /// [default: the lines of standard input]
    ///
    /// A line is a bare id, or a line of `redlock records list`. All lines get the same outcome, so
    /// further columns, such as the status in a provider's export, are refused.
    #[arg(value_name = "ID", conflicts_with = "once")]
    pub(super) ids: Vec<String>,
    #[command(flatten)]
    pub(super) call: OnceCall,
    /// The work was done, so it never runs again. The retry of a request gets a 410 that names
    /// --status, and that of a webhook gets the status itself. A call of `Once` gets --value. This
    /// can't be undone. For a declined payment, use --done --status 402, but only if your search at
    /// the provider shows all of its charges
    ///
    /// Retries get a 410 after a decline too, so clients must not take a 410 for "paid".
    #[arg(long)]
    pub(super) done: bool,
    /// The status that the response should have had
    #[arg(long, default_value = "201", value_parser = status, conflicts_with = "not_done")]
    pub(super) status: StatusCode,
    /// The value that one call of `Once` should have returned, such as '"ch_123"'
    /// [default: none, so later calls get `AlreadyDone`, unless their value is `()`]
    ///
    /// Write the value as `serde_json` does. This command can't check its type, and later calls get
    /// `AlreadyDone` if they can't read it. If the value says that a payment was declined, add
    /// --older-than.
    #[arg(long, value_name = "JSON", value_parser = json, allow_negative_numbers = true)]
    #[arg(conflicts_with_all = ["not_done", "status"])]
    pub(super) value: Option<String>,
    /// The work was not done: the next retry runs it, so a wrong answer charges twice. For a
    /// declined payment, see --done
    ///
    /// For a payment, use this only if there is no charge. A refunded charge was paid, and a
    /// pending charge can still be paid. For a declined charge, use --done --status 402: otherwise
    /// a retry makes a new charge with the same reference, and a handler that searches for it may
    /// find only the old decline. For a webhook that was not handled, use --not-done even if its
    /// event reports a decline.
    #[arg(long)]
    pub(super) not_done: bool,
    /// Settle only records whose latest attempt is at least this old, such as 35m, or not later than this
    /// time, such as 2027-01-09T03:15:00Z
    /// [default: 15m and a question for --not-done, 15m for a --status outside of 2xx, and
    /// otherwise no limit]
    ///
    /// If a record has a `rerun_after` delay of more than 15m, that delay replaces the 15m.
    ///
    /// A retry may have called the provider since your search, and the charge of a killed process
    /// may still be on its way. So the time has to reach back to before your search. If that began
    /// 20 minutes ago, and a charge can take 15 minutes to appear in it, pass 35m or more. If the
    /// time of the latest attempt is unknown, the command assumes the latest that is possible.
    ///
    /// For a call of `Once`, the age counts from the end of its run. After a crash, this command
    /// stores that end: the current time, or the deadline of the run if that is earlier.
    ///
    /// The runs of a recovery task do not count as attempts. If your recovery task sends charges,
    /// stop it first, and wait until its last charge can appear in your search.
    #[arg(long, value_name = "TIME", value_parser = older_than)]
    older_than: Option<OlderThan>,
    /// Do not ask for confirmation. With this option you declare that your search has covered every
    /// call to the provider, and that no call is still on its way
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    pub(super) format: Format,
    /// When the command started. `--older-than` counts back from this moment, however long the
    /// command runs.
    #[arg(skip = Instant::now())]
    pub(super) started: Instant,
}

/// The value of `--older-than`.
#[derive(Clone, Copy, Debug)]
pub(super) enum OlderThan {
    Age(Duration),
    /// Unlike an age, a time still protects later attempts when an old command is repeated.
    Time(SystemTime),
}

impl fmt::Display for OlderThan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Age(age) => format_duration(age).fmt(f),
            Self::Time(time) => format_rfc3339_seconds(time).fmt(f),
        }
    }
}

impl Settle {
    /// Returns the age that the latest attempt must have, or `None` if any age will do.
    ///
    /// A retry that has paid since the operator's search makes "not done" and "declined" wrong. No
    /// retry makes "paid" wrong. The delay of `rerun_after` is the service's own estimate of how long
    /// that search can miss a charge.
    pub(super) fn min_age(&self, rerun_delay: Duration) -> Option<OlderThan> {
        let is_unpaid = self.not_done || !self.status.is_success();
        self.older_than.or_else(|| is_unpaid.then(|| OlderThan::Age(MIN_AGE.max(rerun_delay))))
    }

    pub(super) fn needs_confirmation(&self) -> bool {
        self.not_done && !self.yes && self.older_than.is_none()
    }
}

fn older_than(text: &str) -> Result<OlderThan, &'static str> {
    const NO_PROTECTION: &str =
        "this would protect no attempt: give a time that reaches back to before your search";
    if let Ok(time) = parse_rfc3339(text) {
        let is_future = time > SystemTime::now() + MAX_CLOCK_SKEW;
        return if is_future { Err(NO_PROTECTION) } else { Ok(OlderThan::Time(time)) };
    }
    let age = parse_duration(text)?;
    if age.is_zero() { Err(NO_PROTECTION) } else { Ok(OlderThan::Age(age)) }
}

fn status(text: &str) -> Result<StatusCode, &'static str> {
    match text.parse::<StatusCode>() {
        Ok(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => Err(
            "a stored 401 or 403 means that no work was done, so a retry with new credentials may \
             be handled: choose another status",
        ),
        Ok(status) if (200..600).contains(&status.as_u16()) => Ok(status),
        _ => Err("expected an HTTP status from 200 to 599"),
    }
}

/// Returns the text unchanged, because a `Value` would round a large integer.
fn json(text: &str) -> Result<String, String> {
    if text.len() > MAX_VALUE_BYTES {
        let bytes = text.len();
        return Err(format!(
            "it has {bytes} bytes, and the limit is 1 MiB: settle without --value"
        ));
    }
    match serde_json::from_str::<Value>(text) {
        Ok(_) => Ok(text.into()),
        Err(error) => Err(format!(
            r#"this is not JSON ({error}). A string needs its own quotes, as in --value '"ch_123"'"#
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Linux passes no argument of this size to a program.
    #[test]
    fn a_value_may_have_as_many_bytes_as_a_call_stores() {
        let string = |bytes: usize| format!("\"{}\"", "x".repeat(bytes - 2));

        assert!(json(&string(MAX_VALUE_BYTES)).is_ok());
        assert!(json(&string(MAX_VALUE_BYTES + 1)).unwrap_err().contains("1 MiB"));
    }
}
