//! Builds the `Unavailable` error for a group in which no majority has voted: its message, and the
//! time after which a retry may succeed.

use std::time::Duration;

use crate::cause::CauseKind;
use crate::error::{ErrorKind, LockError};
use crate::protocol::votes::majority;
use crate::report::{ServerAnswer, ServerReport};

/// The message if some servers are in quarantine and others are down. Waiting may not help, because
/// a server that lost its data needs the fencing counters of a majority to leave its quarantine.
const QUARANTINED_AND_FAILING: &str = "some servers are in quarantine because they are new or may \
    have lost data, and others are unavailable; bring the unavailable servers back, because the \
    quarantine may not end without them";

fn is_failing(report: &ServerReport) -> bool {
    matches!(
        report.answer,
        ServerAnswer::TimedOut | ServerAnswer::Failed(_) | ServerAnswer::Refused(_)
    )
}

impl LockError {
    /// Creates the error for a command on which no majority has voted, or on which the votes were
    /// split. `back_within` is the longest time until this process tries again to reach a server
    /// that is down.
    pub(crate) fn unavailable(servers: Vec<ServerReport>, back_within: Duration) -> Self {
        let votes = servers.iter().filter(|node| node.answer.is_vote()).count();
        let is_occupied = are_occupied(&servers);
        let (none_voted, none_confirmed, quarantined) = match servers.len() {
            1 => (
                "the server did not vote; `redlock doctor` shows how to repair it",
                "the server did not confirm the operation",
                "the server is in quarantine because it is new or may have lost data; retry when the quarantine has \
                 ended",
            ),
            _ => (
                "no majority of the servers voted; `redlock doctor` shows how to repair them",
                "no majority of the servers confirmed the operation",
                "too many servers are in quarantine because they are new or may have lost data; retry when the \
                 quarantine has ended",
            ),
        };
        let reason = if is_occupied {
            "another program keeps data of another type under the key".into()
        } else if are_quarantined(&servers) && servers.iter().any(is_failing) {
            QUARANTINED_AND_FAILING.into()
        } else if are_quarantined(&servers) {
            quarantined.into()
        } else if votes >= majority(servers.len()) {
            none_confirmed.into()
        } else if servers.iter().all(|server| server.answer == ServerAnswer::TimedOut) {
            format!(
                "{none_voted} (package `redlock-cli`); if it finds no problem, the network \
                     loses packets, or the runtime that first used this `Redlock` is blocked or \
                     idle and it needs `own_thread`"
            )
        } else {
            format!("{none_voted} (package `redlock-cli`)")
        };
        Self::new(ErrorKind::Unavailable, reason).with(|inner| {
            inner.retry_after = (!is_occupied).then(|| votes_in(&servers, back_within));
            inner.servers = servers;
        })
    }

    /// If only quarantines keep a majority from voting, this rewords the error to name eviction as
    /// their cause. Call it if a server of the group has evicted keys.
    pub(crate) fn after_eviction(self) -> Self {
        if !self.is_quarantined() {
            return self;
        }
        self.with(|inner| {
            let server = if inner.servers.len() == 1 { "the server" } else { "a server" };
            inner.reason = format!(
                "{server} is in quarantine because it may have evicted locks; after one max_ttl it grants locks that \
                 outlast evictions, and `redlock doctor` helps if the quarantine begins again"
            );
        })
    }

    /// The error of an operation that needs all servers, such as `provision`, if some do not answer
    /// or vote. `rule` is the beginning of the message, and says that the operation needs all
    /// servers.
    pub(crate) fn incomplete(
        rule: &str,
        servers: Vec<ServerReport>,
        back_within: Duration,
    ) -> Self {
        let reason = format!(
            "{rule}; `redlock doctor` shows how to repair the other servers (package `redlock-cli`)"
        );
        Self::new(ErrorKind::Unavailable, reason).with(|inner| {
            inner.retry_after = Some(votes_in(&servers, back_within));
            inner.servers = servers;
        })
    }
}

/// True if only quarantines keep a majority from voting, so that waiting for their end is enough.
/// False if a server rejects this process's configuration, or if a quarantine may be stuck.
pub(super) fn are_quarantined(servers: &[ServerReport]) -> bool {
    let is_quarantined =
        |report: &&ServerReport| matches!(report.answer, ServerAnswer::Quarantined { .. });
    let may_vote = |report: &&ServerReport| {
        is_quarantined(report)
            || report.answer.is_vote()
            || matches!(report.answer, ServerAnswer::NoAnswer)
    };
    let is_misconfigured = |report: &ServerReport| report.cause() == Some(CauseKind::OtherSettings);
    // A server can stay in quarantine after its time is over, because it also needs the fencing
    // counters of the other servers. If one of those servers is down, the quarantine may be stuck,
    // and waiting does not end it.
    let waits_for_counters = |report: &ServerReport| match report.answer {
        ServerAnswer::Quarantined { ready_in } => ready_in.is_zero(),
        _ => false,
    };
    let is_down = |report: &ServerReport| !may_vote(&report);
    let may_be_stuck = servers.iter().any(waits_for_counters) && servers.iter().any(is_down);
    servers.iter().any(|report| is_quarantined(&report))
        && !servers.iter().any(is_misconfigured)
        && !may_be_stuck
        && servers.iter().filter(may_vote).count() >= majority(servers.len())
}

