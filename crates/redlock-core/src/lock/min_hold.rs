//! Stores and begins `min_hold`, the minimum time for which a key stays locked.
//!
//! If `min_hold` is at most `max_ttl`, the acquisition simply uses a TTL that covers it.
//!
//! A `min_hold` above `max_ttl` (`long_hold` in identifiers) can't be the TTL of the acquisition,
//! because no lease may outlast a quarantine. So a second command sets the key's TTL to `min_hold`,
//! while the lease keeps its short TTL. Renewals leave the long TTL in place, because in the
//! default mode they never shorten the TTL of a key.
//!
//! For example, with a `min_hold` of one hour and a TTL of 10 s, the key is acquired for 10 s and
//! then set to expire in an hour. The holder still has to renew its lease of 10 s. If a server
//! loses the key, it forgets the rest of the hour, but its quarantine still protects the lease.

use std::time::Duration;

use tokio::time::sleep;

use crate::error::LockError;
use crate::lock::held::HeldLock;
use crate::protocol::validity::{LeaseState, LostReason};
use crate::protocol::votes::Majority;

/// The largest number of tries to store a `min_hold` above `max_ttl`, and the pause between two
/// tries.
const MAX_TRIES: usize = 8;
const PAUSE: Duration = Duration::from_millis(250);

impl HeldLock {
    /// If `min_hold` is above `max_ttl`, sets the key's TTL to `min_hold` on a majority of the
    /// servers. Call this before the work begins. If the long TTL were set only at the release, a
    /// process that is killed during the job would leave a key with only the short TTL of its
    /// lease, and the job could run twice (`model --mutant M101`).
    ///
    /// Until [`begin_min_hold`](Self::begin_min_hold) is called, a release still frees the key at
    /// once.
    pub(crate) async fn store_long_hold(&self, min_hold: Duration) -> Result<(), LockError> {
        if !self.config.min_hold_exceeds_max_ttl(min_hold) {
            return Ok(());
        }
        let lost = self.wait_for(|state| match state {
            LeaseState::Lost(reason) => Some(reason),
            _ => None,
        });
        tokio::select! {
            biased;
            reason = lost => Err(LockError::lost_before_hold(reason)),
            stored = self.expire_on_majority(min_hold) => stored,
        }
    }

    async fn expire_on_majority(&self, time: Duration) -> Result<(), LockError> {
        let mut tries = 1;
        loop {
            let round = self.claim.expire_in(time);
            match round.ours().await {
                Majority::Yes => return Ok(()),
                Majority::No => return Err(LockError::lost_before_hold(LostReason::TakenOver)),
                Majority::Undecided if tries == MAX_TRIES => {
                    return Err(self.claim.group.unavailable(&round));
                }
                Majority::Undecided => tries += 1,
            }
            sleep(PAUSE).await;
        }
    }

    /// Starts `min_hold`: from now on, the key stays locked for at least this time. If `min_hold`
    /// is above `max_ttl`, [`store_long_hold`](Self::store_long_hold) must have succeeded first.
    pub(crate) fn begin_min_hold(&self, min_hold: Duration) {
        let mut validity = self.validity.lock();
        let now = self.config.clock.now();
        if self.config.min_hold_exceeds_max_ttl(min_hold) {
            validity.begin_long_hold(min_hold, now);
        } else {
            validity.begin_min_hold(min_hold, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redlock::Redlock;

    #[tokio::test(start_paused = true)]
    async fn a_long_hold_is_not_stored_once_the_key_is_gone_or_the_lease_has_ended() {
        for is_key_gone in [true, false] {
            let guard = Redlock::in_memory().lock("job").await.unwrap();
            let lock = &guard.lease().0;
            if is_key_gone {
                lock.claim.release().complete().await;
            } else {
                lock.lose(LostReason::Expired);
            }
            assert!(lock.store_long_hold(Duration::from_secs(300)).await.is_err(), "{is_key_gone}");
        }
    }
}
