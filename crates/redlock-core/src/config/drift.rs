//! The clock drift that is subtracted from leases.
//!
//! # Why stepped clocks do no harm with `max_clock_skew`
//!
//! Let *d* be `max_clock_skew`. Each batch reads the time of the server before its votes and after
//! them. A vote counts only if both times differ from the clock of the client by at most *d*. A
//! step forward and back within one batch is not detected.
//!
//! Let A and B be two locks of one key, and take a server that voted first for A and then for B.
//! The server drops the key of A when its own clock has advanced by the TTL since its vote for A.
//!
//! 1. At the vote for A, the server's clock was within *d* of the clock of A's process. The same
//!    holds for B.
//! 2. If fewer than a majority of clocks are wrong, one of the servers that voted for B had the
//!    right time. The clock of B's process was therefore within *d* of the right time, and the
//!    clock of our server was within 2*d* of it. The same holds for A.
//! 3. So at least the TTL minus 4*d* passed between the two votes, whatever happened to the clock
//!    of the server in between. The lease of A is shorter than that time.
//!
//! If a server's clock jumps forward and back, the clock is right again when the server votes for
//! B, but the key of A has expired too early. So a process that sees a wrong clock puts that server
//! into quarantine, until every lock that the server may have dropped has expired. The process does
//! this only if a majority of the servers agree with its own clock.
//!
//! # Why a slow reply does not excuse a difference
//!
//! A batch compares the server's time with the moment at which it was sent, so a stall can cause a
//! needless quarantine. But these two servers give the same reply at the same moment:
//!
//! - The clock is right, and the batch runs 800 ms after it was sent.
//! - The clock is 400 ms ahead, and the batch and its reply take 400 ms each.
//!
//! The second server drops keys 400 ms too early. With a *d* of 50 ms and a TTL of 10 s, a lease
//! ends only 302 ms before its key. Once that clock is corrected, only the quarantine keeps the
//! server from voting for B while A is still valid. Asking again does not tell the two servers
//! apart, because the correction may come first.
//!
//! This strict rule applies to the answers that an attempt has when it is decided. After any other
//! sign of a wrong clock, the opener reads the time again, and begins a quarantine only for a
//! difference that the round trip of that read does not explain.

use std::time::Duration;

/// Subtracted from every lease, as in the published algorithm, because servers expire keys with a
/// precision of a millisecond.
const CLOCK_PRECISION: Duration = Duration::from_millis(2);

/// How many times `max_clock_skew` is subtracted from a lease. Two processes compare their clocks
/// with the clock of a server: the holder of the lock, and the next process, which finds the key
/// expired. The clock of each process may be wrong by `max_clock_skew`, and each may differ from
/// the server's clock by as much again, which makes four.
const SKEWS: u32 = 4;

/// The largest difference between clocks during one lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Drift {
    /// The share of the lease by which clocks at different rates may differ.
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

    /// Returns how long a lock is valid from the start of its acquisition or extension to `ttl`.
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
    /// How long other processes may still acquire locks on the previous primary after the new one
    /// has begun its quarantine. Zero without Sentinels or a cluster.
    pub(crate) leaving: Duration,
    pub(super) drift: Drift,
}

impl Lifetimes {
    /// How long a forgotten lock with this TTL may still be held: the TTL, `leaving` and the clock
    /// drift.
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
