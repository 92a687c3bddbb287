//! A view of a held lock.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::LockError;
use crate::fencing::{FenceBasis, FencingToken};
use crate::key::Key;
use crate::lock::held::HeldLock;
pub use crate::protocol::validity::{LeaseState, LostReason};
use crate::token::Token;

/// A view of a held lock: how long it is valid, and whether it was lost.
///
/// It is cheap to clone. The [`Guard`](crate::Guard) owns the lock, so dropping a lease releases
/// nothing. After the guard is released, [`remaining`](Self::remaining) is zero.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), redlock_core::LockError> {
/// use redlock_core::Redlock;
///
/// let redlock = Redlock::in_memory();
/// let guard = redlock.lock("order:42").await?;
/// let lease = guard.lease().clone();
/// assert!(lease.remaining() > std::time::Duration::from_secs(9));
/// guard.release().await;
/// assert!(lease.remaining().is_zero());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Lease(pub(crate) Arc<HeldLock>);

impl Lease {
    /// Returns the key that is locked, without the configured prefix.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.0.key
    }

    /// Returns the number of the slot that this holder has in a
    /// [semaphore](crate::LockRequest::permits), or among the [readers](crate::LockRequest::read)
    /// of a read-write lock. Returns `None` for an ordinary lock.
    ///
    /// A semaphore with N permits consists of N Redis keys, its *slots*, which are numbered from 0.
    /// Each holder locks one of them, so no two holders have the same slot at the same time.
    /// Readers have slots in the same way.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// let worker = redlock.lock("worker").permits(8).await?;
    /// let port = 9000 + worker.slot().unwrap_or_default();
    /// assert!((9000..9008).contains(&port));
    /// worker.release().await;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn slot(&self) -> Option<u32> {
        self.0.slot
    }

    /// Returns the token that the servers keep under the key.
    #[must_use]
    pub fn token(&self) -> &Token {
        self.0.token()
    }

    /// Returns the time for which the lock is still valid. Zero once it is lost or released.
    ///
    /// The lease lasts for one TTL minus the allowed clock drift. That time counts from the moment
    /// at which this process sent the acquisition, or the last extension that a majority has
    /// confirmed. For example, with the default settings, a lock whose acquisition was sent 2 s ago
    /// has about 7.9 s left: the TTL of 10 s, minus 102 ms of drift, minus 2 s.
    /// [`SystemClock`](crate::clock::SystemClock) describes what happens while the machine is
    /// suspended.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// Returns the `Instant` at which the lease ends.
    ///
    /// Prefer [`remaining`](Self::remaining). The returned `Instant` is outdated as soon as the
    /// lease is extended, and it does not account for time in which the machine is suspended.
    #[must_use]
    pub fn valid_until(&self) -> Instant {
        let now = Instant::now();
        now.checked_add(self.remaining()).unwrap_or(now)
    }

    /// Returns `true` if the lock was lost before it was released. [`state`](Self::state) returns
    /// the reason.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self.state(), LeaseState::Lost(_))
    }

    /// Waits until the lock is lost, and returns the reason.
    ///
    /// The future completes at the latest when the lease expires, even if no server answers. If the
    /// lock is released first, the future never completes.
    ///
    /// ```
    /// # async fn step() {}
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// let guard = redlock.lock("order:42").await?;
    /// tokio::select! {
    ///     reason = guard.lost() => eprintln!("stopped: {reason}"),
    ///     () = step() => {}
    /// }
    /// guard.release().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn lost(&self) -> LostReason {
        let lost = |state| match state {
            LeaseState::Lost(reason) => Some(reason),
            LeaseState::Held | LeaseState::Jeopardy | LeaseState::Released => None,
        };
        self.0.wait_for(lost).await
    }

    /// Returns the state of the lease.
    #[must_use]
    pub fn state(&self) -> LeaseState {
        self.0.state()
    }

    /// Waits until the state differs from `seen`, and returns the new state.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// use redlock_core::locks::LeaseState;
    ///
    /// let guard = redlock.lock("order:42").await?;
    /// let lease = guard.lease().clone();
    /// guard.release().await;
    /// assert_eq!(lease.changed(LeaseState::Held).await, LeaseState::Released);
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn changed(&self, seen: LeaseState) -> LeaseState {
        self.0.wait_for(|state| (state != seen).then_some(state)).await
    }

    /// Checks that the lock stays valid for at least `remaining`. Call this right before work that
    /// can't be undone. The check is local, and sends no command to the servers.
    ///
    /// If this process or the network stalls after the check, a write can still arrive after the
    /// end of the lease. The database therefore has to check the
    /// [fencing token](Self::fencing_token).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// use std::time::Duration;
    ///
    /// let guard = redlock.lock("order:42").await?;
    /// guard.ensure(Duration::from_secs(2))?;
    /// // charge the customer, which takes up to two seconds
    /// assert!(guard.ensure(Duration::from_hours(1)).is_err());
    /// guard.release().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Lost`](crate::ErrorKind::Lost) if the lock was lost or released, and
    /// [`Expired`](crate::ErrorKind::Expired) if the lock is valid for less than `remaining`.
    pub fn ensure(&self, remaining: Duration) -> Result<(), LockError> {
        match self.state() {
            LeaseState::Lost(reason) => Err(self.0.lost_error(reason)),
            LeaseState::Released => Err(LockError::released()),
            LeaseState::Held | LeaseState::Jeopardy => match self.remaining() {
                left if left < remaining => {
                    let ttl = self.0.validity.lock().ttl();
                    Err(LockError::too_little(left, remaining, ttl))
                }
                _ => Ok(()),
            },
        }
    }

    /// Returns the [`FencingToken`] of this lock, which is larger than the tokens of all earlier
    /// locks of the key. For a semaphore or a read lock, only the tokens of the same
    /// [`slot`](Self::slot) can be compared. Returns `None` in
    /// [`Safety::Plain`](crate::config::Safety::Plain), which has no fencing tokens.
    #[must_use]
    pub fn fencing_token(&self) -> Option<FencingToken> {
        self.0.fence.map(|fence| fence.token)
    }

    /// Returns the reason why the fencing token is larger than earlier tokens: either a majority of
    /// the servers remembers the earlier tokens, or the order relies on the servers' clocks.
    /// Returns `None` in [`Safety::Plain`](crate::config::Safety::Plain).
    #[must_use]
    pub fn fence_basis(&self) -> Option<FenceBasis> {
        self.0.fence.map(|fence| fence.basis)
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("key", &self.0.key)
            .field("token", self.0.token())
            .field("fencing_token", &self.fencing_token())
            .field("remaining", &self.remaining())
            .field("state", &self.state())
            .finish()
    }
}
