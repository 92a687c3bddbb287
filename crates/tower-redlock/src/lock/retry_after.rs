//! Calculates the `Retry-After` for a request whose key is locked.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use parking_lot::Mutex;
use redlock_core::Key;
use tokio::time::Instant;

use crate::rejection::{Rejection, RejectionKind, is_ours};

/// The estimated `Retry-After` is at least the lock's age divided by this number, so that clients
/// back off from a holder that hangs.
const PART_OF_AGE: u32 = 4;

/// The number of locked keys whose age a layer remembers.
const MAX_KEYS: usize = 128;

/// If two requests for a key are denied shortly after each other, the layer assumes that the key
/// has stayed locked between them. The two requests may be at most `MAX_GAP` plus half of the
/// lock's estimated age apart. For example, for a lock that seems to be 20 s old, they may be 15 s
/// apart.
const MAX_GAP: Duration = Duration::from_secs(5);

/// How the layer calculates the `Retry-After` header for a request whose key is locked, or whose
/// semaphore has no free permit.
///
/// The header is omitted if the expiry of the key is unknown. This happens if another program has
/// stored a value without an expiry under the key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RetryAfter {
    /// An estimate of how long this layer holds its locks. This is the default.
    ///
    /// The estimate is the mean hold time of recent requests plus four times their mean deviation.
    /// TCP calculates its retransmission timeout in the same way (RFC 6298). Until the first
    /// request has ended, the estimate is 1 second.
    ///
    /// The time grows while one holder keeps the key, so that clients back off from a handler that
    /// hangs: it is at least a quarter of the lock's age. For example, a lock that has been held
    /// for 20 seconds gives an estimate of at least 5 seconds. The layer does not know the age of
    /// permits or of another process's lock. In these cases, it estimates the age as the time since
    /// it began to reject requests for the key.
    ///
    /// The time is never longer than the time until the holder's lease expires. If the holder does
    /// not use this library, the layer makes no estimate, and sends the whole time until that
    /// expiry.
    #[default]
    Estimate,
    /// The time until the holder's lease expires. The holder may renew the lease, and usually
    /// releases the lock much earlier.
    Lease,
    /// A fixed time.
    Fixed(Duration),
}

impl RetryAfter {
    /// Sets the `Retry-After` of a rejection by this policy. `age` says for how long the key has
    /// been locked. If the lock's expiry is unknown, the rejection stays unchanged.
    pub(super) fn of(
        self,
        rejection: Rejection,
        hold_times: &HoldTimes,
        age: Duration,
    ) -> Rejection {
        let is_locked =
            matches!(rejection.kind(), RejectionKind::Locked | RejectionKind::TooManyRequests);
        match (self, rejection.lease_remaining()) {
            (Self::Fixed(after), _) if is_locked && rejection.retry_after().is_some() => {
                rejection.retry_in(after)
            }
            (Self::Lease, Some(lease)) => rejection.retry_in(lease),
            (Self::Estimate, Some(lease)) if rejection.lock_error().is_some_and(is_ours) => {
                let usual = hold_times.estimate().or_else(|| rejection.retry_after());
                let estimate = usual.unwrap_or_default().max(age / PART_OF_AGE);
                rejection.retry_in(estimate.min(lease))
            }
            _ => rejection,
        }
    }
}

/// Estimates for how long keys have been locked. The servers do not store a lock's age, so the
/// estimate uses the times at which requests for the keys were denied. The type is a hash table of
/// fixed size, in which a colliding key replaces the previous key.
#[derive(Debug)]
pub(super) struct LockedKeys {
    hasher: RandomState,
    buckets: Box<[Mutex<Option<RefusedRequests>>]>,
}

/// A series of consecutive requests for the same keys that were all denied.
#[derive(Clone, Copy, Debug)]
struct RefusedRequests {
    hash: u64,
    first: Instant,
    last: Instant,
}

impl Default for LockedKeys {
    fn default() -> Self {
        let buckets = (0..MAX_KEYS).map(|_| Mutex::default()).collect();
        Self { hasher: RandomState::new(), buckets }
    }
}

impl LockedKeys {
    /// Forgets the denied requests for these keys, because a request has just acquired the keys.
    pub(super) fn granted(&self, keys: &[Key]) {
        let (hash, bucket) = self.bucket(keys);
        bucket.lock().take_if(|refusals| refusals.hash == hash);
    }

