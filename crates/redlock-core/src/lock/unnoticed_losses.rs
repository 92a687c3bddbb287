//! Warns about a lock whose loss shows only in the answers to its release.
//!
//! A lock that is held briefly is never renewed, so nothing else notices that other code has
//! deleted its key.

use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::Moment;
use crate::lock::held::HeldLock;
use crate::node::round::Round;
use crate::panic::try_log;
use crate::protocol::votes::Tally;

/// The shortest time between two warnings. Without it, a cache that shares the server and deletes
/// the key of every lock would cause a warning for each request.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Remembers when a `Redlock` has last warned about such a loss.
#[derive(Debug, Default)]
pub(crate) struct UnnoticedLosses {
    last_warning: Mutex<Option<Moment>>,
}

impl UnnoticedLosses {
    /// Logs a warning if the answers to the release show that the lock was lost.
    pub(crate) fn check(&self, lock: &HeldLock, release: &Round) {
        if was_lost(lock, release) && self.is_due(lock.config.clock.now()) {
            // Logging calls the application's subscriber. A panic there must not cost the caller
            // the result of its work.
            try_log(|| lock.telemetry.gone_at_release(lock.id, lock.token()));
        }
    }

    /// Returns `true` if a warning may be logged now, and then stores `now` as the time of the last
    /// warning.
    fn is_due(&self, now: Moment) -> bool {
        let mut last_warning = self.last_warning.lock();
        let is_due = last_warning.is_none_or(|last| now.since(last) >= WARNING_INTERVAL);
        if is_due {
            *last_warning = Some(now);
        }
        is_due
    }
}

/// True if the release found the key without our token, although the lease had not expired, and no
/// other command of this lock can have freed the key.
fn was_lost(lock: &HeldLock, release: &Round) -> bool {
    let may_have_freed_it = lock.has_other_release() || release.has_uncounted_grant();
    if may_have_freed_it || !release.inspect(Tally::lacks_our_token) {
        return false;
    }
    let now = lock.config.clock.now();
    lock.validity.lock().would_be_valid_without_release(now)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::protocol::votes::Majority;
    use crate::redlock::Redlock;

    const SECOND: Duration = Duration::from_secs(1);

    /// The holder's thread may be paused after the release, and read the answers only after the key
    /// has expired at the end of `min_hold`.
    #[tokio::test(start_paused = true)]
    async fn a_key_that_is_gone_at_the_end_of_min_hold_is_no_loss() {
        for (min_hold, is_loss) in [(Duration::ZERO, true), (SECOND, false)] {
            let guard = Redlock::in_memory().lock("job").min_hold(min_hold).await.unwrap();
            let lock = &guard.lease().0;
            lock.claim.release().complete().await;

            lock.release();
            sleep(SECOND).await;
            lock.release_key();

            let release = lock.released().unwrap();
            assert_eq!(release.ours().await, Majority::No);
            assert_eq!(was_lost(lock, release), is_loss, "{min_hold:?}");
        }
    }

    #[cfg(feature = "test-util")]
    #[tokio::test(start_paused = true)]
    async fn a_key_that_the_standby_has_released_first_is_no_loss() {
        for is_loss in [false, true] {
            let cluster = crate::testing::Cluster::new(1);
            let redlock = cluster.redlock();
            let guard = redlock.lock("order").await.unwrap();
            if is_loss {
                redlock.unlock("order", guard.token()).await.unwrap();
            }
            let lock = &guard.lease().0;
            let now = lock.config.clock.now();
            let lease_end = now + lock.remaining();
            let safety = lock.config.settings.safety;
            let reclaim = lock.claim.renew_on_watchdog(lock.config.ttl, lease_end, safety);
            lock.late_reclaims.note(&reclaim, now);

            // The holder's release is delayed, so the release on the watchdog thread's connection
            // arrives first.
            cluster.server(0).deliver_late(SECOND / 50);
            lock.release();

            let release = lock.released().unwrap();
            assert_eq!(release.ours().await, Majority::No);
            assert!(lock.validity.lock().would_be_valid_without_release(lock.config.clock.now()));
            assert_eq!(was_lost(lock, release), is_loss);
        }
    }
}
