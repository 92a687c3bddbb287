//! The answer of one server.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::cause::{Cause, CauseKind};

/// The answer of one server to one command.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServerAnswer {
    /// The server set, extended or deleted the key as requested.
    Granted,
    /// Another lock holds the key on this server.
    Held {
        /// The label that identifies the holder. `None` if the value is not a token of this
        /// library, or if the command did not read the value.
        label: Option<Arc<str>>,
        /// The time until the key expires. `None` if the key has no TTL, or if the command did not
        /// read the TTL.
        remaining: Option<Duration>,
    },
    /// The key is free on this server.
    NotHeld,
    /// The server is in quarantine, and grants no locks. It is new or may have lost its data, so it
    /// may have forgotten locks that are still held.
    Quarantined {
        /// The time until all locks that the server may have forgotten have expired. Zero means
        /// that those locks have expired, and the server votes again as soon as its fencing
        /// counters are restored, which needs answers from a majority of the servers.
        ready_in: Duration,
    },
    /// The server does not vote, because its clock differs from the clock of this process by more
    /// than [`max_clock_skew`](crate::config::ConfigBuilder::max_clock_skew). On a server with a
    /// wrong clock, keys may expire too soon.
    Skewed {
        /// True if the server's clock is ahead of the clock of this process, and false if it is
        /// behind.
        ahead: bool,
        /// The difference between the two clocks.
        by: Duration,
    },
    /// The server did not run the command. The string describes the reason for people, and
    /// [`ServerReport::cause`](crate::status::ServerReport::cause) returns the kind of the reason
    /// for code to match on.
    Refused(Arc<str>),
    /// No answer arrived within the
    /// [`server_deadline`](crate::config::ConfigBuilder::server_deadline). The server may still
    /// have run the command.
    TimedOut,
    /// The connection failed, or the answer was not valid. The string describes the failure. The
    /// server may still have run the command.
    Failed(Arc<str>),
    /// This server had not answered yet when the answers of the other servers decided the outcome.
    NoAnswer,
}

impl ServerAnswer {
    /// True if another lock holds the key.
    pub(crate) const fn is_held(&self) -> bool {
        matches!(self, Self::Held { .. })
    }

    /// True if the answer counts as a vote, for or against the lock.
    pub(crate) const fn is_vote(&self) -> bool {
        matches!(self, Self::Granted | Self::Held { .. } | Self::NotHeld)
    }

    /// True if the server may have run the command, and so may have set the key. A command can
    /// arrive late or more than once, so even a server that voted against the lock may have set the
    /// key. Only `Refused` and `Quarantined` show that the server did not run the command.
    pub(crate) const fn may_have_executed(&self) -> bool {
        !matches!(self, Self::Refused(_) | Self::Quarantined { .. })
    }

    /// The answer of a server whose clock is ahead by `ahead` milliseconds, or behind if that is
    /// negative.
    pub(crate) const fn skewed(ahead: i64) -> Self {
        Self::Skewed { ahead: ahead > 0, by: Duration::from_millis(ahead.unsigned_abs()) }
    }

    /// True if this answer shows that the server's clock is within `max_clock_skew` of ours. If
    /// that setting is on, a server whose clock differs by more gives the answer `Skewed` instead.
    pub(crate) const fn agrees_about_the_time(&self) -> bool {
        self.is_vote() || matches!(self, Self::Quarantined { .. })
    }
}

impl fmt::Display for ServerAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Granted => f.write_str("granted"),
            Self::Held { label, remaining } => {
                f.write_str("held")?;
                if let Some(label) = label {
                    write!(f, " by {label}")?;
                }
                if let Some(remaining) = remaining {
                    write!(f, " for another {remaining:.1?}")?;
                }
                Ok(())
            }
            Self::NotHeld => f.write_str("not held"),
            Self::Quarantined { ready_in } if ready_in.is_zero() => {
                f.write_str("quarantined until its counters are restored")
            }
            Self::Quarantined { ready_in } => write!(
                f,
                "quarantined for another {ready_in:.1?}, because it may have forgotten locks"
            ),
            Self::Skewed { ahead, by } => {
                let direction = if *ahead { "ahead of" } else { "behind" };
                write!(f, "its clock is {by:.1?} {direction} ours, see max_clock_skew")
            }
            Self::Refused(cause) => write!(f, "refused: {cause}"),
            Self::TimedOut => f.write_str("timed out"),
            Self::Failed(cause) => write!(f, "failed: {cause}"),
            Self::NoAnswer => f.write_str("no answer yet"),
        }
    }
}

