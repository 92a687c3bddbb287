//! Waits for the lock servers and the store, for at most `--server-wait` at a time.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::failure::{Failure, UNAVAILABLE};
use crate::report::print_message;

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(250);

/// The attempts that have failed in a row.
pub(super) struct Outage {
    limit: Duration,
    /// When the first of these attempts began.
    since: Instant,
    is_reported: bool,
}

impl Outage {
    /// Call this before the first attempt.
    pub(super) fn new(limit: Duration) -> Self {
        Self { limit, since: Instant::now(), is_reported: false }
    }

    /// Notes that the servers have answered, so that the next outage gets the whole limit.
    pub(super) fn end(&mut self) {
        self.since = Instant::now();
    }

    /// Pauses before the next attempt. Returns the failure instead if waiting can't mend it, or if
    /// the limit is reached.
    pub(super) async fn wait_after(&mut self, failure: Failure) -> Result<(), Failure> {
        let left = self.limit.saturating_sub(self.since.elapsed());
        if failure.code != UNAVAILABLE || left.is_zero() {
            return Err(failure);
        }
        if !self.is_reported {
            self.is_reported = true;
            let cause = failure.message.lines().next().unwrap_or_default();
            print_message(&format!("waiting for {left:.0?} at most: {cause}"));
        }
        sleep(PAUSE.min(left)).await;
        Ok(())
    }
}
