//! The clock drift that is subtracted from leases.
//!
//! # Why clock jumps do no harm with `max_clock_skew`
//!
//! Let *d* be `max_clock_skew`. Each batch of commands reads the server's clock twice: before its
//! votes and after them. A vote counts only if both readings differ from the clock of the sending
//! process by at most *d*. A jump forward and back within one batch is not detected.
//!
//! Let A and B be two locks on the same key, and let S be a server that voted first for A and later
//! for B. S expires the key of A when its own clock has advanced by the TTL since its vote for A.
//!
//! 1. When S voted for A, its clock was within *d* of the clock of A's process. Likewise, when S
//!    voted for B, its clock was within *d* of the clock of B's process.
//! 2. If fewer than a majority of the clocks are wrong, at least one server that voted for B had
//!    the right time. The clock of B's process was therefore within *d* of the right time. By step
//!    1, the clock of S was then within 2*d* of the right time. The same holds at the vote for A.
//! 3. Between its two votes, the clock of S advanced by at least the TTL, and it was wrong by at
//!    most 2*d* at each end. So at least the TTL minus 4*d* really passed, whatever happened to
//!    that clock in between. The lease of A is shorter than that time, so it has ended before S
//!    votes for B.
//!
//! Suppose that a server's clock jumps forward and later back. The key of A expires too early, yet
//! the clock is right again when the server is asked to vote for B. So a process that sees a wrong
//! clock puts that server into quarantine, until every lock that the server may have dropped has
//! expired. The process does this only if the clocks of a majority of the servers agree with its
//! own clock.
//!
//! # Why a slow reply does not excuse a difference
//!
//! The server's time is compared with the moment at which the batch was sent, so a stall looks like
//! a clock that is ahead, and can cause a needless quarantine. That can't be avoided, because these
//! two servers give the same reply at the same moment:
//!
//! - The first server's clock is right, and the batch runs 800 ms after it was sent.
//! - The second server's clock is 400 ms ahead, and the batch and its reply take 400 ms each.
//!
//! The second server may have expired keys 400 ms too early. With a *d* of 50 ms and a TTL of 10 s,
//! a lease ends only 302 ms before its key expires, so A may still be valid when its key is gone.
//! Once the server's clock is corrected, only the quarantine keeps the server from voting for B
//! during A's lease. Reading the time again does not tell the two servers apart, because the clock
//! may be corrected before the second read.
//!
//! This strict rule applies only to the answers that have arrived by the time an attempt to lock
//! succeeds or fails. After any other sign of a wrong clock, the background task in
//! `supervisor/end_quarantine.rs` reads the server's time again. It begins a quarantine only if the
//! round-trip time of that read does not explain the difference.

use std::time::Duration;

/// Subtracted from every lease, as in the published algorithm, because servers expire keys with a
/// precision of a millisecond.
const CLOCK_PRECISION: Duration = Duration::from_millis(2);

/// How many times `max_clock_skew` is subtracted from a lease. Two processes compare their clocks
/// with the clock of a server: the holder of the lock, and the next process, which finds the key
/// expired. The clock of each process may be wrong by `max_clock_skew`, and the server's clock may
/// differ from it by another `max_clock_skew`. Two such errors for each of two processes make four.
const SKEWS: u32 = 4;

/// The allowance for clock errors: the largest amount by which the clocks of the holder and a
/// server may diverge during one lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Drift {
    /// The configured `drift_factor`: the fraction of the TTL that allows for clocks that run at
    /// different rates.
    pub(super) factor: f64,
    /// The configured `max_clock_skew`, or zero if it is off.
    pub(super) max_skew: Duration,
}

impl Drift {
    /// `max_skew` is `None` if clocks are not compared.
    pub(super) fn new(factor: f64, max_skew: Option<Duration>) -> Self {
        Self { factor, max_skew: max_skew.unwrap_or_default() }
    }

    /// Returns the time to subtract from a lease of `ttl`.
    pub(crate) fn of(self, ttl: Duration) -> Duration {
        let share = Duration::try_from_secs_f64(ttl.as_secs_f64() * self.factor).unwrap_or(ttl);
        share.saturating_add(self.fixed())
    }

    /// Returns how long a lock with this `ttl` is valid, counted from the moment at which its
    /// acquisition or extension began.
    pub(crate) fn validity_of(self, ttl: Duration) -> Duration {
        ttl.saturating_sub(self.of(ttl))
    }

    /// The part of the drift that does not depend on the TTL.
    pub(super) fn fixed(self) -> Duration {
        CLOCK_PRECISION.saturating_add(self.max_skew.saturating_mul(SKEWS))
    }
}

/// Computes how long a lock may still be held after its server has forgotten it, and so how long a
/// quarantine has to last.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lifetimes {
    /// How long after a failover other processes may still acquire locks on the previous primary,
    /// counted from the start of the new primary's quarantine. It is `OLD_PRIMARY_GRACE` with
    /// Sentinels or a Redis Cluster, and zero otherwise.
    pub(crate) leaving: Duration,
    pub(super) drift: Drift,
}

impl Lifetimes {
    /// Returns how long a forgotten lock with this TTL may still be held: the sum of `ttl`,
    /// `leaving` and the clock drift.
    pub(crate) fn of(self, ttl: Duration) -> Duration {
        let longest = ttl.saturating_add(self.leaving);
        longest.saturating_add(self.drift.of(longest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drift(factor: f64, skew: u64) -> Drift {
        Drift { factor, max_skew: Duration::from_millis(skew) }
    }

    #[test]
    fn max_clock_skew_counts_four_times() {
        assert_eq!(drift(0.25, 50).of(Duration::from_secs(10)), Duration::from_millis(2702));
        assert_eq!(drift(0.0, 50).of(Duration::ZERO), Duration::from_millis(202));
    }

    #[test]
    fn drift_grows_with_the_ttl_without_an_overflow() {
        let secs = Duration::from_secs;
        assert_eq!(drift(0.25, 0).of(secs(10)), Duration::from_millis(2502));
        assert_eq!(drift(0.25, 0).of(Duration::ZERO), Duration::from_millis(2));
        assert!(drift(0.25, 0).of(Duration::MAX) > secs(u64::MAX / 5));
    }
    #[test]
    fn a_lock_is_valid_for_its_ttl_less_the_drift() {
        let millis = Duration::from_millis;
        assert_eq!(drift(0.01, 0).validity_of(millis(100)), millis(97));
        assert_eq!(drift(0.0, 50).validity_of(millis(100)), Duration::ZERO);
    }
}
