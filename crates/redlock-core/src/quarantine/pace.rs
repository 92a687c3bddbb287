//! Spaces out the reads of a server's state until its quarantine is due.
//!
//! Until then only `provision` or another loss changes the state. Both are rare, while each read
//! runs a script for each instance of a service. All connections to the server share the pace.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::state::{Report, State};

/// The reads that locks can cause in quick succession. So a request right after `provision`
/// succeeds, unless many were just refused.
const BURST: u32 = 10;

#[derive(Debug)]
pub(crate) struct ReadPace {
    interval: Duration,
    /// Each read moves this time on by two thirds of the interval, so idle time renews the burst.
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
        let (mut spent_until, now) = (self.spent_until.lock(), Instant::now());
        *spent_until = (*spent_until).clamp(now, now + BURST * self.cost()) + self.cost();
    }

    /// The earliest next read of a connection with the report `own`, by the `newest` report of any
    /// connection. `None`: there is no reason to wait.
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
        let next = match locks_wait {
            true => self.spent_until.lock().checked_sub(BURST * self.cost())?,
            false if own.observed.latest == read_at => read_at + self.interval,
            // Another connection reads. This one takes over if that stops.
            false => read_at + 2 * self.interval,
        };
        Some(next.min(read_at.checked_add(quarantine.shortest_left())?))
    }
}
