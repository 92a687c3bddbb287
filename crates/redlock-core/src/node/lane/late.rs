//! A connection that has missed a deadline, and is kept while the lane opens a new one.
//!
//! Its server may only have stalled. A new connection needs a server that is below `maxclients`, a
//! free file descriptor and several round trips. These needs are hardest to meet just after a stall.
//!
//! But a stall may also have caused a failover. The late connection then leads to the old primary,
//! which still grants locks, while the address may lead to no server at all. So the connection is
//! used again only if one of two things speaks for it:
//!
//! - Its server has been silent for no longer than [`SHORT_STALL`]. Failovers rarely follow so short
//!   a silence.
//! - Redis has just refused a new connection because of `maxclients`. So the address leads to a
//!   running server. A refused, closed or unanswered connection proves nothing, because a proxy in
//!   the middle of a failover behaves in the same way.
//!
//! The late connection *catches up* when its last overdue reply has been read. These replies do not
//! count as votes, because their callers were already answered at the deadline. The replies are
//! still checked: some errors end a connection, and they end it even if they arrive late.
//!
//! # A timeline
//!
//! This is a stall of 1.2 s on a single server, with the default settings:
//!
//! - **0 s:** The server stalls. The lane has sent a batch, and further commands wait in its queue.
//! - **0.5 s:** The batch misses its deadline. Its callers get "unavailable", and enqueue releases,
//!   because the server may still run their acquisitions. The lane keeps the connection, and begins
//!   a new one.
//! - **1 s:** Neither connection works, so the breaker opens: waiting and further commands are
//!   refused at once, and the log says `server is unavailable`. In a group of several servers this
//!   happens at 0.55 s, so that the others can decide.
//! - **1.2 s:** The server answers the batch. The lane checks the late replies, but counts no vote.
//!   It abandons the new connection, sends the pending releases on the old one, and then takes
//!   locks again.
//! - **11.2 s:** The lane's deadline is 0.5 s again. Until now it was 1.25 s, because a server that
//!   has stalled once often does so again.
//!
//! After a stall of 2 s, the late replies show only that some server is awake. A handshake that has
//! waited for that server proves no more, so the lane abandons it, and connects again at once. It
//! uses that connection, or goes back to the late one if the answer is `maxclients`.
//!
//! # The end of a late connection
//!
//! The late connection is closed if one of these happens first:
//!
//! - **A new connection works.** It kills the late one before it sends anything else.
//! - **A late reply fails a check,** for example because the server has lost its data.
//! - **Any connection finds another server at the address,** or a server that fails a check
//!   (`node/redis/doubts.rs`).
//! - **Two seconds pass.** The longer the wait, the more likely it is that a server at `maxclients`
//!   is a new primary.
//!
//! The lane then connects without a pause, before something else takes the free descriptor.
//!
//! If the lane misses another deadline before any batch was answered in time, the late connection
//! is used only after an attempt to replace it has failed. So a server that is always too late gets
//! no handshake that the lane then abandons.

use std::future::{pending, poll_fn};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::call::Calls;
use super::link::{Connector, Link};
use crate::cause::{Cause, Detail};
use crate::protocol::reply::Reply;

/// The longest silence that is taken to be too short for a failover. It counts from the server's
/// last answer and not from the overdue call, because a stall can begin while the lane is idle.
pub(super) const SHORT_STALL: Duration = Duration::from_millis(1_500);

/// How long a connection is kept after its missed deadline. The time is short because a new
/// connection may need its file descriptor, and because the server that is at `maxclients` later
/// may be a new primary.
const KEPT_FOR: Duration = Duration::from_secs(2);

/// The calls of a connection whose replies have not arrived in time.
#[derive(Debug)]
pub(crate) struct Overdue {
    /// [Detached](super::call::Call::detached) calls, the oldest first.
    pub(super) calls: Calls,
    /// When the oldest call was sent.
    pub(super) sent_at: Instant,
}

/// The late connection of a lane, if it has one.
pub(super) struct LateLink<L> {
    kept: Option<Kept<L>>,
    /// Whether the next attempt to connect should begin without a pause. That is so in two cases:
    ///
    /// - The late connection was closed. Something else could take its file descriptor, or its
    ///   place within `maxclients`.
    /// - It has caught up, but nothing speaks for it. Its server is awake, so a new connection will
    ///   now work or be refused.
    is_attempt_due: bool,
}

struct Kept<L> {
    link: L,
    overdue: Overdue,
    /// How long the reply to the oldest call took. `None` until that reply is read.
    late_by: Option<Duration>,
    /// When the server last answered before the missed deadline.
    answered_at: Instant,
    /// When the last overdue reply was read.
    caught_up_at: Option<Instant>,
    /// When the latest attempt to connect failed, if it failed because of `maxclients`.
    full_at: Option<Instant>,
    closes_at: Instant,
    /// Whether the missed deadline is a repeated failure: the server has answered no batch in time
    /// since its previous failure.
    has_failed_again: bool,
    /// While this is set, the connection stays unused even if it has caught up. It is cleared when
    /// an attempt to open a new connection has failed.
    waits_for_attempt: bool,
}

/// What has become of a late connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Usable,
    /// It has just caught up, but its server may have been replaced.
    InDoubt,
    Ended,
}

/// A late connection that can take commands again.
pub(super) struct CaughtUp<L> {
    pub(super) link: L,
    /// How long the reply to the oldest overdue call took.
    pub(super) late_by: Duration,
    /// When the last overdue reply was read.
    pub(super) answered_at: Instant,
    /// Whether the missed deadline was a repeated failure: the server had answered no batch in time
    /// since its previous failure.
    pub(super) has_failed_again: bool,
}

