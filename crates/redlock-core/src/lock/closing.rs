//! What happens to the locks that are still held when a `Redlock` is closed by `Redlock::shutdown`.
//!
//! Closing tells each holder that its lock is lost, but that does not cancel a thread or a task
//! that the holder has spawned. If the key were released, another process could get the lock while
//! that work still runs. So a key whose work may still be running is *kept*: the watchdog thread
//! renews it for as long as its guard exists, and the key is then left to expire.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::clock::{Moment, sleep_until};
use crate::lock::held::HeldLock;
use crate::lock::renewal_schedule::Renewer;
use crate::protocol::validity::{LeaseState, LostReason, Validity};
use crate::protocol::votes::Majority;

/// The keys that closing leaves to expire instead of releasing them, because the work under their
/// locks may still run.
#[derive(Debug, Default)]
pub(crate) struct KeptKeys {
    count: AtomicUsize,
    /// Kept keys that the watchdog thread has to renew, and has not taken from this list yet.
    to_renew: Mutex<Vec<KeptKey>>,
    are_renewed: AtomicBool,
}

impl KeptKeys {
    /// Returns the number of keys that were left to expire since the last call, and resets it.
    pub(crate) fn take_count(&self) -> usize {
        self.count.swap(0, Ordering::AcqRel)
    }

    /// True if any kept key was given to the watchdog thread for renewal. The connections of the
    /// watchdog thread must then stay open.
    pub(crate) fn are_renewed(&self) -> bool {
        self.are_renewed.load(Ordering::Acquire)
    }

    pub(super) fn take_to_renew(&self) -> Vec<KeptKey> {
        take(&mut self.to_renew.lock())
    }

    /// [Releases](HeldLock::release) a lock. If its key is kept, the lock is only marked as
    /// released in this process, and nothing is sent to the servers.
    pub(super) fn release(&self, lock: &HeldLock) -> Option<LeaseState> {
        if !lock.is_kept() {
            return lock.release();
        }
        let mut validity = lock.validity.lock();
        if validity.is_released() {
            return None;
        }
        validity.release();
        self.count.fetch_add(1, Ordering::AcqRel);
        drop(validity);
        lock.changed.notify_waiters();
        Some(LeaseState::Lost(LostReason::Closed))
    }
}

/// A key that stays locked after closing, and is renewed while its guard exists.
#[derive(Debug)]
pub(super) struct KeptKey {
    lock: Arc<HeldLock>,
    /// The validity of the key on the servers. It is separate from `lock.validity`, which closing
    /// has marked as lost to tell the holder to stop its work.
    validity: Validity,
}

impl KeptKey {
    /// Renews the key until its guard is dropped or the key is lost. This runs on the watchdog
    /// thread, because the application's runtime usually ends right after closing, while the
    /// process may still be waiting for the thread that owns the guard.
    pub(super) async fn renew(self) {
        let Self { lock, mut validity } = self;
        let config = &lock.config;
        let clock = &*config.clock;
        while validity.overdue_at() != Moment::NEVER {
            sleep_until(clock, validity.overdue_at()).await;
            let now = clock.now();
            if !lock.has_guard.load(Ordering::Acquire) || validity.lost(now).is_some() {
                return;
            }
            let drift = |ttl| config.drift().of(ttl);
            let Some(extension) = validity.renewing_on_watchdog(now, drift) else { continue };
            let lease_end = now + validity.remaining(now);
            let safety = config.settings.safety;
            let round = lock.claim.renew_on_watchdog(extension.ttl(), lease_end, safety);
            match round.ours().await {
                Majority::Yes => _ = validity.extended(extension, clock.now()),
                Majority::No => return,
                Majority::Undecided => {}
            }
        }
    }
}

impl HeldLock {
    fn is_kept(&self) -> bool {
        self.is_kept_on_close.load(Ordering::Acquire)
            && self.state() == LeaseState::Lost(LostReason::Closed)
    }

    /// Marks the lock so that its key is left to expire if the `Redlock` is closed while the lock
    /// is held, even if its holder then releases it.
    pub(crate) fn keep_on_close(&self) {
        self.is_kept_on_close.store(true, Ordering::Release);
    }
}

/// Locks that ended because their `Redlock` was closed. When this value is dropped, each lock that
/// its holder has not released yet becomes a kept key.
#[derive(Debug)]
pub(crate) struct EndedLocks {
    pub(super) locks: Vec<Arc<HeldLock>>,
    pub(super) renewer: Arc<Renewer>,
}

impl EndedLocks {
    /// Waits until all holders have released their locks.
    pub(crate) async fn let_go(&self) {
        for lock in &self.locks {
            lock.let_go().await;
        }
    }
}

impl Drop for EndedLocks {
    fn drop(&mut self) {
        for lock in &self.locks {
            let kept_keys = &self.renewer.kept_keys;
            lock.keep_on_close();
            let is_kept = lock.is_kept();
            // `release` returns `None` if the holder has released the lock already. Its key then
            // needs no renewal.
            if self.renewer.release(lock).is_some() && is_kept {
                let validity = lock.validity.lock().of_kept_key();
                if validity.is_renewed() {
                    kept_keys.are_renewed.store(true, Ordering::Release);
                    kept_keys.to_renew.lock().push(KeptKey { lock: Arc::clone(lock), validity });
                    self.renewer.watchdog.wake_up();
                }
            }
        }
    }
}
