//! Decides whether the order of a fencing token depends on the servers' clocks ([`FenceBasis`]).

use std::sync::atomic::{AtomicU64, Ordering};

use crate::fencing::{BUCKETS, bucket_of};
use crate::key::Key;
use crate::protocol::fence::{Counter, FenceBasis};

/// Detects the first fencing token that this process gets from a counter after the counter was
/// seeded from a clock.
///
/// If a majority of the servers is new or has lost its data, the fencing counters are *seeded*:
/// they start at the time on the servers' clocks. Only the clocks then ensure that the next token
/// is larger than the tokens from before the loss.
///
/// For each counter of each server, this type remembers the incarnation (a period without a loss of
/// data) in which this process last raised that counter. The `by_clock` field of `Counter::Raised`
/// identifies the incarnation, and is zero if no clock has seeded its counters.
#[derive(Debug)]
pub(crate) struct ClockBasis {
    servers: usize,
    incarnations: Box<[AtomicU64]>,
}

impl ClockBasis {
    pub(crate) fn new(servers: usize) -> Self {
        let all = BUCKETS as usize * servers;
        Self { servers, incarnations: (0..all).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Records the servers that raised their counter to a token of `key`, and returns the basis of
    /// the token.
    ///
    /// After a clock has seeded the counters, only the first token relies on that clock. Each later
    /// token is larger than the first because the counters only grow.
    pub(crate) fn basis(
        &self,
        key: &Key,
        counters: impl Iterator<Item = (usize, Counter)>,
    ) -> FenceBasis {
        if self.record(key, counters) { FenceBasis::Clock } else { FenceBasis::Majority }
    }

    /// Records the servers that raised their counter to a token of `key`. Returns `true` if a clock
    /// has seeded one of these counters, and the token is the first that this process has got from
    /// that counter since then.
    ///
    /// This function compares incarnations and not the values with which the counters were seeded,
    /// because two losses of data can lead to the same value.
    pub(crate) fn record(
        &self,
        key: &Key,
        counters: impl Iterator<Item = (usize, Counter)>,
    ) -> bool {
        let incarnations = self.of(key);
        let mut is_first = false;
        for (server, counter) in counters {
            if let Counter::Raised { by_clock: by_clock @ 1.. } = counter
                && let Some(had) = incarnations.get(server)
                // Load the value before swapping it. It rarely changes, and each write would
                // invalidate the caches of other cores.
                && had.load(Ordering::Relaxed) != by_clock
                && had.swap(by_clock, Ordering::Relaxed) != by_clock
            {
                is_first = true;
            }
        }
        is_first
    }

    /// Returns the remembered incarnation of each server for the counter that `key` uses.
    fn of(&self, key: &Key) -> &[AtomicU64] {
        let first = bucket_of(key) as usize * self.servers;
        self.incarnations.get(first..first + self.servers).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_token_of_a_counter_that_began_at_a_time_has_the_basis_clock() {
        let recorded = ClockBasis::new(3);
        let key = Key::new("k").unwrap();
        let basis = |by_clock: [u64; 2]| {
            let [one, two] = by_clock.map(|by_clock| Counter::Raised { by_clock });
            recorded.basis(&key, [(0, one), (2, two)].into_iter())
        };
        let clock = FenceBasis::Clock;

        let majority = FenceBasis::Majority;
        assert_eq!(
            [[0, 0], [5, 0], [5, 0], [5, 6], [5, 6]].map(basis),
            [majority, clock, majority, clock, majority]
        );

        let other = Key::new("another").unwrap();
        let raise = Counter::Raised { by_clock: 5 };
        let behind = [(0, Counter::NotRaised), (1, Counter::At(5))].into_iter();
        assert_eq!(recorded.basis(&other, behind), majority);
        assert_eq!(recorded.basis(&other, [(0, raise), (1, raise)].into_iter()), clock);
    }
}
