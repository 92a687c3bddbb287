//! Decides how long a job retries while it can't tell whether any machine has the lock.
//!
//! With one server of three silent, two machines may each lock one of the other two. Both are then
//! denied, and the job runs only if they try again at different times. But the servers look the same
//! if one machine has won with the vote of the server that is silent now, so the retries have to end
//! before the key of that machine does.

use std::time::Duration;

use tokio::time::Instant;

use super::seen_keys::SeenKeys;
use crate::error::LockError;

/// The longest time for the retries. It has room for several attempts after a first one that has
/// waited for a connection to a silent server.
const MAX_PERIOD: Duration = Duration::from_secs(10);

/// The longest pause between two attempts.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// No pause begins this close to the end of the period or to the expiry of a key, because the next
/// attempt would come too late.
const MARGIN: Duration = Duration::from_millis(250);

/// A series of denials that show neither a holder on a majority nor a long hold.
#[derive(Debug)]
pub(super) struct Doubt {
    /// The start of the first of these attempts.
    began: Instant,
    period: Duration,
    pub(super) last_denial: LockError,
    /// Whether the job must neither outwait a key, nor end without a report. That is false for a
    /// job without a hold, and for permits on healthy servers, which are only changing hands.
    pub(super) is_serious: bool,
    pub(super) keys: SeenKeys,
}

impl Doubt {
    pub(super) fn new(
        denial: &LockError,
        began: Instant,
        min_hold: Duration,
        keys: SeenKeys,
    ) -> Self {
        // The other half of the hold is reserved for differences between the machines' clocks.
        let period = if min_hold.is_zero() { MAX_PERIOD } else { MAX_PERIOD.min(min_hold / 2) };
        Self { began, period, last_denial: denial.shared(), is_serious: false, keys }
    }

    /// Returns the pause before the next attempt, or `None` if the time for retries is over. Fails
    /// if a key is about to expire.
    pub(super) fn next_pause(&self) -> Result<Option<Duration>, LockError> {
        let until_expiry = self.until_expiry();
        if until_expiry <= MARGIN {
            return Err(self.error());
        }
        let elapsed = self.began.elapsed();
        let Some(left) = self.period.checked_sub(elapsed + MARGIN) else { return Ok(None) };
        // An attempt keeps its votes while it waits for a slow server. So the pauses grow with the
        // time that the attempts have taken, until they separate the machines.
        let longest = elapsed.min(MAX_PAUSE).min(left / 2).min(until_expiry / 2);
        Ok(Some(longest.mul_f64(fastrand::f64())))
    }

    /// Fails if a lock may have been granted only because the key of a winner has expired, as when
    /// an outage has delayed the attempt.
    pub(super) fn check_grant(&self) -> Result<(), LockError> {
        if self.until_expiry().is_zero() { Err(self.error()) } else { Ok(()) }
    }

    /// The error of a scheduled job whose retries have ended.
    pub(super) fn error(&self) -> LockError {
        if self.keys.show_winner() {
            self.last_denial.shared()
        } else {
            LockError::skipped_after_split(&self.last_denial)
        }
    }

    fn until_expiry(&self) -> Duration {
        match self.keys.first_expiry() {
            Some(expiry) if self.is_serious => expiry.saturating_duration_since(Instant::now()),
            _ => Duration::MAX,
        }
    }
}
