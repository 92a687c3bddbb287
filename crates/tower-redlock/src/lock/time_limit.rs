//! The `max_hold` timeout of one layer for one request. The timeout is paused while the request
//! waits for a lock or for the inner service, so that waiting does not shorten the handler's time.
//!
//! For example, with a `max_hold` of 10 s, a request gets its lock at 0 s, and then waits for a
//! concurrency limit until 4 s. Its handler may run until 14 s. If the request is still waiting at
//! 10 s, it is rejected, so that the lock is never held beyond 20 s.

use std::time::Duration;

use tokio::time::Instant;

pub(super) struct TimeLimit {
    length: Duration,
    ends_at: Instant,
    /// The latest time to which pauses can move `ends_at`: twice `length` after the start. So all
    /// waits together may take one `length`. Otherwise a middleware that retries again and again
    /// could keep the keys forever.
    latest_end: Instant,
    /// While the timeout is paused, the time that the handler gets after the wait. Otherwise
    /// `None`.
    after_wait: Option<Duration>,
}

/// The bounds of one wait, both counted from the start of that wait.
pub(super) struct Pause {
    /// How long the request may wait before it is rejected.
    pub(super) may_wait: Duration,
    /// How long its locks may stay held, for the wait and the handler together.
    pub(super) may_hold: Duration,
}

impl TimeLimit {
    /// Starts a timeout of `length`. Returns `None` if `length` is too large for an `Instant`, so
    /// that the timeout would never expire.
    pub(super) fn begin(length: Duration) -> Option<Self> {
        let now = Instant::now();
        // Check that three times `length` does not overflow: `latest_end` needs two, and `resume`
        // may add one more.
        now.checked_add(length.checked_mul(3)?)?;
        Some(Self { length, ends_at: now + length, latest_end: now + 2 * length, after_wait: None })
    }

    pub(super) fn left(&self) -> Duration {
        self.after_wait.unwrap_or_else(|| self.ends_at.duration_since(Instant::now()))
    }

    /// Pauses the timeout for a wait. Returns `None` if it has expired or is already paused. After
    /// the wait, a handler that had not begun gets the whole `length`, and one that had begun gets
    /// the time that it had left.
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

    /// Resumes the timeout after a wait, and returns the time that is left.
    pub(super) fn resume(&mut self) -> Duration {
        if let Some(after_wait) = self.after_wait.take() {
            self.ends_at = self.latest_end.min(Instant::now() + after_wait);
        }
        self.left()
    }
}
