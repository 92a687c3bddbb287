//! Decides whether this process may write its configuration to an empty server.
//!
//! A server stores the first configuration that it gets, and rejects processes with a different
//! one. Suppose that a server rejects a misconfigured process, and then restarts empty. If that
//! process reconnected first and wrote its configuration, the server would reject all other
//! processes. So a process that was rejected lets the others go first.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::report::{Quarantine, Reason};
use super::state::State;

/// How long this process waits before it writes its configuration to a server that has rejected it,
/// and has then lost its data. The processes that the server had accepted can write their
/// configuration in this time.
const HEAD_START: Duration = Duration::from_secs(5);

/// Whether a server accepts or rejects the configuration of this process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ConfigAcceptance {
    #[default]
    Unknown,
    Accepted,
    Refused,
    /// The server rejected this process, and has lost its data since. `since` is when this process
    /// noticed the loss.
    Empty {
        since: Instant,
    },
}

impl ConfigAcceptance {
    /// True if the server rejects this process, or did so until it lost its data less than
    /// [`HEAD_START`] ago.
    fn was_recently_rejected(self) -> bool {
        match self {
            Self::Unknown | Self::Accepted => false,
            Self::Refused => true,
            Self::Empty { since } => since.elapsed() < HEAD_START,
        }
    }
}

/// Whether each server of a group accepts the configuration of this process.
#[derive(Debug)]
pub(crate) struct ConfigAcceptances(Mutex<Box<[ConfigAcceptance]>>);

impl ConfigAcceptances {
    pub(crate) fn new(servers: usize) -> Self {
        Self(Mutex::new((0..servers).map(|_| ConfigAcceptance::default()).collect()))
    }

    /// Records whether the server with the index `server` accepts this process, from the `state`
    /// that it has just reported.
    pub(crate) fn observe(&self, server: usize, state: &State) {
        let mut acceptances = self.0.lock();
        let Some(acceptance) = acceptances.get_mut(server) else { return };
        *acceptance = match (state, *acceptance) {
            (State::Refused(_), _) => ConfigAcceptance::Refused,
            // The server is empty. The quarantine number 0 means that this process has not written
            // a server record to it.
            (State::Quarantined(Quarantine { number: 0, reason: Reason::New, .. }), before) => {
                match before {
                    ConfigAcceptance::Refused => ConfigAcceptance::Empty { since: Instant::now() },
                    before => before,
                }
            }
            // The server has stopped rejecting this process, but only because it was restored from
            // a snapshot. The snapshot may show a resharding that has ended since, so treat the
            // server like an empty one.
            (State::Quarantined(Quarantine { number: 0, .. }), ConfigAcceptance::Refused) => {
                ConfigAcceptance::Empty { since: Instant::now() }
            }
            (
                State::Quarantined(Quarantine { number: 0, .. }),
                empty @ ConfigAcceptance::Empty { .. },
            ) => empty,
            (State::Voting(_) | State::Quarantined(_), _) => ConfigAcceptance::Accepted,
        };
    }

    /// True if this process must not write to `server` yet, so that accepted processes can
    /// configure it first. That is the case if `server` has rejected this process, or if another
    /// server of the group has rejected it and no server accepts it.
    pub(crate) fn yields(&self, server: usize) -> bool {
        let acceptances = self.0.lock();
        let is_refused_here =
            acceptances.get(server).is_some_and(|own| own.was_recently_rejected());
        let is_refused_anywhere =
            acceptances.iter().any(|acceptance| acceptance.was_recently_rejected());
        let is_accepted_anywhere = acceptances.contains(&ConfigAcceptance::Accepted);
        is_refused_here || (is_refused_anywhere && !is_accepted_anywhere)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::stage::Stage;
    use crate::protocol::votes::ServerAnswer;

    /// The state that a server reports to a call that was not allowed to write, which has the
    /// quarantine number 0.
    fn unchanged(reason: Reason) -> State {
        State::Quarantined(Quarantine {
            number: 0,
            time_left: Duration::from_secs(1),
            reason,
            highest_counter: None,
            counter_high_water: 0,
            evicts_record: false,
            may_have_copies: false,
            floor: 0,
            longest_lifetime_ms: 0,
            time_left_if_fresh: None,
            stage: Stage::None,
        })
    }

    #[test]
    fn a_process_that_one_server_refuses_opens_those_whose_records_accept_it() {
        let acceptances = ConfigAcceptances::new(3);
        acceptances.observe(0, &State::Refused(ServerAnswer::Refused("CONFIG".into()).into()));
        acceptances.observe(1, &unchanged(Reason::New));
        assert!(acceptances.yields(1), "others may be about to use it");
        acceptances.observe(1, &unchanged(Reason::Restarted));
        assert_eq!([0, 1, 2].map(|server| acceptances.yields(server)), [true, false, false]);
    }
}
