//! Backdates the quarantines of simulated servers, for this project's own simulator.
//!
//! A server is *fresh* if it has granted no lock since it started. It can then only have forgotten
//! locks from before that start. So if all servers are fresh, each quarantine counts from the start
//! of its server instead of from the first contact, and ends early.
//!
//! This rule applies only after `Cluster::date_quarantines`. In users' tests, a quarantine
//! therefore always lasts one `max_ttl`.

use super::server::{Accepted, Server, SimulatedState};
use crate::protocol::op::{Op, QuarantineEndReason};
use crate::quarantine::parameters::QuarantineParameters;
use crate::quarantine::state::State;

/// The state for backdating a server's quarantine to the start of the server.
#[derive(Debug, Default)]
pub(in crate::testing) struct Dating {
    /// True if clients backdate the quarantines of this server.
    pub(in crate::testing) is_on: bool,
    /// The number of the first connection that loaded the
    /// [`CanaryScript`](crate::node::redis::scripts::CanaryScript) since the server started. Every
    /// client loads this script before it asks for a lock. So only the first connection finds the
    /// script missing, which tells it that the server is fresh.
    canary_loaded_by: Option<i64>,
    /// The number of quarantines that ended early, with the reason [`QuarantineEndReason::Fresh`].
    pub(in crate::testing) early_quarantine_ends: usize,
}

impl SimulatedState {
    pub(super) fn start_process(&mut self, micros: u64) {
        self.dating.canary_loaded_by = None;
        self.dataset.start_at(micros);
    }

    pub(super) fn load_canary(&mut self, connection: Accepted) {
        self.dating.canary_loaded_by.get_or_insert(connection.number);
    }

    pub(in crate::testing) fn forget_canary(&mut self) {
        self.dating.canary_loaded_by = None;
        self.dataset.spoil_history();
    }

    /// Runs a command of the quarantine script. If the command ends a quarantine early because the
    /// server is fresh, increments `early_quarantine_ends`.
    pub(super) fn run_counted(
        &mut self,
        parameters: &QuarantineParameters,
        op: Op,
        micros: u64,
    ) -> State {
        let voted = self.dataset.votes();
        let state = self.dataset.state(parameters, op, micros);
        let is_early = matches!(op, Op::EndQuarantine { reason: QuarantineEndReason::Fresh, .. });
        self.dating.early_quarantine_ends +=
            usize::from(is_early && !voted && self.dataset.votes());
        state
    }
}

impl Server {
    /// Returns the `Op::Backdate` that a real client sends after its handshake, if the server is in
    /// quarantine and `connection` has found it fresh. Returns `None` otherwise, and also if
    /// backdating is off or the client has a `max_clock_skew`.
    pub(super) fn date(
        &self,
        connection: Accepted,
        parameters: &QuarantineParameters,
        reported: &State,
    ) -> Option<Op> {
        let State::Quarantined(quarantine) = reported else { return None };
        let dating = &self.state.lock().dating;
        let is_new_to_locks = dating.is_on && dating.canary_loaded_by == Some(connection.number);
        (is_new_to_locks && !parameters.compares_clocks())
            .then_some(Op::Backdate { number: quarantine.number })
    }
}
