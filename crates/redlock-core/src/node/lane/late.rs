//! A *late connection*: a connection that has missed a deadline, and is kept while the lane opens a
//! new one.
//!
//! The connection is kept because its server may only have stalled. A new connection needs a server
//! that is below `maxclients`, a free file descriptor and several round trips, and these are
//! hardest to get just after a stall.
//!
//! But a stall may also have caused a failover. The late connection then leads to the old primary,
//! which still grants locks, while the server's address may lead to no server at all. So the lane
//! goes back to the late connection only if one of these two signs makes a failover unlikely:
//!
//! - The server has been silent for no longer than [`SHORT_STALL`] (1.5 s). Failovers rarely follow
//!   so short a silence.
//! - Redis has just rejected a new connection because of `maxclients`, so the address leads to a
//!   running server. A connection that is refused, closed or unanswered is no such sign, because a
//!   proxy in the middle of a failover behaves in the same way.
//!
//! The late connection *catches up* when its last overdue reply has been read. These replies do not
//! count as votes, because their callers already got a timeout at the deadline. The replies are
//! still checked, because some errors make a connection unusable, however late they arrive.
//!
//! # A timeline
//!
//! This is a stall of 1.2 s on a single server, with the default settings:
//!
//! - **0 s:** The server stalls. The lane has sent a batch, and further commands wait in its queue.
//! - **0.5 s:** The batch misses its deadline. Its callers get "unavailable", and enqueue releases,
//!   because the server may still run their acquisitions. The lane keeps the connection, and begins
//!   to open a new one.
//! - **1 s:** Neither connection works, so the circuit breaker opens: queued and further commands
//!   are rejected at once, and the log says `server is unavailable`. In a group of several servers
//!   this happens at 0.55 s, so that the other servers can decide without this one.
//! - **1.2 s:** The server answers the batch. The lane checks the late replies, but counts no vote.
//!   It abandons the new connection, sends the pending releases on the old connection, and then
//!   accepts commands again. It also raises its deadline to 1.25 s, because a server that has
//!   stalled once often does so again.
//! - **11.2 s:** The lane's deadline returns to 0.5 s.
//!
//! If the stall lasts 2 s instead, a failover may have happened, and the late replies may come from
//! the old primary. The handshake of the new connection may have been waiting for that same server,
//! so its success would not rule out a failover either. The lane therefore abandons the handshake,
//! and at once opens another connection to the address. If that succeeds, the lane uses the new
//! connection. If Redis rejects it because of `maxclients`, the lane goes back to the late
//! connection.
//!
//! # The end of a late connection
//!
//! The late connection is closed if one of these happens before the lane goes back to it:
//!
//! - **A new connection works.** It sends `CLIENT KILL` for the late connection before anything
//!   else.
//! - **A late reply fails a check,** for example because the server has lost its data.
//! - **Any connection finds another server at the address,** or a server that fails a check
//!   (`node/redis/doubts.rs`).
//! - **Two seconds pass** ([`KEPT_FOR`]). The longer the wait, the more likely it is that a server
//!   at `maxclients` is a new primary.
//!
//! If the lane still needs a connection, it then connects without its usual backoff, before
//! something else takes the file descriptor that has become free.
//!
//! If the lane misses another deadline before any batch was answered in time, it goes back to the
//! late connection only after an attempt to open a new connection has failed. Otherwise a server
//! that is always too late would have to work on one handshake after another, only for the lane to
//! abandon each of them.

use std::future::{pending, poll_fn};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::call::Calls;
use super::link::{Connector, Link};
use crate::cause::{Cause, Detail};
use crate::protocol::reply::Reply;

/// A failover is assumed to need a longer silence of the server than this. The silence counts from
/// the server's last answer and not from the overdue call, because a stall can begin while the lane
/// is idle.
pub(super) const SHORT_STALL: Duration = Duration::from_millis(1_500);

