//! Tracks the running calls of `tower_redlock::once::Once`, so that `finish_jobs` and an elected
//! leader can wait for them.

use std::pin::pin;

use futures_util::future::{select, select_all};
use tokio::sync::watch;

tokio::task_local! {
    /// The gates that a call has to pass because the work of a leader makes it.
    static LEADER_GATES: Vec<CallGate>;
}

/// Admits calls until it is closed, and can wait for the calls that it has admitted. The value is
/// true once the gate is closed, and each running call holds a receiver.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallGate(watch::Sender<bool>);

impl CallGate {
    /// Registers a call. The caller has to check [`RunningCall::is_refused`] afterwards. In this
    /// order, a concurrent shutdown either waits for the call, or the caller sees that the call is
    /// rejected.
    pub(crate) fn begin_call(&self) -> RunningCall {
        let subscribe = |gates: &Vec<Self>| gates.iter().map(|gate| gate.0.subscribe()).collect();
        let leader_gates = LEADER_GATES.try_with(subscribe).unwrap_or_default();
        RunningCall { own_gate: self.0.subscribe(), leader_gates }
    }

    /// Rejects new calls.
    pub(crate) fn close(&self) {
        self.0.send_replace(true);
    }

    /// Waits until no call is running.
    pub(crate) async fn calls_ended(&self) {
        self.0.closed().await;
    }

    /// Runs the work of a leader. Each call that `work` makes also passes `gates`, whichever
    /// `Redlock` its `Once` has.
    pub(crate) fn run_behind_gates<F: Future>(
        gates: [Self; 2],
        work: F,
    ) -> impl Future<Output = F::Output> {
        let mut all = LEADER_GATES.try_get().unwrap_or_default();
        all.extend(gates);
        LEADER_GATES.scope(all, work)
    }
}

/// Makes [`Redlock::finish_jobs`](crate::Redlock::finish_jobs) wait until this value and all its
/// clones are dropped. If a leader makes the call, a shutdown does not end its term before that.
#[derive(Clone, Debug)]
pub struct RunningCall {
    own_gate: watch::Receiver<bool>,
    leader_gates: Vec<watch::Receiver<bool>>,
}

impl RunningCall {
    /// Returns `true` if a shutdown has begun to reject new calls.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        *self.own_gate.borrow() || self.leader_gates.iter().any(|gate| *gate.borrow())
    }

    /// Waits until a shutdown begins to reject new calls.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn refused(&mut self) {
        let own = closing_of(&mut self.own_gate);
        if self.leader_gates.is_empty() {
            return own.await;
        }
        let of_leaders = self.leader_gates.iter_mut().map(|gate| Box::pin(closing_of(gate)));
        select(pin!(own), select_all(of_leaders)).await;
    }
}

async fn closing_of(gate: &mut watch::Receiver<bool>) {
    let _closed_or_gone = gate.wait_for(|is_closed| *is_closed).await;
}
