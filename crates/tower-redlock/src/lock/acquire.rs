//! The acquisition of locks: on the servers, or by the policy for unavailable servers.

use std::time::Duration;

use redlock_core::{Guard, Guards, Key, LockError};
use tokio::time::Instant;

use super::access::Access;
use super::process_locks::ProcessLock;
use super::settings::Settings;
use super::unavailable::{OnUnavailable, has_no_majority};
use crate::rejection::{Rejection, RejectionKind};

/// The keys that a request does not hold yet.
pub(super) struct Missing {
    /// Each key once.
    pub(super) keys: Vec<Key>,
    pub(super) access: Access,
    pub(super) wait: Duration,
    pub(super) coverage: Coverage,
}

/// Where the locks of a request are. The first lock decides for all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    Servers,
    /// On the servers, unless no majority votes and the policy of the layer replaces them.
    Replaceable,
    /// The policy has replaced earlier locks of the request.
    Replaced,
}

/// Locks that were acquired together.
#[derive(Default)]
pub(super) struct Locks {
    /// Each key once, in the order of the request.
    pub(super) keys: Vec<Key>,
    pub(super) access: Access,
    // Dropped before the guards. Otherwise the next request could hold the server locks and find a process lock
    // taken.
    pub(super) process: Vec<ProcessLock>,
    /// One for each key, sorted by the keys. A writer has several, and the first is the one that only writers have.
    pub(super) guards: Vec<Guard>,
    /// The policy that has replaced the locks on the servers.
    pub(super) fallback: Option<OnUnavailable>,
}

impl Locks {
    pub(super) fn guards_of(&self, key: &Key) -> &[Guard] {
        let (_, rest) =
            self.guards.split_at(self.guards.partition_point(|guard| guard.key() < key));
        rest.split_at(rest.partition_point(|guard| guard.key() == key)).0
    }
}

impl Settings {
    /// Acquires all of the missing keys or none.
    pub(super) async fn acquire(
        &self,
        missing: Missing,
        ttl: Option<Duration>,
    ) -> Result<Locks, Rejection> {
        let Missing { keys, access, wait, coverage } = missing;
        if keys.is_empty() {
            return Ok(Locks::default());
        }
        let began = Instant::now();
        let (guards, fallback) = match coverage {
            Coverage::Replaced => (Vec::new(), Some(self.on_unavailable)),
            _ => match self.acquire_on_servers(&keys, access, ttl, wait).await {
                Ok(guards) => {
                    self.state.outage.succeeded();
                    (guards.into_iter().collect(), None)
                }
                Err(error)
                    if coverage == Coverage::Replaceable
                        && self.falls_back(keys.len(), access, &error) =>
                {
                    let about = self.about(&keys);
                    #[cfg(feature = "metrics")]
                    self.on_unavailable.count(about.name);
                    Rejection::from(error).replaced(
                        self.on_unavailable.effect(),
                        about,
                        &self.state.outage,
                    );
                    (Vec::new(), Some(self.on_unavailable))
                }
                Err(error) => return Err(access.rejected(error.into())),
            },
        };
        // Needed even while the servers vote, because a handler that began during an outage may still run.
        let process = match self.on_unavailable {
            OnUnavailable::ThisProcessOnly => {
                let left = wait.saturating_sub(began.elapsed());
                let holders = access.holders(self.redlock.config());
                let locks =
                    self.state.registry.process_locks.lock_all(keys.clone(), holders, left).await;
                locks.ok_or_else(|| access.rejected(Rejection::locked_in_process()))?
            }
            OnUnavailable::Refuse | OnUnavailable::RunUnlocked => Vec::new(),
        };
        Ok(Locks { keys, access, process, guards, fallback })
    }

    async fn acquire_on_servers(
        &self,
        keys: &[Key],
        access: Access,
        ttl: Option<Duration>,
        wait: Duration,
    ) -> Result<Guards, LockError> {
        let request = |wait| self.lock_request(keys.to_vec(), access, ttl).wait(wait);
        // With a fallback, only the first requests of an outage wait for a majority. Later ones try once, and wait
        // only if the key is locked.
        if self.on_unavailable != OnUnavailable::Refuse && self.state.outage.is_on() {
            match request(Duration::ZERO).await {
                Err(error) if error.is_contended() && !wait.is_zero() => {}
                decided => return decided,
            }
        }
        request(wait).await
    }

    /// Returns whether the policy applies to a lock of this many keys that failed with this error.
    fn falls_back(&self, keys: usize, access: Access, error: &LockError) -> bool {
        // The error comes from one group of servers. Another group may vote, and its keys may be locked.
        // Each holder of a shared key has a key of its own on the servers.
        let is_one_key = keys == 1 && access == Access::Exclusive;
        // A key that moves needs two groups, and the error comes from only one group.
        let config = self.redlock.config();
        let is_one_group =
            (is_one_key || config.groups().count() == 1) && config.previous().next().is_none();
        self.on_unavailable != OnUnavailable::Refuse && is_one_group && has_no_majority(error)
    }

    /// Sets the time of a rejection because of these locked keys. Other rejections stay as they are.
    pub(super) fn with_retry_after(&self, rejection: Rejection, keys: &[Key]) -> Rejection {
        if !matches!(rejection.kind(), RejectionKind::Locked | RejectionKind::TooManyRequests) {
            return rejection;
        }
        let age = match rejection.lock_error().and_then(LockError::held_for) {
            Some(age) => {
                self.warn_if_slow_holder(age, keys);
                age
            }
            None => self.state.locked_keys.refused(keys),
        };
        self.retry_after.of(rejection, &self.state.hold_times, age)
    }
}
