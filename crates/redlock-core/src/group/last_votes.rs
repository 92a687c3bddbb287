//! Limits how long a request waits for the last servers of a round, after a majority has voted.
//!
//! A server's deadline begins only when the command is sent, and the command may first spend many
//! seconds in the queue of a slow server. Usually nobody waits for that server, because the other
//! servers decide the round. But suppose that one of three servers grants a lock and another denies
//! it, so that the slow server has the deciding vote. That server then gets the length of one
//! deadline, counted from the moment at which a majority had voted. After that, it counts as timed
//! out.
//!
//! The slow server's command stays in its queue, and may still run. The algorithm treats the
//! timeout like a lost reply, so the release of the key is sent to that server too.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use super::Group;
use crate::node::lane::exchange::LATE_REPLY_WAIT;
use crate::node::round::Round;
use crate::protocol::votes::{Majority, ServerAnswer, Tally, Verdict};

impl Group {
    /// Like [`Round::verdict`], but once a majority has voted, the remaining servers get only one
    /// more deadline.
    pub(crate) async fn verdict(&self, round: &Arc<Round>) -> Verdict {
        let is_due = |tally: &Tally| tally.verdict().is_some() || tally.has_majority_voted();
        match round.read_when(is_due, Tally::verdict).await {
            Some(verdict) => verdict,
            // This branch is rare, because the servers usually agree. Box its future to keep the
            // outer future small.
            None => Box::pin(self.await_last_votes(round, round.verdict())).await,
        }
    }

    /// Like [`Round::held`], but once a majority has voted, the remaining servers get only one more
    /// deadline.
    pub(crate) async fn held(&self, round: &Arc<Round>) -> Majority {
        let is_due = |tally: &Tally| tally.held().is_some() || tally.has_majority_voted();
        match round.read_when(is_due, Tally::held).await {
            Some(held) => held,
            None => Box::pin(self.await_last_votes(round, round.held())).await,
        }
    }

    /// Waits for the `decision` of a round. Each server that has not answered yet gets its
    /// `Node::time_to_answer` from now on, and then counts as timed out.
    pub(crate) async fn await_last_votes<T>(
        &self,
        round: &Round,
        decision: impl Future<Output = T>,
    ) -> T {
        let time_out = |server: usize| async move {
            let key = self.key_on(server, &round.request.key);
            pass(self.nodes[server].time_to_answer(key)).await;
            round.answer(server, ServerAnswer::TimedOut);
        };
        let timeouts = async {
            let missing = round.servers(|answer| *answer == ServerAnswer::NoAnswer);
            join_all(missing.into_iter().map(time_out)).await;
            pending().await
        };
        tokio::select! {
            biased;
            decided = decision => decided,
            never = timeouts => never,
        }
    }
}

/// Sleeps for `deadline`, and then a little longer, so that the connection's task can still read a
/// reply that has already arrived.
async fn pass(deadline: Duration) {
    let due = Instant::now() + deadline;
    sleep_until(due).await;
    // If the timer fired late, this process was busy or suspended, and the connection's task is
    // behind too. Give that task as much extra time as the timer was late, up to one more
    // `deadline`.
    let late_by = due.elapsed().min(deadline);
    sleep(late_by.max(LATE_REPLY_WAIT)).await;
}