/// What an answer says about the key's fencing counter on one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(unreachable_pub, clippy::exhaustive_enums, reason = "public to checkers only")]
pub enum Counter {
    /// The server raised the counter from a smaller value to the proposed token.
    Raised {
        /// Zero, unless the server's counters started from the time on a clock, because a majority
        /// of the servers was new or had lost its data. In that case this is a hash of the id of
        /// the server's incarnation (the current period in which it has lost no data). `ClockBasis`
        /// uses the hash to recognize the first fencing token of each incarnation.
        by_clock: u64,
    },
    /// The server is not known to have raised the counter: it may have been at or above the
    /// proposed token already.
    NotRaised,
    /// The counter was read, and has this value.
    At(u64),
}

/// A server's answer, with the state of the fencing counter or the kind of the failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Vote {
    pub(crate) answer: ServerAnswer,
    pub(crate) counter: Option<Counter>,
    /// The kind of the error, if `answer` is `Refused` or `Failed`.
    pub(crate) cause: Option<CauseKind>,
    /// True if the command read the key, and found a token with the writer mark. A writer of a
    /// read-write lock sets that mark if it waits for readers.
    pub(crate) is_writer: bool,
}

impl Vote {
    pub(crate) const fn granted(counter: Option<Counter>) -> Self {
        Self { answer: ServerAnswer::Granted, counter, cause: None, is_writer: false }
    }

    pub(crate) fn refused(Cause { kind, message, .. }: Cause) -> Self {
        Self { cause: Some(kind), ..ServerAnswer::Refused(message).into() }
    }

    pub(crate) fn failed(Cause { kind, message, .. }: Cause) -> Self {
        Self { cause: Some(kind), ..ServerAnswer::Failed(message).into() }
    }
}

impl From<ServerAnswer> for Vote {
    fn from(answer: ServerAnswer) -> Self {
        let has_cause = matches!(answer, ServerAnswer::Refused(_) | ServerAnswer::Failed(_));
        let cause = has_cause.then_some(CauseKind::Other);
        Self { answer, counter: None, cause, is_writer: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_ahead_for_a_positive_difference_and_behind_for_a_negative_one() {
        let skewed =
            |ahead, millis| ServerAnswer::Skewed { ahead, by: Duration::from_millis(millis) };
        assert_eq!(ServerAnswer::skewed(7), skewed(true, 7));
        assert_eq!(ServerAnswer::skewed(-7), skewed(false, 7));
        assert_eq!(ServerAnswer::skewed(0), skewed(false, 0));
    }

    #[test]
    fn a_key_counts_as_held_only_if_the_server_has_another_token() {
        let held = ServerAnswer::Held { label: None, remaining: None };
        assert!(held.is_held());
        for other in [ServerAnswer::Granted, ServerAnswer::NotHeld, ServerAnswer::TimedOut] {
            assert!(!other.is_held(), "{other}");
        }
    }

    #[test]
    fn every_answer_has_a_readable_text() {
        let held = |label: Option<&str>, remaining| ServerAnswer::Held {
            label: label.map(Into::into),
            remaining,
        };
        for (answer, text) in [
            (ServerAnswer::Granted, "granted"),
            (held(None, None), "held"),
            (
                held(Some("web/1"), Some(Duration::from_millis(1_500))),
                "held by web/1 for another 1.5s",
            ),
            (ServerAnswer::NotHeld, "not held"),
            (ServerAnswer::Refused("down".into()), "refused: down"),
            (ServerAnswer::TimedOut, "timed out"),
            (ServerAnswer::Failed("cut".into()), "failed: cut"),
            (ServerAnswer::NoAnswer, "no answer yet"),
        ] {
            assert_eq!(answer.to_string(), text);
        }
    }
}
