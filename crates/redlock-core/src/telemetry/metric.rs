//! The metrics of locks. Each has the name of the lock as the `lock` label.
//!
//! Each version of the `metrics` crate has its own recorder, and the library can't tell for which
//! version the application has installed one. So every value goes to the recorders of both
//! supported versions.

use std::sync::OnceLock;

use tokio::time::Instant;

use super::once::OncePerRecorder;
use crate::tasks::reporter;

/// The `lock` label of locks without a name. Prometheus drops labels that are empty.
const UNNAMED: &str = "unnamed";

/// The key of a metric in each version of `metrics`.
type Keys = (metrics::Key, metrics_0_24::Key);

/// Registers a metric with both recorders, and updates it.
macro_rules! update {
    ($keys:expr, $register:ident, $update:ident($value:expr)) => {{
        let keys = $keys;
        let value = $value;
        reporter::record(move || {
            update!(metrics, &keys.0, $register).$update(value);
            update!(metrics_0_24, &keys.1, $register).$update(value);
        });
    }};
    ($version:ident, $key:expr, $register:ident) => {{
        static METADATA: $version::Metadata<'static> =
            $version::Metadata::new(module_path!(), $version::Level::INFO, Some(module_path!()));
        $version::with_recorder(|recorder| recorder.$register($key, &METADATA))
    }};
}

/// A counter, gauge or histogram.
#[derive(Debug)]
pub(super) struct Metric {
    name: &'static str,
    /// The name of the metric's second label, beside `lock`. Empty if there is none.
    label: &'static str,
    keys: OnceLock<Box<KnownKey>>,
}

/// The cached metric key for one combination of label values, as a node of a linked list.
///
/// The macros of `metrics` allocate whenever a label is not a literal, so keys are created once.
/// Nodes are never removed, so that the list can be read without a mutex. Its length is limited by
/// the number of lock names in the program.
#[derive(Debug)]
struct KnownKey {
    value: &'static str,
    lock: &'static str,
    key: Keys,
    once: OncePerRecorder,
    next: OnceLock<Box<Self>>,
}

impl Metric {
    pub(super) const fn new(name: &'static str, label: &'static str) -> Self {
        Self { name, label, keys: OnceLock::new() }
    }

    /// Counts an event. `value` is the value of the second label.
    pub(super) fn count(&'static self, value: &'static str, lock: &'static str) {
        update!(self.key(value, lock), register_counter, increment(1));
    }

    /// Publishes a counter for each of these values of the second label, without increasing the
    /// counters.
    pub(super) fn register(&self, values: &[&'static str], lock: &'static str) {
        for value in values {
            // Don't add these metric keys to the cache. The cache is a linked list that every
            // update of the metric searches, and most of these keys are rarely used.
            update!(self.new_key(value, lock).key, register_counter, increment(0));
        }
    }

    /// Calls `publish`, unless it was already called for the lock name `lock` and the current
    /// recorder.
    pub(super) fn once_per_recorder(&'static self, lock: &'static str, publish: impl FnOnce()) {
        self.known("", lock).once.call(publish);
    }

    pub(super) fn increment(&'static self, lock: &'static str) {
        update!(self.key("", lock), register_gauge, increment(1.0));
    }

    pub(super) fn decrement(&'static self, lock: &'static str) {
        update!(self.key("", lock), register_gauge, decrement(1.0));
    }

    /// Records the time since `since`.
    pub(super) fn record(&'static self, since: Instant, lock: &'static str) {
        update!(self.key("", lock), register_histogram, record(since.elapsed()));
    }

    fn key(&'static self, value: &'static str, lock: &'static str) -> &'static Keys {
        &self.known(value, lock).key
    }

    fn known(&'static self, value: &'static str, lock: &'static str) -> &'static KnownKey {
        let mut next = &self.keys;
        loop {
            let known = next.get_or_init(|| Box::new(self.new_key(value, lock)));
            if known.value == value && known.lock == lock {
                return known;
            }
            next = &known.next;
        }
    }

    fn new_key(&self, value: &'static str, lock: &'static str) -> KnownKey {
        let shown = if lock.is_empty() { UNNAMED } else { lock };
        let mut labels = vec![("lock", shown)];
        if !self.label.is_empty() {
            labels.push((self.label, value));
        }
        let key = (
            metrics::Key::from_parts(self.name, &labels),
            metrics_0_24::Key::from_parts(self.name, &labels),
        );
        KnownKey { value, lock, key, once: OncePerRecorder::default(), next: OnceLock::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_created_once_for_each_combination_of_labels() {
        static METRIC: Metric = Metric::new("locks", "outcome");
        let combinations = [("acquired", ""), ("acquired", "payments"), ("closed", "payments")];
        let keys = || combinations.map(|(value, lock)| METRIC.key(value, lock));

        let shown = keys().map(|key| key.0.to_string());

        assert_eq!(
            shown,
            [
                "Key(locks, [lock = unnamed, outcome = acquired])",
                "Key(locks, [lock = payments, outcome = acquired])",
                "Key(locks, [lock = payments, outcome = closed])",
            ]
        );
        for (first, second) in keys().into_iter().zip(keys()) {
            assert!(std::ptr::eq(first, second), "{first:?} was created again");
        }
    }
}
