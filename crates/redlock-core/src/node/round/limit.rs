//! Limits how long a caller waits for the votes of a round.
//!
//! Normally each server's own, shorter deadline ends the wait. But the timer of that deadline runs
//! on the runtime of the connection. It does not fire if the application blocks that runtime, or
//! leaves it idle between two calls of `block_on`. So the [watchdog thread](crate::lock::watchdog)
//! checks all waiting callers periodically. One periodic check is used because a timer for each
//! caller would cost more than any other part of a lock.

use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::Round;

/// Counts the missing votes of a round as timeouts once its caller has waited for `limit`. The
/// check is periodic, so a wait can last up to 1.5 × `limit`.
#[derive(Debug)]
pub(crate) struct RoundLimit {
    limit: Duration,
    waits: Mutex<Waits>,
    /// Wakes `enforce` when a caller begins to wait while no tick is scheduled.
    begun: Notify,
}

#[derive(Debug, Default)]
struct Waits {
    /// Each awaited round, with the tick at which its wait began. `enforce` ticks every
    /// `limit / 2`.
    rounds: Slab<(u64, Arc<Round>)>,
    ticks: u64,
    is_tick_due: bool,
}

/// Registers a waiting caller with the [`RoundLimit`], until this value is dropped.
pub(super) struct Wait<'l> {
    limit: &'l RoundLimit,
    index: usize,
}

impl RoundLimit {
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, waits: Mutex::default(), begun: Notify::new() }
    }

    /// Records that a caller begins to wait.
    pub(super) fn wait_for(&self, round: &Arc<Round>) -> Wait<'_> {
        let mut waits = self.waits.lock();
        let ticks = waits.ticks;
        let index = waits.rounds.insert((ticks, Arc::clone(round)));
        let is_tick_due = replace(&mut waits.is_tick_due, true);
        drop(waits);
        if !is_tick_due {
            self.begun.notify_one();
        }
        Wait { limit: self, index }
    }

    /// Checks the waiting callers periodically, and ends the rounds that are overdue. The future
    /// never completes, and the limit is enforced only while it is polled.
    pub(crate) async fn enforce(&self) {
        loop {
            while self.waits.lock().is_tick_due {
                sleep(self.limit / 2).await;
                for round in self.overdue() {
                    round.end();
                }
            }
            self.begun.notified().await;
        }
    }

    /// Counts one tick, and returns the rounds whose callers have waited for `limit`. Ticking stops
    /// if no caller waits.
    fn overdue(&self) -> Vec<Arc<Round>> {
        let mut waits = self.waits.lock();
        waits.is_tick_due = !waits.rounds.is_empty();
        waits.ticks += 1;
        // Ticks are `limit / 2` apart, but the first tick may come right after the wait began. So a
        // round is overdue only at its third tick.
        let overdue = waits.rounds.iter().filter(|(_, (before, _))| waits.ticks - before > 2);
        overdue.map(|(_, (_, round))| Arc::clone(round)).collect()
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let round = self.limit.waits.lock().rounds.try_remove(self.index);
        drop(round);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::key::Key;
    use crate::node::round::Request;
    use crate::protocol::op::Op;
    use crate::protocol::votes::{ServerAnswer, Verdict};
    use crate::token::Token;

    #[tokio::test(start_paused = true)]
    async fn missing_votes_count_as_timeouts_after_the_limit() {
        let limit = Arc::new(RoundLimit::new(Duration::from_secs(4)));
        let request =
            Request { op: Op::Inspect, key: Key::new("a").unwrap(), token: Token::none() };
        let round = || Arc::new(Round::limited(request.clone(), 3, &limit));
        let enforce = limit.enforce();
        let first = round();
        let second = round();

        let wait = async {
            for round in [&first, &second] {
                let began = Instant::now();
                assert_eq!(round.verdict().await, Verdict::Unavailable);
                let waited = began.elapsed();
                assert!((4..=6).contains(&waited.as_secs()), "{waited:?}");
            }
            let answered = round();
            answered.answer(0, ServerAnswer::Granted);
            answered.answer(1, ServerAnswer::Granted);
            assert_eq!(answered.verdict().await, Verdict::Granted);
        };
        tokio::select! {
            () = enforce => unreachable!(),
            () = wait => {}
        }
        let timed_out = first.inspect(|tally| tally.answers().to_vec());

        assert_eq!(timed_out, [const { ServerAnswer::TimedOut }; 3]);
        assert!(limit.waits.lock().rounds.is_empty());
    }
}
