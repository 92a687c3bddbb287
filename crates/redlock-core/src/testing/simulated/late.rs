//! Counts what happens to connections that have missed a deadline. Only the simulator of this
//! project uses these counts.

use std::ops::AddAssign;

use super::server::SimulatedState;

/// How often the clients of a cluster have used a connection again after its replies were late.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CatchUps {
    /// The number of connections that were used again.
    pub all: usize,
    /// How many of these connections had a server that was flushed while the replies were late.
    pub across_flush: usize,
    /// How many of these connections had a server that restarted while the replies were late.
    pub across_restart: usize,
    /// How many of these connections had a server that failed over while the replies were late.
    pub across_failover: usize,
    /// How many connections were used again although a late reply was still unread, or should have
    /// ended them. Each such connection is a violation.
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

/// How often a server has lost its data in each way.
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

/// What has happened between a missed deadline and the reading of the late replies.
#[derive(Debug)]
pub(super) struct Lateness {
    pub(super) at_deadline: Losses,
    pub(super) at_last_reply: Losses,
    /// Whether one of the late replies ends the connection.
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
