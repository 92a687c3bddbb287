//! Injects the deliberate bugs that concern calls and their replies into a simulated connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::client::Client;
use super::late::{Lateness, Losses};
use super::link::{SimulatedLink, commands_of};
use super::mutant::Mutant;
use crate::cause::Cause;
use crate::node::lane::call::Call;
use crate::node::lane::link::{ConnectionId, Dialect, Link, ScriptBy};
use crate::protocol::answer::Vote;
use crate::protocol::reply::Reply;
use crate::protocol::votes::ServerAnswer;

/// A wrapper around a `SimulatedLink`. It counts how often the connection is used again after a
/// missed deadline (`CatchUps`), and changes calls and replies only if its client has a [`Mutant`].
pub(crate) struct MutantLink {
    link: SimulatedLink,
    client: Arc<Client>,
    server: usize,
    /// The number of calls that the lane has written, and for which it has not been given replies
    /// yet.
    in_flight: usize,
    /// The number of calls that were sent to the server, and whose real replies have not been read
    /// yet. It differs from `in_flight` only if a `Mutant` skips a call or makes up replies.
    unread: usize,
    /// The replies to the last call, if another call was in flight when they arrived.
    /// `Mutant::CountsTwice` returns them again for that next call.
    last: Option<Vec<Reply>>,
    /// The timer after which `Mutant::IgnoresMissingAnswer` gives up on the oldest call, and makes
    /// up a timeout as its reply. The timer fires just before the lane's own deadline, so the lane
    /// sees no missed deadline and keeps using the connection.
    gives_up: Option<Pin<Box<Sleep>>>,
    gives_up_after: Duration,
    /// `Some` from a missed deadline until the connection is used again.
    lateness: Option<Lateness>,
}

impl MutantLink {
    pub(super) fn new(
        link: SimulatedLink,
        client: &Arc<Client>,
        server: usize,
        server_deadline: Duration,
    ) -> Self {
        Self {
            link,
            client: Arc::clone(client),
            server,
            in_flight: 0,
            unread: 0,
            last: None,
            gives_up: None,
            gives_up_after: server_deadline * 9 / 10,
            lateness: None,
        }
    }

    /// Updates `lateness` when the lane polls for the replies to a call that has missed its
    /// deadline.
    fn note_lateness(&mut self) {
        let losses = Losses::of(&self.link.server().state.lock());
        let first = Lateness { at_deadline: losses, at_last_reply: losses, has_ended: false };
        self.lateness.get_or_insert(first).at_last_reply = losses;
    }

    /// If `replies` are overdue, records whether one of them is an error after which the lane has
    /// to close the connection. `Mutant::TrustsLateReplies` also removes those errors, so that the
    /// lane never sees them.
    fn check_late_replies(&mut self, replies: &mut Vec<Reply>) {
        let Some(lateness) = &mut self.lateness else { return };
        let is_harmless = |reply: &Reply| !matches!(reply, Reply::Lost(_) | Reply::Unfit(_));
        lateness.has_ended |= !replies.iter().all(is_harmless);
        if self.client.mutant() == Some(Mutant::TrustsLateReplies) {
            replies.retain(is_harmless);
        }
    }

    /// Returns the made-up replies that the client's [`Mutant`] gives to `call`, or `None` if the
    /// server's real replies are to be read.
    fn mistaken_replies(&mut self, cx: &mut Context<'_>, call: &Call) -> Option<Vec<Reply>> {
        let mutant = self.client.mutant()?;
        let count = match call {
            Call::PendingReleases(releases) => releases.len(),
            call => commands_of(call).len(),
        };
        let answer = |answer: ServerAnswer| vec![Reply::Vote(answer.into()); count];
        match mutant {
            Mutant::ForgetsReleases if matches!(call, Call::PendingReleases(_)) => {
                Some(answer(ServerAnswer::Granted))
            }
            Mutant::CountsTwice => self.last.take(),
            Mutant::ResumesEarly if self.lateness.is_some() && self.in_flight == 1 => {
                Some(answer(ServerAnswer::TimedOut))
            }
            Mutant::IgnoresMissingAnswer => {
                let wait = self.gives_up_after;
                let gives_up = self.gives_up.get_or_insert_with(|| Box::pin(sleep(wait)));
                gives_up.as_mut().poll(cx).is_ready().then(|| answer(ServerAnswer::TimedOut))
            }
            _ => None,
        }
    }
}

impl Link for MutantLink {
    fn dialect(&self) -> Dialect {
        self.link.dialect()
    }

    fn id(&self) -> Option<&ConnectionId> {
        // `Mutant::ReleaseOvertakes` hides the id of the connection. A client can't kill a
        // connection whose id it does not know, so commands on the old connection can still arrive.
        if self.client.mutant() == Some(Mutant::ReleaseOvertakes) {
            return None;
        }
        self.link.id()
    }

    fn refusal(&self) -> Option<Vote> {
        self.link.refusal()
    }

    fn refusal_of_ttl(&self, ttl: Duration) -> Option<ServerAnswer> {
        self.link.refusal_of_ttl(ttl)
    }

    fn next_state_read(&self, commands_wait: bool) -> Option<Instant> {
        self.link.next_state_read(commands_wait)
    }

    fn write(&mut self, call: &Call, by: ScriptBy) {
        if let Some(lateness) = self.lateness.take() {
            self.link.server().state.lock().catch_ups += lateness.catch_up(self.unread);
        }
        self.in_flight += 1;
        let is_forgotten = matches!(call, Call::PendingReleases(_))
            && self.client.mutant() == Some(Mutant::ForgetsReleases);
        if !is_forgotten {
            self.unread += 1;
            self.link.write(call, by);
        }
    }

    fn poll_replies(
        &mut self,
        cx: &mut Context<'_>,
        call: &Call,
        replies: &mut Vec<Reply>,
    ) -> Poll<Result<(), Cause>> {
        if commands_of(call).iter().any(|command| command.is_detached()) {
            self.note_lateness();
        }
        if let Some(mistaken) = self.mistaken_replies(cx, call) {
            self.in_flight = self.in_flight.saturating_sub(1);
            self.gives_up = None;
            replies.extend(mistaken);
            return Poll::Ready(Ok(()));
        }
        let mut answered = Vec::new();
        ready!(self.link.poll_replies(cx, call, &mut answered))?;
        self.unread = self.unread.saturating_sub(1);
        self.check_late_replies(&mut answered);
        if let Some(cheat) = self.client.cheat() {
            for (command, reply) in commands_of(call).into_iter().zip(&mut answered) {
                if let Reply::Vote(vote) = reply {
                    *vote = cheat.after(self.server, command, vote.clone());
                }
            }
        }
        self.gives_up = None;
        self.in_flight = self.in_flight.saturating_sub(1);
        if self.client.mutant() == Some(Mutant::CountsTwice) && self.in_flight > 0 {
            self.last = Some(answered.clone());
        }
        replies.extend(answered);
        Poll::Ready(Ok(()))
    }

    fn poll_broken(&mut self, cx: &mut Context<'_>) -> Poll<Cause> {
        self.link.poll_broken(cx)
    }
}
