//! Reports about servers: their answers to a command, the holder of a key, and the health of a
//! group.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::cause::CauseKind;
pub use crate::protocol::votes::ServerAnswer;
use crate::protocol::votes::{Vote, majority};

/// The answer of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerReport {
    /// The address of the server: its host, port and database, or the path of its socket. It never
    /// contains a password.
    pub server: String,
    /// The answer.
    pub answer: ServerAnswer,
    cause: Option<CauseKind>,
}

impl ServerReport {
    pub(crate) fn new(server: &str, vote: impl Into<Vote>) -> Self {
        let Vote { answer, cause, .. } = vote.into();
        Self { server: server.into(), answer, cause }
    }

    /// Returns the kind of failure if the answer is [`ServerAnswer::Refused`] or
    /// [`ServerAnswer::Failed`], and `None` for other answers.
    #[must_use]
    pub const fn cause(&self) -> Option<CauseKind> {
        self.cause
    }

    /// Returns the time until the key is free on this server, or `Duration::MAX` if the key has no
    /// known expiry. Returns `None` if the server did not vote, for example because it timed out.
    pub(crate) fn free_in(&self) -> Option<Duration> {
        match self.answer {
            // `remaining` is `None` if the key never expires, or if the command did not read its
            // expiry.
            ServerAnswer::Held { remaining, .. } => Some(remaining.unwrap_or(Duration::MAX)),
            ServerAnswer::Granted | ServerAnswer::NotHeld => Some(Duration::ZERO),
            _ => None,
        }
    }

    /// Returns the holder's label and the key's remaining TTL, if the server has reported both.
    /// Only the locks of this library have a label.
    pub(crate) fn lock(&self) -> Option<(&Arc<str>, Duration)> {
        match &self.answer {
            ServerAnswer::Held { label, remaining } => label.as_ref().zip(*remaining),
            _ => None,
        }
    }

    /// True if another program stores a value that is not a string, such as a list, under the key.
    pub(crate) fn is_occupied(&self) -> bool {
        self.cause == Some(CauseKind::WrongType)
    }
}

impl fmt::Display for ServerReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.server, self.answer)
    }
}

/// The holder of a key, as [`Redlock::inspect`](crate::Redlock::inspect) returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Inspection {
    /// `true` if the key exists on a majority of the servers.
    pub held: bool,
    /// The label of the holder, if the holder uses this library. If the servers report different
    /// holders, this is the one whose key has the most time left.
    pub holder: Option<Arc<str>>,
    /// The time until the key is free on a majority of the servers, if it is neither extended nor
    /// released. `None` if that time is unknown, or if the key never expires because another
    /// program has set it without a TTL.
    pub free_in: Option<Duration>,
    /// The answer of each server of the group.
    pub servers: Vec<ServerReport>,
}

/// The health of one group of servers, as [`Redlock::health`](crate::Redlock::health) returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupHealth {
    /// The name of the group.
    pub name: String,
    /// The answer of each server, in the order of the configuration.
    pub servers: Vec<ServerReport>,
}

impl GroupHealth {
    /// Returns the number of servers that can vote now.
    #[must_use]
    pub fn voting(&self) -> usize {
        self.servers.iter().filter(|server| server.answer.is_vote()).count()
    }

    /// Returns `true` if a majority of the servers can vote. Without a majority, no key of this
    /// group can be locked.
    #[must_use]
    pub fn has_majority(&self) -> bool {
        self.voting() >= majority(self.servers.len())
    }
}

/// What the answers of a group's servers show about the holder of a key.
#[derive(Debug, Default)]
pub(crate) struct Holding {
    /// The label of the holder whose key has the most time left.
    pub(crate) label: Option<Arc<str>>,
    /// The time until the key is free on a majority of the servers, if it is neither extended nor
    /// released.
    pub(crate) free_in: Option<Duration>,
}

