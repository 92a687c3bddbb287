//! Holds back votes until there is a recent [confirmation](crate::client::primary::fixed_address)
//! that no replica has taken over from the server.
//!
//! The votes wait briefly for the next *probe*, a new connection that checks where the address
//! leads. The last confirmation may simply be old, as in a process that was suspended. If no
//! confirmation arrives in time, the votes become `ServerAnswer::Failed`. They must not become
//! `ServerAnswer::Refused`, which says that a command did not run: the server has run these
//! commands, so their keys have to be released.

use std::mem::take;
use std::pin::Pin;
use std::slice;
use std::task::{Context, Poll, ready};

use tokio::time::{Instant, Sleep, sleep_until};

use crate::cause::Cause;
use crate::client::PrimaryConnection;
use crate::node::lane::call::Call;
use crate::protocol::answer::Vote;
use crate::protocol::op::Op;
use crate::protocol::reply::Reply;

/// The replies to one call, while they wait for a probe.
#[derive(Debug)]
pub(super) struct UnconfirmedVotes {
    replies: Vec<Reply>,
    timer: Pin<Box<Sleep>>,
}

impl UnconfirmedVotes {
    pub(super) fn new(replies: Vec<Reply>, wait_until: Instant) -> Self {
        Self { replies, timer: Box::pin(sleep_until(wait_until)) }
    }

    /// Returns the replies to `call` unchanged once the primary is confirmed, or with failed votes
    /// if no confirmation arrives in time. Fails if a probe shows that the address leads to another
    /// primary.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        connection: &mut PrimaryConnection,
        call: &Call,
    ) -> Poll<Result<Vec<Reply>, Cause>> {
        // This also wakes the task when a probe of another connection has ended.
        connection.poll_probes(cx)?;
        if let Some(check) = connection.address_check()
            && !check.is_confirmed()
        {
            if !check.probes_fail() && Instant::now() < self.timer.deadline() {
                ready!(self.timer.as_mut().poll(cx));
            }
            self.fail_votes(call, &check.lack_of_confirmation());
        }
        Poll::Ready(Ok(take(&mut self.replies)))
    }

    /// Replaces each vote by a failure. That includes the votes on renewals, because a previous
    /// primary would extend a lock that the new primary may grant to someone else
    /// (`model --mutant M137`).
    fn fail_votes(&mut self, call: &Call, cause: &Cause) {
        let calls = match call {
            Call::Votes(calls) => calls,
            single => slice::from_ref(single),
        };
        for (command, reply) in calls.iter().flat_map(Call::commands).zip(&mut self.replies) {
            let may_grant = command.op().is_vote() || matches!(command.op(), Op::Reclaim { .. });
            if may_grant && matches!(reply, Reply::Vote(vote) if vote.answer.is_vote()) {
                *reply = Reply::Vote(Vote::failed(cause.clone()));
            }
        }
    }
}
