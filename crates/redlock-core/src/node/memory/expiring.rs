//! A map whose values expire.

use std::collections::HashMap;
use std::hash::Hash;

/// Values with an expiry time. Expired values are removed whenever the map has doubled in size
/// since the last removal, so that its size follows the number of live values.
#[derive(Clone, Debug)]
pub(crate) struct Expiring<K, V> {
    pub(super) entries: HashMap<K, (V, u64)>,
    sweep_at: usize,
}

impl<K, V> Default for Expiring<K, V> {
    fn default() -> Self {
        Self { entries: HashMap::new(), sweep_at: 0 }
    }
}

impl<K: Hash + Eq, V> Expiring<K, V> {
    /// True if a value that expires at `until` still exists. Like Redis, this map keeps a value for
    /// the whole of its last millisecond.
    fn is_alive(until: u64, now: u64) -> bool {
        now <= until
    }

    pub(crate) fn get(&self, key: &K, now: u64) -> Option<&V> {
        let (value, until) = self.entries.get(key)?;
        Self::is_alive(*until, now).then_some(value)
    }

    pub(crate) fn remaining(&self, key: &K, now: u64) -> Option<u64> {
        self.entries.get(key).map(|(_, until)| until.saturating_sub(now))
    }

    pub(crate) fn set(&mut self, key: K, value: V, now: u64, until: u64) {
        if self.entries.len() >= self.sweep_at {
            self.entries.retain(|_, (_, until)| Self::is_alive(*until, now));
            self.sweep_at = (2 * self.entries.len()).max(64);
        }
        self.entries.insert(key, (value, until));
    }

    pub(crate) fn remove(&mut self, key: &K) {
        self.entries.remove(key);
    }

    #[cfg(feature = "test-util")]
    pub(crate) fn iter(&self, now: u64) -> impl Iterator<Item = (&K, &V)> {
        let alive = move |(_, (_, until)): &(&K, &(V, u64))| Self::is_alive(*until, now);
        self.entries.iter().filter(alive).map(|(key, (value, _))| (key, value))
    }
}
