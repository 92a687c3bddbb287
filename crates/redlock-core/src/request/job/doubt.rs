//! Decides how long a job retries while it can't tell whether any machine has the lock.
//!
//! Suppose that one of three servers is silent, and two machines each lock one of the other two.
//! Both are denied, and the job runs only if they try again at different times.
//!
//! But a denied machine sees the same answers if its competitor has won the lock, with a vote that
//! the silent server gave before it stopped answering. A retry after the winner's key has expired
//! would run the job again. So the retries have to end before any key that was seen expires.

use std::time::Duration;

use tokio::time::Instant;

use super::seen_keys::SeenKeys;
use crate::error::LockError;

/// The longest time for which a job retries. It leaves room for several attempts, even if the first
/// attempt has waited for a connection to a silent server.
const MAX_PERIOD: Duration = Duration::from_secs(10);

/// The longest pause between two attempts.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// The retries end when less than this time is left until the end of `Doubt::period`, or until a
/// key of another machine expires. A further attempt would come too late.
const MARGIN: Duration = Duration::from_millis(250);

/// The state of a job whose attempts are denied although no machine is known to have the lock: no
/// holder has the key on a majority of the servers, and no server shows a TTL above `max_ttl`,
/// which only the holder of the lock would set.
#[derive(Debug)]
pub(super) struct Doubt {
    /// When the first of the denied attempts began.
    began: Instant,
    period: Duration,
    pub(super) last_denial: LockError,
    /// True if the job must stop retrying before a key in `keys` expires, and must return
    /// [`error`](Self::error) when its retries end. Unlike a plain `Contended` error, that error
    /// can warn the caller that perhaps no machine has run the job.
    ///
    /// False for a job without `min_hold`. Also false for a semaphore on healthy servers, where a
    /// split vote only means that the permits are passing to other holders.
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
        // Retry for at most half of `min_hold`. The other half is reserved for differences between
        // the machines' clocks.
        let period = if min_hold.is_zero() { MAX_PERIOD } else { MAX_PERIOD.min(min_hold / 2) };
        Self { began, period, last_denial: denial.shared(), is_serious: false, keys }
    }

    /// Returns the pause before the next attempt, or `None` if the time for retries is over. Fails
    /// if the key of another machine is about to expire, because a later attempt could run the job
    /// again.
    pub(super) fn next_pause(&self) -> Result<Option<Duration>, LockError> {
        let until_expiry = self.until_expiry();
        if until_expiry <= MARGIN {
            return Err(self.error());
        }
        let elapsed = self.began.elapsed();
        let Some(left) = self.period.checked_sub(elapsed + MARGIN) else { return Ok(None) };
        // While an attempt waits for a slow server, it keeps its key on the other servers, so short
        // pauses would let the machines collide again. The range of the random pause therefore
        // grows with the time that the attempts have taken so far.
        let longest = elapsed.min(MAX_PAUSE).min(left / 2).min(until_expiry / 2);
        Ok(Some(longest.mul_f64(fastrand::f64())))
    }

    /// Checks a lock that was just granted. Fails if a key of another machine has reached its
    /// expiry, for example because an outage has delayed the attempt. That machine may have run the
    /// job, and this machine may have got the lock only because the key expired.
    pub(super) fn check_grant(&self) -> Result<(), LockError> {
        if self.until_expiry().is_zero() { Err(self.error()) } else { Ok(()) }
    }

    /// Returns the error of a scheduled job whose retries have ended. If the keys show that another
    /// machine has won the lock, this is the last `Contended` error. Otherwise it is an
    /// `Unavailable` error, which asks the caller to check whether any machine has run the job.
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
