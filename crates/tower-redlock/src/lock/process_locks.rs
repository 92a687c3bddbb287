//! In-process locks, which `OnUnavailable::ThisProcessOnly` relies on while the lock servers are
//! unavailable.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlock_core::Key;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// The number of requests that may wait for one key. [`redlock_core`] has the same limit by
/// default.
const MAX_WAITERS: usize = 1024;

/// The number of permits in each key's semaphore. If a key allows N holders, each holder takes
/// `PERMITS / N` permits. For example, an exclusive lock takes all permits, and each of two holders
/// takes half. `PERMITS` is so large that the remainder of this division is never enough for one
/// more holder.
const PERMITS: u32 = 1 << 24;

type RequestsByKey = Mutex<HashMap<Key, Requests>>;

/// The keys that requests of this process hold or wait for. All clones share one map.
#[derive(Clone, Default)]
pub(super) struct ProcessLocks(Arc<RequestsByKey>);

/// The semaphore of one key, and the number of requests that hold it or wait for it.
struct Requests {
    semaphore: Arc<Semaphore>,
    count: usize,
}

/// A locked key. Dropping it releases the key.
pub(super) struct ProcessLock {
    locks: ProcessLocks,
    key: Key,
    /// The request's share of the key's semaphore. It is `None` while the request waits.
    permit: Option<OwnedSemaphorePermit>,
}

impl ProcessLocks {
    /// Locks all of these keys within `wait`, or none. Up to `holders` requests may hold each key
    /// at the same time.
    pub(super) async fn lock_all(
        &self,
        mut keys: Vec<Key>,
        holders: u32,
        wait: Duration,
    ) -> Option<Vec<ProcessLock>> {
        // All requests lock in the same order, so that they can't deadlock.
        keys.sort_unstable();
        keys.dedup();
        let began = Instant::now();
        let mut locks = Vec::with_capacity(keys.len());
        for key in keys {
            locks.push(self.lock(key, holders, wait.saturating_sub(began.elapsed())).await?);
        }
        Some(locks)
    }

    async fn lock(&self, key: Key, holders: u32, wait: Duration) -> Option<ProcessLock> {
        let semaphore = {
            let mut keys = self.0.lock();
            let requests = keys.entry(key.clone()).or_insert_with(|| Requests {
                semaphore: Arc::new(Semaphore::new(PERMITS as usize)),
                count: 0,
            });
            if requests.count >= MAX_WAITERS + holders as usize {
                return None;
            }
            requests.count += 1;
            Arc::clone(&requests.semaphore)
        };
        // The `ProcessLock` is created before the wait, so that its drop decrements `count` even if
        // the wait times out.
        let mut lock = ProcessLock { locks: self.clone(), key, permit: None };
        let share = semaphore.acquire_many_owned(PERMITS / holders);
        lock.permit = Some(timeout(wait, share).await.ok()?.ok()?);
        Some(lock)
    }
}

impl Drop for ProcessLock {
    fn drop(&mut self) {
        let mut keys = self.locks.0.lock();
        drop(self.permit.take());
        if let Entry::Occupied(mut requests) = keys.entry(self.key.clone()) {
            requests.get_mut().count -= 1;
            if requests.get().count == 0 {
                requests.remove();
            }
        }
    }
}

/// Shows only the number of keys, because keys may be confidential.
impl fmt::Debug for ProcessLocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProcessLocks").field("keys", &self.0.lock().len()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(keys: &[&str]) -> Vec<Key> {
        keys.iter().map(Key::hashed).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn keys_are_locked_together_and_leave_nothing_behind() {
        let locks = ProcessLocks::default();
        let lock = |names: &[&str], wait: u64| {
            let locks = locks.clone();
            let keys = keys(names);
            async move { locks.lock_all(keys, 1, Duration::from_secs(wait)).await }
        };

        let held = lock(&["a", "b", "a"], 0).await.unwrap();
        assert_eq!(held.len(), 2);
        assert!(lock(&["0", "b"], 0).await.is_none());
        assert!(lock(&["0"], 0).await.is_some(), "none of the keys is locked after a failure");
        assert!(lock(&["b"], 5).await.is_none(), "the wait is over");

        let waiting = tokio::spawn(lock(&["b", "a"], 5));
        let cancelled = tokio::spawn(lock(&["a"], 5));
        tokio::time::sleep(Duration::from_secs(1)).await;
        cancelled.abort();
        drop(held);
        drop(waiting.await.unwrap().unwrap());
        assert!(locks.0.lock().is_empty(), "{locks:?}");
    }

    #[tokio::test]
    async fn as_many_requests_have_a_key_as_it_has_permits() {
        let locks = ProcessLocks::default();
        for holders in [1, 2, 3, 7, 999, 1000] {
            let lock = || locks.lock_all(keys(&["a"]), holders, Duration::ZERO);
            let mut held = Vec::new();
            while let Some(lock) = lock().await {
                held.push(lock);
            }
            assert_eq!(held.len(), holders as usize);
            assert!(locks.lock_all(keys(&["a"]), 1, Duration::ZERO).await.is_none());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_refused_at_once_if_too_many_wait_for_its_key() {
        let locks = ProcessLocks::default();
        for holders in [1, 3] {
            let began = Instant::now();
            let requests = (0..holders as usize + MAX_WAITERS + 2).map(async |_| {
                let lock = locks.lock_all(keys(&["a"]), holders, Duration::from_secs(1)).await;
                (lock, began.elapsed())
            });
            let ended = futures_util::future::join_all(requests).await;
            let refused = ended.iter().filter(|(lock, waited)| lock.is_none() && waited.is_zero());
            assert_eq!(refused.count(), 2, "{holders} holders");
        }
        assert!(locks.0.lock().is_empty(), "{locks:?}");
    }
}
