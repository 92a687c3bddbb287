//! Lists the keys that this process holds and waits for, and registers its metrics.

use std::cmp::Reverse;
use std::time::Duration;

use crate::key::Key;
use crate::lock::held::HeldLock;
use crate::redlock::Redlock;
use crate::telemetry::register_lock;

/// The largest number of keys that `held` and `waiting` return.
const MAX_LISTED: usize = 1_000;

/// A lock that this process holds, as [`Redlock::held`] returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldKey {
    /// The key, without the configured prefix.
    pub key: Key,
    /// The [name](crate::LockRequest::name) of this kind of lock. Empty if it has none.
    pub name: &'static str,
    /// The [label](crate::LockRequest::label) that other processes see.
    pub label: String,
    /// The time since the acquisition.
    pub held_for: Duration,
    /// The time for which the lock is still valid.
    pub remaining: Duration,
    /// True if the lock is [renewed](crate::LockRequest::renew) automatically.
    pub is_renewed: bool,
}

impl HeldKey {
    /// Describes a held lock. Returns `None` if the lock was released or lost.
    fn of(lock: &HeldLock) -> Option<Self> {
        let remaining = lock.remaining();
        (!remaining.is_zero()).then(|| Self {
            key: lock.key.clone(),
            name: lock.name(),
            label: lock.token().label().to_owned(),
            held_for: lock.held_for(),
            remaining,
            is_renewed: lock.validity.lock().is_renewed(),
        })
    }
}

/// A key that this process waits for, as [`Redlock::waiting`] returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WaitingKey {
    /// The key, without the configured prefix.
    pub key: Key,
    /// The number of requests that want to lock it.
    pub requests: usize,
}

/// # The locks of this process
impl Redlock {
    /// Returns up to 1,000 locks that this process holds, the oldest first. Keys may contain
    /// confidential data, so show them to operators only.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// let guard = redlock.lock("order:42").name("orders").await?;
    /// for lock in redlock.held() {
    ///     println!("{:?} ({}) is held for {:?}", lock.key, lock.name, lock.held_for);
    /// }
    /// assert_eq!(redlock.held()[0].name, "orders");
    /// guard.release().await;
    /// assert!(redlock.held().is_empty());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn held(&self) -> Vec<HeldKey> {
        let mut locks = self.context.renewer.locks();
        // Sorting by id puts the oldest lock first, because the ids grow with each acquisition.
        locks.sort_unstable_by_key(|lock| lock.id);
        locks.iter().filter_map(|lock| HeldKey::of(lock)).take(MAX_LISTED).collect()
    }

    /// Returns up to 1,000 keys for which requests of this process are waiting. The keys with the
    /// most requests come first. The holder of such a key may be another task of this process, or
    /// another process.
    ///
    /// Requests for a semaphore or a read-write lock are listed under their key with a suffix. For
    /// example, those that wait for one of five permits of `provider:acme` are listed under
    /// `provider:acme#of 5`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// let guard = redlock.lock("order:42").await?;
    /// let next = tokio::spawn(IntoFuture::into_future(redlock.lock("order:42")));
    /// tokio::task::yield_now().await;
    /// assert_eq!(redlock.waiting()[0].requests, 1);
    /// guard.release().await;
    /// # next.await.unwrap()?.release().await;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn waiting(&self) -> Vec<WaitingKey> {
        let waiting = self.context.waiters.waiting();
        let keys = waiting.into_iter().map(|(key, requests)| WaitingKey { key, requests });
        let mut keys: Vec<WaitingKey> = keys.collect();
        keys.sort_unstable_by_key(|waiting| Reverse(waiting.requests));
        keys.truncate(MAX_LISTED);
        keys
    }

    /// Publishes the counters of failures for the locks with this name and for the servers, with
    /// the value 0, so that an alert sees their first increase. The layers of `tower-redlock` call
    /// this before their first lock is requested.
    pub(crate) fn register_metrics(&self, name: &'static str) {
        register_lock(name);
        self.context.register_servers();
    }
}
