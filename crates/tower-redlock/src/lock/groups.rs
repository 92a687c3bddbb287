//! Remembers which groups of servers are down. Under an `on_unavailable` fallback, requests for the
//! keys of such a group skip their `wait`. Requests for the keys of healthy groups must still wait.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use redlock_core::__private::KeyExt;
use redlock_core::{Config, Guards, Key, LockError};

use super::access::Access;
use super::unavailable::has_no_majority;

/// The state of each group by its name, as the requests of one layer have seen it.
///
/// The map is empty if there is only one group, because the layer's `Incidents` already track its
/// outage. The map is also empty during a resharding, when any key may be locked in two groups.
pub(super) struct Groups(BTreeMap<String, GroupState>);

#[derive(Default)]
pub(super) struct GroupState {
    is_down: AtomicBool,
}

impl Groups {
    pub(super) fn new(config: &Config) -> Self {
        if config.groups().count() == 1 || config.previous().next().is_some() {
            return Self(BTreeMap::new());
        }
        Self(config.groups().map(|(name, _)| (name.to_owned(), GroupState::default())).collect())
    }

    /// Returns the state of the group that has all of these keys. `None` if the lock may span
    /// groups, or if no states are kept.
    pub(super) fn of(&self, config: &Config, keys: &[Key], access: Access) -> Option<&GroupState> {
        // The slots of a semaphore or a read-write lock are spread over the groups.
        if self.0.is_empty() || access != Access::Exclusive {
            return None;
        }
        let name = config.group_of(keys.first()?).ok()?;
        let aliases = keys.iter().filter_map(Key::alias);
        if keys.iter().chain(aliases).any(|key| config.group_of(key).ok() != Some(name)) {
            return None;
        }
        self.0.get(name)
    }
}

impl GroupState {
    /// Returns true if a request has found no majority in this group, and no request has got a lock
    /// there since.
    pub(super) fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    pub(super) fn observe(&self, acquired: &Result<Guards, LockError>) {
        match acquired {
            Ok(_) => self.is_down.store(false, Ordering::Relaxed),
            Err(error) if has_no_majority(error) => self.is_down.store(true, Ordering::Relaxed),
            // Other errors don't show whether the group is up. For example, a key that this process
            // holds is denied without asking the servers.
            Err(_) => {}
        }
    }
}
