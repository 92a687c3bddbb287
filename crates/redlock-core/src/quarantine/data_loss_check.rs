//! The *data-loss check*: the commands at the end of a batch that show whether the server still has
//! its data. In the default mode, the votes of a batch count only if this check passes.
//!
//! A server that has lost its data may grant a key that is still locked. So after the votes of each
//! batch, the server reports whether it still has the fencing counters and the replication id of
//! the [`Incarnation`] that the connection knows, and whether it has evicted keys.

use std::sync::Arc;

use super::state::Incarnation;
use crate::protocol::op::Op;
use crate::protocol::reply::Reply;
use crate::protocol::votes::{Counter, ServerAnswer, Vote};

/// Decides whether a batch ends with a read of a fencing counter. If the counter still exists, the
/// server has not lost its data.
///
/// An acquisition that raises a counter shows the same, because only an existing counter can be
/// raised. So the read is skipped if all votes of the batch are acquisitions, and the last batch
/// with acquisitions raised a counter.
///
/// That is safe even if an acquisition then raises no counter. Such an acquisition has no fencing
/// token yet, so it needs an `Op::Raise`, and a batch with an `Op::Raise` always includes the read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CounterReads {
    has_raised: bool,
}

impl CounterReads {
    /// True if a batch with these operations has to read a fencing counter.
    pub(crate) fn are_needed(self, mut ops: impl Iterator<Item = Op>) -> bool {
        !self.has_raised || ops.any(|op| op.is_vote() && !matches!(op, Op::Acquire { .. }))
    }

    /// Records whether the acquisitions of a batch have raised a counter. A batch without
    /// acquisitions changes nothing.
    pub(crate) fn observe(&mut self, data_loss_check: &DataLossCheck) {
        if let Some(raised) = &data_loss_check.raised {
            self.has_raised = raised.as_ref().is_ok_and(|raised| *raised > 0);
        }
    }
}

/// The result of the data-loss check of one batch.
#[derive(Clone, Debug, Default)]
pub(crate) struct DataLossCheck {
    /// The number of fencing counters that the batch's acquisitions have raised, or the error of
    /// the `ZADD` that raises them. `None` if the batch has no acquisition.
    pub(crate) raised: Option<Result<usize, Arc<str>>>,
    /// The reason why the server may have lost data since its incarnation began. It is `None` if
    /// the server has kept its data.
    pub(crate) lost: Option<Arc<str>>,
    /// By how many microseconds the server's clock was ahead of ours, or behind if negative. `None`
    /// unless the difference exceeds `max_clock_skew`.
    pub(crate) clock_skew: Option<i64>,
}

impl DataLossCheck {
    /// Applies this result to the replies of its batch. Each vote that does not count is replaced
    /// by an error. Each granted vote is marked with whether it has raised its fencing counter.
    pub(crate) fn apply(
        &self,
        ops: impl Iterator<Item = Op> + Clone,
        incarnation: &Incarnation,
        replies: &mut [Reply],
    ) {
        let raised = Counter::Raised { by_clock: incarnation.by_clock() };
        let acquisitions = ops.clone().filter(|op| matches!(op, Op::Acquire { .. })).count();
        // One `ZADD` raises the counters of all acquisitions, and returns only how many it changed.
        // If it changed fewer counters than there are acquisitions, we can't tell which counters it
        // left unchanged, so no counter counts as raised.
        let all_raised = match self.raised {
            Some(Ok(count)) if count == acquisitions => raised,
            _ => Counter::NotRaised,
        };
        for (op, reply) in ops.zip(replies) {
            if !op.is_vote() {
                continue;
            }
            if let Some(why) = &self.lost {
                *reply = Reply::Lost(Arc::clone(why));
            } else if let Reply::Vote(vote) = reply
                && vote.answer.is_vote()
            {
                self.apply_to_vote(op, vote, raised, all_raised);
            }
        }
    }

    fn apply_to_vote(&self, op: Op, vote: &mut Vote, raised: Counter, all_raised: Counter) {
        if let Some(ahead) = self.clock_skew {
            *vote = ServerAnswer::skewed(ahead / 1_000).into();
            return;
        }
        let granted = vote.answer == ServerAnswer::Granted;
        match (op, &self.raised) {
            (Op::Acquire { .. }, Some(Err(why))) if granted => {
                *vote = ServerAnswer::Failed(Arc::clone(why)).into();
            }
            // `ZADD` also raises the counter for a denied acquisition, but that raise must not
            // count towards a fencing token. The current holder may raise the counter further
            // afterwards. If this attempt then won on other servers, the later lock would have the
            // smaller token.
            (Op::Acquire { .. }, Some(Ok(_))) if granted => vote.counter = Some(all_raised),
            (Op::Raise { .. }, _) if granted => vote.counter = Some(raised),
            (Op::Raise { .. }, _) if vote.answer == ServerAnswer::NotHeld => {
                let counter = Some(Counter::NotRaised);
                *vote = Vote::granted(counter);
            }
            _ => {}
        }
    }
}

/// Returns the first answer in `replies` that reports a wrong server clock.
pub(crate) fn skewed(replies: &[Reply]) -> Option<ServerAnswer> {
    replies.iter().find_map(|reply| match reply {
        Reply::Vote(vote) if matches!(vote.answer, ServerAnswer::Skewed { .. }) => {
            Some(vote.answer.clone())
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_server_that_granted_the_lock_raised_its_counter_for_it() {
        let data_loss_check = DataLossCheck { raised: Some(Ok(1)), ..DataLossCheck::default() };
        let counter_after = |answer: ServerAnswer| {
            let mut replies = [Reply::Vote(answer.into())];
            let acquire = Op::Acquire { ttl: Duration::from_secs(1), proposal: 7 };
            data_loss_check.apply([acquire].into_iter(), &Incarnation::default(), &mut replies);
            let [Reply::Vote(vote)] = replies else { panic!("{replies:?}") };
            vote.counter
        };

        assert_eq!(counter_after(ServerAnswer::Granted), Some(Counter::Raised { by_clock: 0 }));
        assert_eq!(counter_after(ServerAnswer::Held { label: None, remaining: None }), None);
    }

    #[test]
    fn a_loss_of_data_voids_the_votes_of_a_batch_but_not_its_releases() {
        let data_loss_check =
            DataLossCheck { lost: Some("flushed".into()), ..DataLossCheck::default() };
        let granted = || Reply::Vote(ServerAnswer::Granted.into());
        let mut replies = [granted(), granted()];
        let ops = [Op::Release, Op::Extend { ttl: Duration::from_secs(1) }];
        data_loss_check.apply(ops.into_iter(), &Incarnation::default(), &mut replies);
        assert_eq!(replies, [granted(), Reply::Lost("flushed".into())]);
    }
}
