//! Delays the connection of the [watchdog thread](crate::lock::watchdog) while its server is down
//! or slow, unless the watchdog has a lock to renew.
//!
//! Each process opens an ordinary connection and a watchdog connection to the server, so the
//! watchdogs cause half of the TLS handshakes of a service. To relieve the server, a watchdog lets
//! the ordinary lanes connect first. If they were slow to connect, it then waits for a random time.
//! If the watchdogs of all processes connected at once, the server would miss the deadlines of the
//! ordinary lanes again.

use std::sync::{OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::node::HeldLocks;

/// How often a delayed watchdog checks whether its delay is over, or a lock needs it.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The longest that a connection attempt of an ordinary lane can delay the watchdog.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// If an ordinary lane was slow to connect, the watchdog waits for a random time of up to this
/// multiple of the time that connecting took. For example, if connecting took 2 s, the watchdog
/// waits for 0 to 16 s.
///
/// The 2 s are about what the busy server needed for the handshakes of all instances of the
/// service. Their watchdogs spread as many handshakes over 16 s, and so take only a small share of
/// the server's time.
const SPREAD: u32 = 8;

#[derive(Debug, Default)]
pub(crate) struct WatchdogDelay {
    pub(crate) locks: OnceLock<Weak<dyn HeldLocks>>,
    ends: Mutex<Ends>,
}

/// The watchdog can be delayed for two reasons. Each field holds the time at which one of these
/// delays ends, or `None` if its reason does not apply.
#[derive(Debug, Default)]
struct Ends {
    /// The end of the delay while an ordinary lane is trying to connect.
    of_outage: Option<Instant>,
    /// The end of the random delay after an ordinary lane was slow to connect.
    of_spread: Option<Instant>,
}

impl WatchdogDelay {
    /// Records that an ordinary lane begins a connection attempt.
    pub(super) fn attempt_begins(&self) {
        self.ends.lock().of_outage = Some(Instant::now() + MAX_DELAY);
    }

    /// Records that an ordinary lane has connected, and that its last attempt `took` this long. If
    /// `took` is longer than `prompt`, the server counts as slow, and a random delay begins.
    /// Otherwise the delay ends. The time of failed attempts is not included, because a long outage
    /// says nothing about the speed of the server that has come back.
    pub(super) fn connected(&self, took: Duration, prompt: Duration) {
        let mut ends = Ends::default();
        if took > prompt {
            let longest = (SPREAD * took).min(MAX_DELAY);
            ends.of_spread = Some(Instant::now() + longest.mul_f64(fastrand::f64()));
        }
        *self.ends.lock() = ends;
    }

    /// Records that an ordinary lane has gone back to its [late connection](super::late), and so
    /// needs no new one. That says nothing about the speed of handshakes, so the delay returns to
    /// what it was before the lane tried to connect.
    pub(super) fn caught_up(&self) {
        self.ends.lock().of_outage = None;
    }

    /// True if the watchdog should not connect yet: a delay is running, and no held lock needs the
    /// watchdog.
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

    /// Returns how many seconds the watchdog waits after `record` has played the part of an
    /// ordinary lane.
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
