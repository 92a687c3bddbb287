//! Counts how often clients go back to a late connection. Only this project's simulator uses these
//! counts.
//!
//! A *late connection* has missed a deadline, and is kept while the client opens a new one (see
//! `node/lane/late.rs`). It *catches up* when all its overdue replies have been read, and the
//! client may then use it again.

use std::ops::AddAssign;

use super::server::SimulatedState;

/// How often the clients of a cluster went back to a connection that had missed a deadline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CatchUps {
    /// The number of connections that were used again.
    pub all: usize,
    /// How many of `all` had their server flushed while the replies were overdue.
    pub across_flush: usize,
    /// How many of `all` had their server restarted while the replies were overdue.
    pub across_restart: usize,
    /// How many of `all` had their server fail over while the replies were overdue.
    pub across_failover: usize,
    /// How many of `all` must not have been used again: an overdue reply was still unread, or was
    /// an error that makes the connection unusable. Any number above zero is a bug in the client.
    pub forbidden: usize,
}

impl AddAssign for CatchUps {
    fn add_assign(&mut self, other: Self) {
        self.all += other.all;
        self.across_flush += other.across_flush;
        self.across_restart += other.across_restart;
        self.across_failover += other.across_failover;
        self.forbidden += other.forbidden;
    }
}

/// How often a server has been flushed, restarted and failed over, up to some moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Losses {
    flushes: u64,
    restarts: u64,
    failovers: u64,
}

impl Losses {
    pub(super) const fn of(state: &SimulatedState) -> Self {
        Self { flushes: state.flushes, restarts: state.restarts, failovers: state.failovers }
    }
}

/// What has happened to a connection and its server between a missed deadline and the reading of
/// the overdue replies.
#[derive(Debug)]
pub(super) struct Lateness {
    /// The server's counts when the lane first polled for the overdue replies.
    pub(super) at_deadline: Losses,
    /// The server's counts when the lane last polled for the overdue replies.
    pub(super) at_last_reply: Losses,
    /// True if one of the overdue replies is an error after which the client has to close the
    /// connection.
    pub(super) has_ended: bool,
}

impl Lateness {
    /// Returns the counts that are added to the server's `CatchUps` if this connection is used
    /// again.
    pub(super) fn catch_up(&self, unread_replies: usize) -> CatchUps {
        let Self { at_deadline, at_last_reply, has_ended } = self;
        CatchUps {
            all: 1,
            across_flush: usize::from(at_last_reply.flushes > at_deadline.flushes),
            across_restart: usize::from(at_last_reply.restarts > at_deadline.restarts),
            across_failover: usize::from(at_last_reply.failovers > at_deadline.failovers),
            forbidden: usize::from(*has_ended || unread_replies > 0),
        }
    }
}
