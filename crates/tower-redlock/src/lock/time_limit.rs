//! The `max_hold` of one layer for one request. It stands still while the request waits for a lock
//! or a place, so that a wait uses up none of the handler's time.

use std::time::Duration;

use tokio::time::Instant;

pub(super) struct TimeLimit {
    length: Duration,
    ends_at: Instant,
    /// All waits together may take one `length`. Otherwise a middleware that tries again and again
    /// could keep the keys forever.
    latest_end: Instant,
    /// During a wait, the time that the handler gets afterwards.
    after_wait: Option<Duration>,
}

/// The times of a limit during a wait, from its beginning.
pub(super) struct Pause {
    pub(super) may_wait: Duration,
    pub(super) may_hold: Duration,
}

impl TimeLimit {
    /// Returns `None` for a limit that is never reached.
    pub(super) fn begin(length: Duration) -> Option<Self> {
        let now = Instant::now();
        // The third length leaves room for the sum in `resume`.
        now.checked_add(length.checked_mul(3)?)?;
        Some(Self { length, ends_at: now + length, latest_end: now + 2 * length, after_wait: None })
    }

    pub(super) fn left(&self) -> Duration {
        self.after_wait.unwrap_or_else(|| self.ends_at.duration_since(Instant::now()))
    }

    /// Begins a wait, unless the limit is over or already stands still. A handler that has not begun
    /// gets the whole limit afterwards, and any other gets what it has left.
    pub(super) fn pause(&mut self, has_handler_begun: bool) -> Option<Pause> {
        let left = self.left();
        if left.is_zero() || self.after_wait.is_some() {
            return None;
        }
        let after_wait = if has_handler_begun { left } else { self.length };
        self.after_wait = Some(after_wait);
        let may_hold = self.latest_end.duration_since(Instant::now());
        Some(Pause { may_wait: may_hold.saturating_sub(after_wait), may_hold })
    }

    /// Ends a wait, and returns the time that is left.
    pub(super) fn resume(&mut self) -> Duration {
        if let Some(after_wait) = self.after_wait.take() {
            self.ends_at = self.latest_end.min(Instant::now() + after_wait);
        }
        self.left()
    }
}
