//! Prevents a late renewal by the watchdog thread from setting the key of a released lock again.
//!
//! In a group of one server, the watchdog thread renews with a *reclaim* ([`Op::Reclaim`]), which
//! sets a missing key again if the server is in quarantine. The reclaim and the release use
//! different connections, so the reclaim may arrive last and set the deleted key again. Nobody
//! could then lock the key until it expires. So while a reclaim may still arrive, a second release
//! is sent behind it, on the watchdog thread's connection.
//!
//! A late reclaim can still block the key for one TTL in these cases:
//!
//! - The lock was handed off to another process by its token. No release is sent then, because the
//!   other process may hold the key under that token.
//! - The process ends without `shutdown`, or before the end of the lock's `min_hold`.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::clock::{Clock, Moment};
use crate::lock::claim::Claim;
use crate::node::round::Round;
use crate::protocol::op::Op;
use crate::protocol::votes::ServerAnswer;

/// The reclaims of one lock that may arrive after its release, and the release that follows them.
#[derive(Debug, Default)]
pub(super) struct LateReclaims(Mutex<ReclaimRounds>);

#[derive(Debug, Default)]
struct ReclaimRounds {
    reclaims: Vec<Arc<Round>>,
    release: Option<Arc<Round>>,
}

impl LateReclaims {
    /// Records a renewal by the watchdog thread if it is a reclaim, and forgets the reclaims that
    /// can't run any more.
    pub(super) fn note(&self, renewal: &Arc<Round>, now: Moment) {
        let mut state = self.0.lock();
        state.reclaims.push(Arc::clone(renewal));
        state.reclaims.retain(|reclaim| may_still_run(reclaim, now));
    }

    /// If any reclaim may still run, enqueues a release behind it, on the watchdog thread's
    /// connection.
    pub(super) fn undo(&self, claim: &Claim, clock: &dyn Clock) {
        let mut state = self.0.lock();
        if state.reclaims.iter().any(|reclaim| may_still_run(reclaim, clock.now())) {
            let release =
                claim.group.post_on_watchdog(Op::Release, claim.full_key(), claim.token());
            state.release = Some(release);
        }
    }

    /// The answers to the release that [`undo`](Self::undo) has enqueued.
    pub(super) fn release(&self) -> Option<Arc<Round>> {
        self.0.lock().release.clone()
    }
}

/// True if `renewal` is a reclaim that the server has neither run nor rejected, as far as this
/// process knows.
///
/// If a reclaim has timed out or failed, the server may still run it. This function assumes so only
/// until one TTL after the end of the lease that the reclaim was meant to renew. Otherwise, after a
/// single stall, the release of a long-lived lock would depend on the watchdog thread however much
/// later it came.
fn may_still_run(renewal: &Round, now: Moment) -> bool {
    let Op::Reclaim { ttl, lease_end } = renewal.request.op else { return false };
    let is_open = |answer: &ServerAnswer| match answer {
        ServerAnswer::NoAnswer => true,
        ServerAnswer::TimedOut | ServerAnswer::Failed(_) => now < lease_end + ttl,
        _ => false,
    };
    !renewal.servers(is_open).is_empty()
}

#[cfg(all(test, feature = "test-util"))]
mod tests {
    use std::time::Duration;

    use tokio::task::JoinHandle;
    use tokio::time::{Instant, sleep};

    use crate::config::Safety;
    use crate::guard::{Guard, Released};
    use crate::protocol::votes::Majority;
    use crate::redlock::Redlock;
    use crate::testing::{Cluster, SimulatedServer};

    const SECOND: Duration = Duration::from_secs(1);
    const MILLISECOND: Duration = Duration::from_millis(1);

    /// Acquires a lock on a single server, and then lets that server lose its data and enter
    /// quarantine.
    async fn lock_in_quarantine() -> (Redlock, SimulatedServer, Guard) {
        let cluster = Cluster::new(1);
        let redlock = cluster.redlock();
        let server = cluster.server(0);
        let guard = redlock.lock("order").renew(false).await.unwrap();
        server.restart_empty();
        sleep(SECOND).await;
        server.delay(5 * MILLISECOND);
        (redlock, server, guard)
    }

    /// Enqueues a reclaim as the watchdog thread does. The first reclaim has to open a connection,
    /// so a release that is sent right after it arrives first.
    fn reclaim(guard: &Guard) -> JoinHandle<Majority> {
        let lock = &guard.lease().0;
        let now = lock.config.clock.now();
        let lease_end = now + lock.remaining();
        let round = lock.claim.renew_on_watchdog(lock.config.ttl, lease_end, Safety::Guarded);
        lock.late_reclaims.note(&round, now);
        tokio::spawn(async move { round.ours().await })
    }

