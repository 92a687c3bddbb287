//! Delays the connection of an idle standby while its server is down or slow.
//!
//! The standbys of a service cause half of its TLS handshakes. So a standby lets the other lanes
//! connect first, and then waits for a random time. If all standbys connected at once, the server
//! would miss the deadlines of the other lanes again.

use std::sync::{OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::node::HeldLocks;

/// How often a delayed standby checks whether it is needed.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The longest delay after an attempt of another lane.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// If another lane was slow to connect, the standby waits for a random time of up to this multiple
/// of the time that connecting took. The time that connecting took is about the time that the busy
/// server needed for the handshakes of all instances of the service. The standbys of these
/// instances spread their own handshakes over a period that is several times as long, and so take
/// only a small share of the server's time.
const SPREAD: u32 = 8;

#[derive(Debug, Default)]
pub(crate) struct WatchdogDelay {
    pub(crate) locks: OnceLock<Weak<dyn HeldLocks>>,
    ends: Mutex<Ends>,
}

/// The standby can be delayed for two reasons. Each field has the time at which one of these delays
/// ends, or `None` if its reason does not apply.
#[derive(Debug, Default)]
struct Ends {
    /// The end of the delay while another lane is trying to connect.
    of_outage: Option<Instant>,
    /// The end of the random delay after another lane was slow to connect.
    of_spread: Option<Instant>,
}

impl WatchdogDelay {
    /// Records that another lane begins an attempt to connect.
    pub(super) fn attempt_begins(&self) {
        self.ends.lock().of_outage = Some(Instant::now() + MAX_DELAY);
    }

    /// Records an attempt that succeeded after the time `took`. The server counts as slow if that
    /// is longer than `prompt`. Failed attempts don't count, because a long outage says nothing
    /// about the speed of the server that has come back.
    pub(super) fn connected(&self, took: Duration, prompt: Duration) {
        let mut ends = Ends::default();
        if took > prompt {
            let longest = (SPREAD * took).min(MAX_DELAY);
            ends.of_spread = Some(Instant::now() + longest.mul_f64(fastrand::f64()));
        }
        *self.ends.lock() = ends;
    }

    /// Records that the late connection of another lane has caught up, so that the lane needs no
    /// new connection. Catching up says nothing about the speed of handshakes, so the delay returns
    /// to what it was before the lane tried to connect.
    pub(super) fn caught_up(&self) {
        self.ends.lock().of_outage = None;
    }

    pub(super) fn is_active(&self) -> bool {
        let Ends { of_outage, of_spread } = *self.ends.lock();
        if of_outage.max(of_spread) <= Some(Instant::now()) {
            return false;
        }
        let locks = self.locks.get().and_then(Weak::upgrade);
        locks.is_some_and(|locks| !locks.need_watchdog())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    impl HeldLocks for bool {
        fn need_watchdog(&self) -> bool {
            *self
        }
    }

    /// The seconds that a standby waits after what another lane has recorded.
    async fn wait_after(record: impl AsyncFnOnce(&WatchdogDelay), is_needed: bool) -> u64 {
        let delay = WatchdogDelay::default();
        let locks: Arc<dyn HeldLocks> = Arc::new(is_needed);
        delay.locks.set(Arc::downgrade(&locks)).unwrap();
        record(&delay).await;
        let began = Instant::now();
        while delay.is_active() {
            sleep(SECOND).await;
        }
        began.elapsed().as_secs()
    }

    async fn fail_for_20_seconds(delay: &WatchdogDelay) {
        for _ in 0..20 {
            delay.attempt_begins();
            sleep(SECOND).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn standbys_follow_a_prompt_connection_at_once_even_after_a_long_outage() {
        let reboot = async |delay: &WatchdogDelay| {
            fail_for_20_seconds(delay).await;
            delay.connected(SECOND, SECOND);
        };
        assert_eq!(wait_after(reboot, false).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn standbys_spread_out_after_a_slow_connection_even_if_a_stall_follows() {
        for stalls in [false, true] {
            let slow = async |delay: &WatchdogDelay| {
                delay.connected(2 * SECOND, SECOND);
                if stalls {
                    delay.attempt_begins();
                    delay.caught_up();
                }
            };
            let mut waits = Vec::new();

            for _ in 0..200 {
                waits.push(wait_after(slow, false).await);
            }
            waits.sort_unstable();

            assert!(waits[0] <= 4, "{waits:?}");
            assert!((12..=16).contains(&waits[199]), "{waits:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_leaves_no_delay_behind() {
        let stall = async |delay: &WatchdogDelay| {
            fail_for_20_seconds(delay).await;
            delay.caught_up();
        };
        assert_eq!(wait_after(stall, false).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn the_delay_is_bounded_and_there_is_none_if_a_lock_needs_the_standby() {
        assert_eq!(wait_after(fail_for_20_seconds, false).await, 299);
        assert_eq!(wait_after(fail_for_20_seconds, true).await, 0);
    }
}
