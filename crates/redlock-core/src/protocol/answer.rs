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
        /// The label of its holder. `None` if another program set the value.
        label: Option<Arc<str>>,
        /// The time until the key expires. `None` if it never does, or if the command did not read
        /// it.
        remaining: Option<Duration>,
    },
    /// The key is free on this server.
    NotHeld,
    /// The server does not vote, because it is new or lost its data, and may have forgotten locks.
    Quarantined {
        /// The time until all locks that the server may have forgotten have expired. If it is zero,
        /// the server only waits for its fencing counters to be restored from a majority.
        ready_in: Duration,
    },
    /// The server does not vote, because the clocks of the server and of this process differ by
    /// more than [`max_clock_skew`](crate::config::ConfigBuilder::max_clock_skew). Keys may expire on it
    /// too soon.
    Skewed {
        /// Whether the clock of the server is ahead.
        ahead: bool,
        /// The difference between the two clocks.
        by: Duration,
    },
    /// The server did not run the command, for this reason.
    /// [`ServerReport::cause`](crate::status::ServerReport::cause) has its kind.
    Refused(Arc<str>),
    /// No answer arrived within the [`server_deadline`](crate::config::ConfigBuilder::server_deadline). The
    /// server may have run the command.
    TimedOut,
    /// The connection failed or the answer was not valid, for this reason. The server may have run
    /// the command.
    Failed(Arc<str>),
    /// This server had not answered yet when the answers of the other servers decided the outcome.
    NoAnswer,
}

impl ServerAnswer {
    /// Whether another lock holds the key.
    pub(crate) const fn is_held(&self) -> bool {
        matches!(self, Self::Held { .. })
    }

    /// Whether the answer counts as a vote, for or against the lock.
    pub(crate) const fn is_vote(&self) -> bool {
        matches!(self, Self::Granted | Self::Held { .. } | Self::NotHeld)
    }

    /// Whether the command may have set the key. A command can arrive late or more than once, so
    /// even a server that voted against the lock may have set the key. Only a refusal and a
    /// quarantine show that the server did not run the command.
    pub(crate) const fn may_have_executed(&self) -> bool {
        !matches!(self, Self::Refused(_) | Self::Quarantined { .. })
    }

    /// The answer of a server whose clock is ahead by `ahead` milliseconds, or behind if that is
    /// negative.
    pub(crate) const fn skewed(ahead: i64) -> Self {
        Self::Skewed { ahead: ahead > 0, by: Duration::from_millis(ahead.unsigned_abs()) }
    }

    /// Whether the server compared the clocks before it answered, and found no difference.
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
        /// Non-zero if the server's counters were seeded from a clock, because a majority was new
        /// or had lost its data. The value is a hash of the id of the server's incarnation, so that
        /// `ClockBasis` can recognize the first token of that incarnation.
        by_clock: u64,
    },
    /// The counter may have been at or above the proposed token already.
    NotRaised,
    /// The counter was read, and has this value.
    At(u64),
}

/// A server's answer, with the state of the fencing counter or the kind of the failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Vote {
    pub(crate) answer: ServerAnswer,
    pub(crate) counter: Option<Counter>,
    /// The kind of a refusal or a failure.
    pub(crate) cause: Option<CauseKind>,
    /// Whether a read has found the token of a writer.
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