impl Holding {
    pub(crate) fn of(servers: &[ServerReport]) -> Self {
        let mut longest = (Duration::ZERO, None);
        for report in servers {
            if let ServerAnswer::Held { label, remaining } = &report.answer {
                let remaining = remaining.unwrap_or_default();
                if label.is_some() && remaining >= longest.0 {
                    longest = (remaining, label.clone());
                }
            }
        }
        let mut free_in: Vec<Duration> = servers.iter().filter_map(ServerReport::free_in).collect();
        free_in.sort_unstable();
        let quorum = majority(servers.len());
        let free_in = free_in.get(quorum - 1).copied().filter(|free_in| *free_in < Duration::MAX);
        Self { label: longest.1, free_in }
    }

    /// True if a majority of the servers reports the key as held, all with the same label.
    pub(crate) fn has_majority(servers: &[ServerReport]) -> bool {
        let holders = servers.iter().filter_map(|server| match &server.answer {
            ServerAnswer::Held { label, .. } => Some(label),
            _ => None,
        });
        let servers_of = |holder| holders.clone().filter(|other| *other == holder).count();
        holders.clone().any(|holder| servers_of(holder) >= majority(servers.len()))
    }
}

/// A split vote: a lock was denied, but no single holder has the key on a majority of the servers.
/// For example, of three servers one has the key for process A, one for process B, and one does not
/// answer. Either nobody holds the lock, or the holder's majority includes a server that did not
/// vote.
///
/// A request for a semaphore or a read lock has a split vote if the vote on each of its slots was
/// split.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Split {
    /// True if a server could not vote, for example because it timed out or is in quarantine. A
    /// server whose answer was merely not awaited does not count.
    pub(crate) has_failed_server: bool,
    /// The longest remaining TTL that any server has reported for a lock of this library.
    pub(crate) longest_lock: Duration,
}

impl Split {
    /// Returns the split vote that the answers to a denied request show. Returns `None` if one
    /// holder has the key on a majority of the servers, or if no server was asked.
    pub(crate) fn of(servers: &[ServerReport]) -> Option<Self> {
        if servers.is_empty() || Holding::has_majority(servers) {
            return None;
        }
        let has_failed = |report: &ServerReport| {
            !report.answer.is_vote() && report.answer != ServerAnswer::NoAnswer
        };
        let times = servers.iter().filter_map(ServerReport::lock).map(|(_, remaining)| remaining);
        Some(Self {
            has_failed_server: servers.iter().any(has_failed),
            longest_lock: times.max().unwrap_or_default(),
        })
    }

    /// Combines the split votes on two slots of the same key.
    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            has_failed_server: self.has_failed_server || other.has_failed_server,
            longest_lock: self.longest_lock.max(other.longest_lock),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(label: &str, millis: u64) -> ServerReport {
        let remaining = Some(Duration::from_millis(millis));
        ServerReport::new("n:1", ServerAnswer::Held { label: Some(label.into()), remaining })
    }

    fn report(answer: ServerAnswer) -> ServerReport {
        ServerReport::new("n:2", answer)
    }

    #[test]
    fn a_key_is_free_when_a_majority_of_the_servers_is() {
        let nodes = [held("a", 10), held("a", 500), held("a", 20)];
        assert_eq!(Holding::of(&nodes).free_in, Some(Duration::from_millis(20)));
        let split = [held("a", 10), report(ServerAnswer::Granted), held("b", 500)];
        assert_eq!(Holding::of(&split).free_in, Some(Duration::from_millis(10)));
        assert_eq!(Holding::of(&split).label.as_deref(), Some("b"));
    }

    #[test]
    fn the_time_until_a_majority_is_free_is_unknown_without_its_answers() {
        let for_ever = || report(ServerAnswer::Held { label: None, remaining: None });
        let silent = || report(ServerAnswer::TimedOut);
        let free = || report(ServerAnswer::NotHeld);
        let free_in = |nodes: [ServerReport; 3]| Holding::of(&nodes).free_in;

        assert_eq!(free_in([for_ever(), for_ever(), held("a", 9)]), None);
        assert_eq!(
            free_in([for_ever(), held("a", 7), held("a", 9)]),
            Some(Duration::from_millis(9))
        );
        assert_eq!(free_in([held("a", 9), silent(), silent()]), None);
        assert_eq!(free_in([free(), silent(), held("a", 9)]), Some(Duration::from_millis(9)));
        assert_eq!(free_in([free(), free(), for_ever()]), Some(Duration::ZERO));
    }
}