    /// Notes that a request has found these keys locked. Returns for how long requests for these
    /// keys have been denied without interruption.
    pub(super) fn refused(&self, keys: &[Key]) -> Duration {
        let (hash, bucket) = self.bucket(keys);
        let now = Instant::now();
        let mut bucket = bucket.lock();
        let earlier = bucket.filter(|earlier| {
            let gap = MAX_GAP + (earlier.last - earlier.first) / 2;
            earlier.hash == hash && now - earlier.last <= gap
        });
        let first = earlier.map_or(now, |earlier| earlier.first);
        *bucket = Some(RefusedRequests { hash, first, last: now });
        now - first
    }

    fn bucket(&self, keys: &[Key]) -> (u64, &Mutex<Option<RefusedRequests>>) {
        let hash = self.hasher.hash_one(keys);
        (hash, &self.buckets[hash as usize % MAX_KEYS])
    }
}

/// Moving averages of how long a layer has held the locks of its recent requests.
#[derive(Debug, Default)]
pub(super) struct HoldTimes(Mutex<Option<HoldTime>>);

#[derive(Clone, Copy, Debug)]
struct HoldTime {
    mean: Duration,
    deviation: Duration,
}

impl HoldTimes {
    /// Adds a hold time to the moving averages, with the weights that TCP uses for round-trip times
    /// (RFC 6298, section 2).
    pub(super) fn add(&self, held: Duration) {
        // Skip this sample if the mutex is busy. The estimate does not need every sample, and
        // requests should not wait here.
        let Some(mut recent) = self.0.try_lock() else { return };
        *recent = Some(match *recent {
            None => HoldTime { mean: held, deviation: held / 2 },
            Some(HoldTime { mean, deviation }) => HoldTime {
                deviation: (deviation * 3 + mean.abs_diff(held)) / 4,
                mean: (mean * 7 + held) / 8,
            },
        });
    }

    pub(super) fn estimate(&self) -> Option<Duration> {
        let recent = *self.0.lock();
        recent.map(|HoldTime { mean, deviation }| mean + deviation * 4)
    }
}

#[cfg(test)]
mod tests {
    use redlock_core::Redlock;

    use super::*;

    fn millis(times: &HoldTimes) -> u128 {
        times.estimate().unwrap().as_millis()
    }

    #[test]
    fn the_estimate_follows_the_recent_hold_times() {
        let times = HoldTimes::default();

        assert_eq!(times.estimate(), None);

        times.add(Duration::from_millis(70));
        assert_eq!(millis(&times), 210);

        for _ in 0..50 {
            times.add(Duration::from_millis(70));
        }
        assert_eq!(millis(&times), 70, "steady work");

        times.add(Duration::from_secs(2));
        assert!(millis(&times) > 2_000, "a slow request");

        for _ in 0..50 {
            times.add(Duration::from_millis(70));
        }
        assert!((70..90).contains(&millis(&times)), "{times:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn each_setting_has_its_retry_after() {
        let redlock = Redlock::in_memory();
        let _held = redlock.lock("k").ttl(Duration::from_secs(5)).await.unwrap();
        let error = redlock.try_lock("k").await.unwrap_err();
        let lease = error.retry_after().unwrap();
        let rejection = Rejection::from(error);
        let times = HoldTimes::default();
        let after = |setting: RetryAfter, times| {
            setting.of(rejection.clone(), times, Duration::ZERO).retry_after().unwrap()
        };
        let second = Duration::from_secs(1);

        assert_eq!(after(RetryAfter::Estimate, &times), second, "nothing was measured");
        assert_eq!(after(RetryAfter::Lease, &times), lease);
        assert_eq!(after(RetryAfter::Fixed(7 * second), &times), 7 * second);

        times.add(Duration::from_millis(100));
        assert_eq!(after(RetryAfter::Estimate, &times), Duration::from_millis(300));

        times.add(60 * second);
        assert_eq!(after(RetryAfter::Estimate, &times), lease, "never more than the lease");

        let in_process = RetryAfter::Fixed(7 * second).of(
            Rejection::locked_in_process(),
            &times,
            Duration::ZERO,
        );
        assert_eq!(in_process.retry_after(), Some(7 * second));

        let closing = RetryAfter::Lease.of(Rejection::closing(), &times, Duration::ZERO);
        assert_eq!(closing.retry_after(), Some(second));
    }
}
