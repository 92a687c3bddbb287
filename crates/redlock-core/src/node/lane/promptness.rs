//! Which servers of a group answer in time.
//!
//! Callers wait for a slow server whenever the other votes are split. That is worth a longer
//! deadline only if the group can't decide without that server.
//!
//! So this module counts the other servers that are up, vote, and have not been late for ten
//! seconds. If they are a majority, the deadline stays short. It never grows beyond 1.5 s, because a
//! longer stall has to be noticed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::quarantine::state::States;

/// For how long a server counts as slow after a slow answer or a missed deadline.
pub(super) const SLOW_PERIOD: Duration = Duration::from_secs(10);

/// One server's part in what its group knows about the speed of its servers.
#[derive(Clone, Debug)]
pub(crate) struct Promptness {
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

impl Promptness {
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

    /// Whether the group needs this server, because the other servers that vote and answer in time
    /// are no majority.
    pub(super) fn is_needed(&self) -> bool {
        let others = (0..self.group.len()).filter(|server| *server != self.server);
        let prompt_voters = others.filter(|server| self.is_prompt(*server) && self.votes(*server));
        prompt_voters.count() <= self.group.len() / 2
    }

    fn is_prompt(&self, server: usize) -> bool {
        let Some(trouble) = self.group.get(server) else { return false };
        let Trouble { is_down, slow_until } = *trouble.lock();
        !is_down && slow_until.is_none_or(|until| until <= Instant::now())
    }

    /// A server in the plain mode has no report, and always votes.
    fn votes(&self, server: usize) -> bool {
        self.states.of(server).is_none_or(|report| report.refusal().is_none())
    }
}