    #[tokio::test(start_paused = true)]
    async fn a_reclaim_that_arrives_after_the_release_leaves_no_key() {
        let (_redlock, server, guard) = lock_in_quarantine().await;

        let reclaim = reclaim(&guard);
        drop(guard);
        assert_eq!(reclaim.await.unwrap(), Majority::Yes);

        sleep(SECOND).await;
        assert_eq!(server.holder("order"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reclaim_that_has_timed_out_before_the_release_leaves_no_key() {
        let (_redlock, server, guard) = lock_in_quarantine().await;
        assert_eq!(reclaim(&guard).await.unwrap(), Majority::Yes);

        let reclaim = reclaim(&guard);
        // The watchdog thread reads the state of the server first.
        sleep(MILLISECOND).await;
        // The reclaim arrives just after its deadline, before a new connection can kill the old
        // connection.
        server.deliver_late(49 * MILLISECOND);
        assert_eq!(reclaim.await.unwrap(), Majority::Undecided);
        server.delay(Duration::ZERO);
        assert_eq!(guard.release().await, Released::Released);

        sleep(SECOND).await;
        assert_eq!(server.holder("order"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reclaim_that_timed_out_long_ago_is_forgotten() {
        let cluster = Cluster::new(1);
        let guard = cluster.redlock().lock("order").await.unwrap();
        let lock = guard.lease().0.clone();
        assert_eq!(reclaim(&guard).await.unwrap(), Majority::Yes);
        cluster.server(0).deliver_late(SECOND);
        assert_eq!(reclaim(&guard).await.unwrap(), Majority::Undecided);

        sleep(2 * lock.config.ttl).await;

        assert_eq!(guard.release().await, Released::Released);
        assert!(lock.released_on_watchdog().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_reclaim_that_arrives_after_the_end_of_min_hold_leaves_no_key() {
        let cluster = Cluster::new(1);
        let redlock = cluster.redlock();
        let server = cluster.server(0);
        let guard = redlock.lock("order").renew(false).min_hold(SECOND).await.unwrap();
        server.restart_empty();
        sleep(SECOND - 10 * MILLISECOND).await;
        server.delay(10 * MILLISECOND);

        let reclaim = reclaim(&guard);
        assert_eq!(guard.release().await, Released::Deferred);
        assert_eq!(reclaim.await.unwrap(), Majority::Yes);

        sleep(SECOND).await;
        assert_eq!(server.holder("order"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn closing_waits_until_a_late_reclaim_is_undone() {
        let (redlock, server, guard) = lock_in_quarantine().await;

        let reclaim = reclaim(&guard);
        drop(guard);
        let closed = redlock.shutdown(SECOND).await;

        assert_eq!(closed.unreleased, 0);
        assert!(reclaim.is_finished());
        assert_eq!(reclaim.await.unwrap(), Majority::Yes);
        assert_eq!(server.holder("order"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_counts_as_released_if_the_standby_deletes_it_first() {
        let (_redlock, server, guard) = lock_in_quarantine().await;
        assert_eq!(reclaim(&guard).await.unwrap(), Majority::Yes);

        let lock = guard.lease().0.clone();
        let _in_flight = reclaim(&guard);
        sleep(MILLISECOND).await;
        server.deliver_late(30 * MILLISECOND);

        assert_eq!(guard.release().await, Released::Released);
        assert_eq!(lock.released().unwrap().ours().await, Majority::No);
    }

    #[tokio::test(start_paused = true)]
    async fn the_standby_sends_no_release_after_reclaims_that_were_answered() {
        let (_redlock, _server, guard) = lock_in_quarantine().await;
        let lock = guard.lease().0.clone();
        for _ in 0..3 {
            assert_eq!(reclaim(&guard).await.unwrap(), Majority::Yes);
        }

        assert_eq!(guard.release().await, Released::Released);

        let state = lock.late_reclaims.0.lock();
        assert!(state.release.is_none());
        assert_eq!(state.reclaims.len(), 1, "earlier ones are forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn closing_does_not_wait_for_a_standby_that_could_not_connect() {
        let (redlock, server, guard) = lock_in_quarantine().await;
        server.refuse_connections(true);
        assert_eq!(reclaim(&guard).await.unwrap(), Majority::Undecided);
        drop(guard);

        let began = Instant::now();
        let closed = redlock.shutdown(5 * SECOND).await;

        assert_eq!(closed.unreleased, 0);
        assert!(began.elapsed() < 50 * MILLISECOND, "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_that_was_handed_off_keeps_its_key() {
        let (redlock, server, guard) = lock_in_quarantine().await;

        let _in_flight = reclaim(&guard);
        let token = guard.into_token();
        redlock.shutdown(SECOND).await;

        sleep(SECOND).await;
        assert_eq!(server.holder("order"), Some(token));
    }
}
