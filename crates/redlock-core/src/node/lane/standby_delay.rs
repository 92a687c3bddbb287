//! Delays the connection of an idle standby while its server is down or slow.
//!
//! The standbys of a service cause half of its TLS handshakes. So they let the other lanes connect
//! first, and then spread out, or the server would miss the deadlines of those lanes again.

use std::mem::take;
use std::sync::{OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::node::HeldLocks;

/// How often a delayed standby checks whether it is needed.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The longest delay after an attempt of another lane.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// Connecting takes about as long as the server needs for all instances. Spread over this multiple
/// of that time, their standbys take a small share of it.
const SPREAD: u32 = 8;

#[derive(Debug, Default)]
pub(crate) struct StandbyDelay {
    pub(crate) locks: OnceLock<Weak<dyn HeldLocks>>,
    until: Mutex<Option<Instant>>,
    /// The duration of all attempts since the last one that succeeded.
    spent: Mutex<Duration>,
}

impl StandbyDelay {
    /// Runs another lane's attempt to connect. The server counts as slow after the time `prompt`.
    pub(super) async fn during<T, E>(
        &self,
        prompt: Duration,
        connecting: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let began = Instant::now();
        *self.until.lock() = Some(began + MAX_DELAY);
        let connected = connecting.await;
        *self.spent.lock() += began.elapsed();
        if connected.is_ok() {
            let spent = take(&mut *self.spent.lock());
            let delay = (SPREAD * spent).min(MAX_DELAY).mul_f64(fastrand::f64());
            *self.until.lock() = (spent > prompt).then(|| Instant::now() + delay);
        }
        connected
    }

    pub(super) fn is_active(&self) -> bool {
        let is_early = *self.until.lock() > Some(Instant::now());
        is_early
            && self.locks.get().and_then(Weak::upgrade).is_some_and(|locks| !locks.need_standby())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    impl HeldLocks for bool {
        fn need_standby(&self) -> bool {
            *self
        }
    }

    /// The seconds that a standby waits after attempts of a second each.
    async fn wait_after(attempts: &[Result<(), ()>], is_needed: bool) -> u64 {
        let (delay, locks): (_, Arc<dyn HeldLocks>) =
            (StandbyDelay::default(), Arc::new(is_needed));
        delay.locks.set(Arc::downgrade(&locks)).unwrap();
        for &result in attempts {
            let connecting = async {
                sleep(SECOND).await;
                result
            };
            assert_eq!(delay.during(SECOND, connecting).await, result);
        }
        let began = Instant::now();
        while delay.is_active() {
            sleep(SECOND).await;
        }
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn standbys_follow_a_prompt_connection_at_once_and_spread_out_after_a_slow_one() {
        assert_eq!(wait_after(&[Ok(())], false).await, 0);
        let mut waits = Vec::new();
        for _ in 0..200 {
            waits.push(wait_after(&[Err(()), Ok(())], false).await);
        }
        waits.sort_unstable();
        assert!(waits[0] <= 4 && (12..=16).contains(&waits[199]), "{waits:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_delay_is_bounded_and_there_is_none_if_a_lock_needs_the_standby() {
        assert_eq!(wait_after(&[Err(())], false).await, 299);
        assert_eq!(wait_after(&[Err(())], true).await, 0);
    }
}