impl<L: Link> LateLink<L> {
    pub(super) const fn none() -> Self {
        Self { kept: None, is_attempt_due: false }
    }

    /// Keeps a connection that has just missed a deadline, and whose server last answered at
    /// `answered_at`.
    ///
    /// If the server `has_failed_again`, the connection is used only after an attempt to replace it
    /// has failed. Otherwise, with a server that is always too late, each late reply would make the
    /// lane abandon the handshake of its new connection. The lane would never find out whether a
    /// new connection is faster.
    pub(super) fn keep(
        link: L,
        overdue: Overdue,
        answered_at: Instant,
        has_failed_again: bool,
    ) -> Self {
        let kept = Kept {
            link,
            overdue,
            late_by: None,
            answered_at,
            caught_up_at: None,
            full_at: None,
            closes_at: Instant::now() + KEPT_FOR,
            has_failed_again,
            waits_for_attempt: has_failed_again,
        };
        Self { kept: Some(kept), is_attempt_due: false }
    }

    /// Records that an attempt to open a new connection begins.
    pub(super) const fn attempt_begins(&mut self) {
        self.is_attempt_due = false;
    }

    /// Records that an attempt to open a new connection has failed.
    pub(super) fn attempt_failed(&mut self, cause: &Cause) {
        if let Some(kept) = &mut self.kept {
            let is_full = cause.detail == Some(Detail::AtMaxclients);
            kept.full_at = is_full.then(Instant::now);
            kept.waits_for_attempt = false;
        }
    }

    /// Waits until the lane should stop pausing: the connection can be used again, or an attempt
    /// to connect is due. Without a connection, that may be never. Cancel safe.
    pub(super) async fn ends_pause(&mut self, connector: &impl Connector<Link = L>) {
        if !self.is_attempt_due && self.next_outcome(connector).await.is_none() {
            pending().await
        }
    }

    /// Waits until the connection can be used again, and takes it. `None` if there is none or it
    /// had to be closed. Cancel safe.
    pub(super) async fn take(
        &mut self,
        connector: &impl Connector<Link = L>,
    ) -> Option<CaughtUp<L>> {
        while self.next_outcome(connector).await? != Outcome::Usable {}
        self.take_usable()
    }

    /// Takes the connection whose outcome was just `Usable`.
    pub(super) fn take_usable(&mut self) -> Option<CaughtUp<L>> {
        let kept = self.kept.take()?;
        Some(CaughtUp {
            link: kept.link,
            late_by: kept.late_by.unwrap_or_default(),
            answered_at: kept.caught_up_at.unwrap_or(kept.answered_at),
            has_failed_again: kept.has_failed_again,
        })
    }

    /// Reads the overdue replies, and closes the connection if it has to end. Returns `None` if
    /// there is no connection. Cancel safe.
    pub(super) async fn next_outcome(
        &mut self,
        connector: &impl Connector<Link = L>,
    ) -> Option<Outcome> {
        let kept = self.kept.as_mut()?;
        let closes_at = kept.closes_at;
        let reading = poll_fn(|cx| kept.poll_outcome(cx, connector));
        let outcome = timeout_at(closes_at, reading).await.unwrap_or(Outcome::Ended);
        if outcome == Outcome::Ended {
            self.kept = None;
        }
        if outcome != Outcome::Usable {
            self.is_attempt_due = true;
        }
        Some(outcome)
    }
}

impl<L: Link> Kept<L> {
    fn poll_outcome(
        &mut self,
        cx: &mut Context<'_>,
        connector: &impl Connector<Link = L>,
    ) -> Poll<Outcome> {
        // The time is checked here too, because a process that was suspended polls this function
        // before its timer.
        if connector.is_in_doubt(&self.link) || self.closes_at <= Instant::now() {
            return Poll::Ready(Outcome::Ended);
        }
        while let Some(call) = self.overdue.calls.front() {
            let mut replies = Vec::new();
            let read = ready!(self.link.poll_replies(cx, call, &mut replies));
            if read.is_err() || replies.iter().any(ends_connection) {
                return Poll::Ready(Outcome::Ended);
            }
            self.late_by.get_or_insert_with(|| self.overdue.sent_at.elapsed());
            self.overdue.calls.pop_front();
        }
        let has_just_caught_up = self.caught_up_at.is_none();
        self.caught_up_at.get_or_insert_with(Instant::now);
        if self.link.poll_broken(cx).is_ready() {
            return Poll::Ready(Outcome::Ended);
        }
        if self.waits_for_attempt {
            return Poll::Pending;
        }
        if self.has_sign_of_life() {
            return Poll::Ready(Outcome::Usable);
        }
        if has_just_caught_up { Poll::Ready(Outcome::InDoubt) } else { Poll::Pending }
    }

    /// Whether the server was last heard of too recently for a failover since then. The late replies
    /// don't count, because an old primary sends them too.
    fn has_sign_of_life(&self) -> bool {
        let heard_at = self.full_at.unwrap_or(self.answered_at);
        heard_at.elapsed() <= SHORT_STALL
    }
}

/// Whether a connection must not be used after this reply.
pub(super) const fn ends_connection(reply: &Reply) -> bool {
    match reply {
        Reply::Unfit(_) | Reply::Lost(_) => true,
        Reply::Vote(_) | Reply::Resend => false,
    }
}
