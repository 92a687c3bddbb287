//! Tracks which servers of a group are responsive, to decide whether a slow server gets more time.
//!
//! Whenever the votes of the other servers are split, callers have to wait for the slow server. So
//! a longer deadline for that server is worthwhile only if the group can't reach a majority without
//! it.
//!
//! This module therefore counts the other servers that are up, vote, and have not been slow for ten
//! seconds. If they are a majority of the group, the slow server's [deadline](super::deadline)
//! stays short. For example, in a group of three, a slow server gets more time only if a second
//! server is down, in quarantine or slow. Even then, slow answers never raise the deadline beyond
//! 1.5 s, because the lane has to notice a longer stall.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::quarantine::state::States;

/// For how long a server counts as slow after a slow answer or a missed deadline.
pub(super) const SLOW_PERIOD: Duration = Duration::from_secs(10);

/// One server's handle to the shared record of which servers in its group are down or slow.
#[derive(Clone, Debug)]
pub(crate) struct Responsiveness {
    group: Arc<[Mutex<Trouble>]>,
    states: Arc<States>,
    server: usize,
}

/// Why a server does not answer in time.
#[derive(Clone, Copy, Debug, Default)]
struct Trouble {
    is_down: bool,
    slow_until: Option<Instant>,
}

impl Responsiveness {
    /// Returns a value for each of the `servers` of a group, in their order.
    pub(crate) fn of_group(servers: usize, states: &Arc<States>) -> Vec<Self> {
        let group: Arc<[_]> = (0..servers).map(|_| Mutex::default()).collect();
        let of_server =
            |server| Self { group: Arc::clone(&group), states: Arc::clone(states), server };
        (0..servers).map(of_server).collect()
    }

    pub(super) fn note_slow(&self) {
        if let Some(trouble) = self.group.get(self.server) {
            trouble.lock().slow_until = Some(Instant::now() + SLOW_PERIOD);
        }
    }

    pub(super) fn set_down(&self, is_down: bool) {
        if let Some(trouble) = self.group.get(self.server) {
            trouble.lock().is_down = is_down;
        }
    }

    pub(super) fn is_alone_in_group(&self) -> bool {
        self.group.len() == 1
    }

    /// True if the group needs this server, because the other servers that vote and answer in time
    /// do not form a majority.
    pub(super) fn is_needed(&self) -> bool {
        let others = (0..self.group.len()).filter(|server| *server != self.server);
        let prompt_voters =
            others.filter(|server| self.is_responsive(*server) && self.votes(*server));
        prompt_voters.count() <= self.group.len() / 2
    }

    fn is_responsive(&self, server: usize) -> bool {
        let Some(trouble) = self.group.get(server) else { return false };
        let Trouble { is_down, slow_until } = *trouble.lock();
        !is_down && slow_until.is_none_or(|until| until <= Instant::now())
    }

    /// True unless the server's last report says that it does not vote. In the plain mode there are
    /// no reports, so every server counts as voting.
    fn votes(&self, server: usize) -> bool {
        self.states.of(server).is_none_or(|report| report.refusal().is_none())
    }
}