/// How long a connection is kept after its missed deadline. The time is short for two reasons: a
/// new connection may need the file descriptor, and the more time passes, the more likely it is
/// that a `maxclients` error comes from a new primary.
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
    /// True if the next connection attempt should begin at once, without the backoff. That is so in
    /// two cases:
    ///
    /// - The late connection was closed. During a backoff, something else could take its file
    ///   descriptor, or the room that it has freed under the server's `maxclients`.
    /// - The late connection has caught up, but too late to rule out a failover. Its server is
    ///   responding again, so a new connection will now either work or be rejected.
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
    /// When the latest connection attempt failed, if it failed because of `maxclients`.
    full_at: Option<Instant>,
    closes_at: Instant,
    /// True if the missed deadline is a repeated failure: the server has answered no batch in time
    /// since its previous failure.
    has_failed_again: bool,
    /// While this is true, the connection stays unused even if it has caught up. The flag is set
    /// after a repeated failure, and cleared when an attempt to open a new connection has failed.
    waits_for_attempt: bool,
}

/// What has become of a late connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The connection has caught up, and can take commands again.
    Usable,
    /// The connection has just caught up, but too late to rule out a failover, so it can't be used
    /// for now.
    InDoubt,
    /// The connection has to be closed.
    Ended,
}

/// A late connection that can take commands again.
pub(super) struct CaughtUp<L> {
    pub(super) link: L,
    /// How long the reply to the oldest overdue call took.
    pub(super) late_by: Duration,
    /// When the last overdue reply was read.
    pub(super) answered_at: Instant,
    /// True if the missed deadline was a repeated failure: the server had answered no batch in time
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
    /// `has_failed_again` is true if the server has answered no batch in time since its previous
    /// failure. The kept connection is then used only after an attempt to open a new one has
    /// failed. Otherwise, with a server that is always too late, each late reply would make the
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

    /// Waits until the lane should cut its backoff short: the late connection can be used again, or
    /// a connection attempt is due (see `is_attempt_due`). If there is no late connection and no
    /// attempt is due, the future never completes. Cancel safe.
    pub(super) async fn ends_pause(&mut self, connector: &impl Connector<Link = L>) {
        if !self.is_attempt_due && self.next_outcome(connector).await.is_none() {
            pending().await
        }
    }

    /// Waits until the late connection can be used again, and takes it. Returns `None` if there is
    /// no late connection, or if it had to be closed. Cancel safe.
    pub(super) async fn take(
        &mut self,
        connector: &impl Connector<Link = L>,
    ) -> Option<CaughtUp<L>> {
        while self.next_outcome(connector).await? != Outcome::Usable {}
        self.take_usable()
    }

    /// Takes the late connection. Call this only right after [`next_outcome`](Self::next_outcome)
    /// has returned [`Outcome::Usable`].
    pub(super) fn take_usable(&mut self) -> Option<CaughtUp<L>> {
        let kept = self.kept.take()?;
        Some(CaughtUp {
            link: kept.link,
            late_by: kept.late_by.unwrap_or_default(),
            answered_at: kept.caught_up_at.unwrap_or(kept.answered_at),
            has_failed_again: kept.has_failed_again,
        })
    }

    /// Reads the overdue replies, and waits for the next [`Outcome`] of the late connection. If
    /// that is `Ended`, closes the connection. Returns `None` if there is no late connection.
    /// Cancel safe.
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
        // Check `closes_at` here too, and not only with the timeout in `next_outcome`. After this
        // process was suspended, `timeout_at` polls this function before it looks at its timer.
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

    /// True if the server answered, or a new connection got a `maxclients` error, within the last
    /// [`SHORT_STALL`]. A failover is assumed to take longer. The overdue replies don't count as
    /// answers, because an old primary would send them too.
    fn has_sign_of_life(&self) -> bool {
        let heard_at = self.full_at.unwrap_or(self.answered_at);
        heard_at.elapsed() <= SHORT_STALL
    }
}

/// True if this reply makes its connection unusable: the server would reject all further commands
/// on it, or may have lost its data.
pub(super) const fn ends_connection(reply: &Reply) -> bool {
    match reply {
        Reply::Unfit(_) | Reply::Lost(_) => true,
        Reply::Vote(_) | Reply::Resend => false,
    }
}