/// True if so many servers have a value of another type under the key, such as a list, that the
/// other servers are not a majority.
pub(super) fn are_occupied(servers: &[ServerReport]) -> bool {
    let free = servers.iter().filter(|report| !report.is_occupied()).count();
    !servers.is_empty() && free < majority(servers.len())
}

/// Returns the time until a majority may vote again. A server in quarantine reports when its
/// quarantine ends. A server that is down is assumed to be back after `back_within`. For example,
/// if three servers are in quarantine for another 5, 8 and 9 s, the result is 8 s.
fn votes_in(servers: &[ServerReport], back_within: Duration) -> Duration {
    let mut waits: Vec<Duration> = servers
        .iter()
        .map(|report| match report.answer {
            ServerAnswer::Quarantined { ready_in } => ready_in,
            ServerAnswer::Granted | ServerAnswer::Held { .. } | ServerAnswer::NotHeld => {
                Duration::ZERO
            }
            _ => back_within,
        })
        .collect();
    waits.sort_unstable();
    // The waits are sorted, so take the wait of the last server that a majority needs. If a
    // majority votes already but its votes disagree, take the shortest wait above zero.
    let first = majority(servers.len()) - 1;
    let decides = waits.iter().skip(first).find(|wait| !wait.is_zero());
    decides.or_else(|| waits.get(first)).copied().unwrap_or(back_within)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{held, report};
    use super::*;
    use crate::cause::Cause;
    use crate::protocol::answer::Vote;

    fn refused(kind: CauseKind) -> ServerReport {
        ServerReport::new("n:3", Vote::refused(Cause::new(kind, "its reason")))
    }

    #[test]
    fn a_retry_waits_for_the_silent_node_that_decides() {
        let servers = || vec![report(ServerAnswer::NotHeld), report(ServerAnswer::Granted)];
        let open = [servers(), vec![report(ServerAnswer::TimedOut)]].concat();
        let error = LockError::unavailable(open, Duration::from_secs(1));
        assert_eq!(error.retry_after(), Some(Duration::from_secs(1)));
        assert!(
            error.to_string().starts_with("no majority of the servers confirmed the operation ("),
            "{error}"
        );
    }

    #[test]
    fn a_majority_votes_when_enough_are_out_of_quarantine_or_back() {
        let ready =
            |secs| report(ServerAnswer::Quarantined { ready_in: Duration::from_secs(secs) });
        let after = |servers| LockError::unavailable(servers, Duration::from_secs(1)).retry_after();
        let secs = |secs| Some(Duration::from_secs(secs));

        assert_eq!(after(vec![ready(8), ready(5), ready(9)]), secs(8));
        assert_eq!(after(vec![ready(8), ready(5), report(ServerAnswer::NotHeld)]), secs(5));
        assert_eq!(after(vec![ready(8), report(ServerAnswer::TimedOut), ready(9)]), secs(8));
        assert_eq!(after(vec![report(ServerAnswer::TimedOut)]), secs(1));
    }

    #[test]
    fn a_quarantine_is_told_apart_from_servers_that_are_down_and_from_closing() {
        let quarantined = || report(ServerAnswer::Quarantined { ready_in: Duration::from_secs(8) });
        let down = || report(ServerAnswer::TimedOut);
        let voted = || report(ServerAnswer::NotHeld);
        let missing = || report(ServerAnswer::NoAnswer);
        let error = |servers| LockError::unavailable(servers, Duration::from_secs(1));

        for servers in [
            vec![quarantined(), quarantined(), missing()],
            vec![quarantined(), down(), voted()],
            vec![quarantined(), down(), missing()],
        ] {
            let error = error(servers);
            assert!(error.is_quarantined() && error.is_unavailable() && !error.is_closed());
            assert!(error.to_string().contains("servers are in quarantine"), "{error}");
        }

        // The quarantine time of this server is over, but it still waits for the fencing counters
        // of the server that is down.
        let waits = || report(ServerAnswer::Quarantined { ready_in: Duration::ZERO });
        let other = || refused(CauseKind::OtherSettings);
        for servers in [
            vec![quarantined(), down(), down()],
            vec![down(), down(), missing()],
            vec![waits(), down(), voted()],
            vec![quarantined(), quarantined(), other()],
        ] {
            let error = error(servers);
            assert!(!error.is_quarantined() && error.is_unavailable(), "{error}");
            assert!(error.to_string().contains("no majority of the servers voted"), "{error}");
        }

        let closed = LockError::closed();
        assert!(closed.is_closed() && !closed.is_quarantined() && !closed.is_unavailable());
    }

    #[test]
    fn a_key_is_occupied_if_the_servers_without_data_of_another_type_are_no_majority() {
        let list = || refused(CauseKind::WrongType);
        let full = || refused(CauseKind::OutOfMemory);
        let voted = || held("a", 9);
        let error = |servers| LockError::unavailable(servers, Duration::from_secs(1));

        for servers in [vec![list(), list(), voted()], vec![list(), full(), list()], vec![list()]] {
            let error = error(servers);
            assert!(error.is_occupied() && error.is_unavailable(), "{error}");
            assert_eq!(error.retry_after(), None);
            assert!(error.to_string().starts_with("another program keeps data"), "{error}");
        }

        for servers in [vec![list(), full(), voted()], vec![full(), full(), list()], vec![]] {
            let error = error(servers);
            assert!(!error.is_occupied() && error.retry_after().is_some(), "{error}");
        }
    }
}
