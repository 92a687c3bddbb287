//! Limits how often the state of a server is read while its quarantine is not yet due to end.
//!
//! Before the quarantine is due, only `provision` or another loss of data can change the state.
//! Both are rare, while reads are costly: each read runs a script on the server, and every instance
//! of a service sends such reads. All connections of this process to the server share one limit.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::state::{Report, State};

/// The number of reads that waiting lock requests may cause in quick succession. These reads let a
/// lock request notice at once that `provision` has ended the quarantine, unless other requests
/// have just used up the burst.
const BURST: u32 = 10;

/// A rate limiter for the reads of one server's state.
#[derive(Debug)]
pub(crate) struct ReadPace {
    /// The time between two reads while no lock request waits: a tenth of a quarantine, and at most
    /// 1 s.
    interval: Duration,
    /// The budget for reads, stored as a point in time. Each read moves it forward by two thirds of
    /// `interval`. The budget is full if the time is in the past, and used up if it is more than
    /// [`BURST`] such steps ahead. One read per `interval` spends less than the time that passes,
    /// so the budget grows back.
    spent_until: Mutex<Instant>,
}

impl ReadPace {
    pub(super) fn new(quarantine: Duration) -> Self {
        let interval = (quarantine / 10).min(Duration::from_secs(1));
        Self { interval, spent_until: Mutex::new(Instant::now()) }
    }

    fn cost(&self) -> Duration {
        self.interval * 2 / 3
    }

    pub(crate) fn count_read(&self) {
        let mut spent_until = self.spent_until.lock();
        let now = Instant::now();
        *spent_until = (*spent_until).clamp(now, now + BURST * self.cost()) + self.cost();
    }

    /// Returns the earliest time at which a connection may read the state again, or `None` if it
    /// need not wait. `own` is the last report on that connection, and `newest` is the last report
    /// on any connection to the server. `locks_wait` is true if commands are queued for the server.
    pub(crate) fn not_before(
        &self,
        own: &Report,
        newest: &Report,
        locks_wait: bool,
    ) -> Option<Instant> {
        let (State::Quarantined(_), State::Quarantined(quarantine)) = (&own.state, &newest.state)
        else {
            return None;
        };
        let read_at = newest.observed.latest;
        let next = if locks_wait {
            self.spent_until.lock().checked_sub(BURST * self.cost())?
        } else if own.observed.latest == read_at {
            read_at + self.interval
        } else {
            // Another connection has read more recently. This connection waits twice as long, so
            // that it reads only if the other connection stops reading.
            read_at + 2 * self.interval
        };
        Some(next.min(read_at.checked_add(quarantine.shortest_left())?))
    }
}
