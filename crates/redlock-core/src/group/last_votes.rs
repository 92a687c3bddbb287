//! Limits a request's wait for the last servers of a round, after a majority has voted.
//!
//! The deadline of a lane begins only when a command is sent, and a slow server can have a queue of
//! many seconds. Usually nobody waits for that server, because the others decide. If they don't, it
//! gets one deadline from that moment, and then counts as timed out. Its command stays in the queue.
//! To the algorithm this is a lost reply, so a release still goes to that server.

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
    /// Like [`Round::verdict`], with the limit for the last servers.
    pub(crate) async fn verdict(&self, round: &Arc<Round>) -> Verdict {
        let is_due = |tally: &Tally| tally.verdict().is_some() || tally.has_majority_voted();
        match round.read_when(is_due, Tally::verdict).await {
            Some(verdict) => verdict,
            // The future is boxed to keep the outer future small, because most votes agree.
            None => Box::pin(self.await_last_votes(round, round.verdict())).await,
        }
    }

    /// Like [`Round::held`], with the limit for the last servers.
    pub(crate) async fn held(&self, round: &Arc<Round>) -> Majority {
        let is_due = |tally: &Tally| tally.held().is_some() || tally.has_majority_voted();
        match round.read_when(is_due, Tally::held).await {
            Some(held) => held,
            None => Box::pin(self.await_last_votes(round, round.held())).await,
        }
    }

    /// Waits for the `decision` of a round. Each server that has not answered has one deadline from
    /// now on.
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

/// Waits until `deadline` has passed, and a lane has had the time to read a reply that has arrived.
async fn pass(deadline: Duration) {
    let due = Instant::now() + deadline;
    sleep_until(due).await;
    // A late timer shows that this process was busy or suspended, so the lane is late too.
    let late_by = due.elapsed().min(deadline);
    sleep(late_by.max(LATE_REPLY_WAIT)).await;
}
