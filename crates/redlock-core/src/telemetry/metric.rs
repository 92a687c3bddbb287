//! The metrics of locks. Each has the name of the lock as the label `lock`.

use std::sync::OnceLock;

use metrics::{Key, Label, Level, Metadata, with_recorder};
use tokio::time::Instant;

use crate::tasks::reporter;

/// The label `lock` of locks without a name. Prometheus drops labels that are empty.
const UNNAMED: &str = "unnamed";

static METADATA: Metadata<'static> =
    Metadata::new(module_path!(), Level::INFO, Some(module_path!()));

/// A counter, gauge or histogram.
#[derive(Debug)]
pub(super) struct Metric {
    name: &'static str,
    /// A second label. Empty if there is none.
    label: &'static str,
    keys: OnceLock<Box<KnownKey>>,
}

/// The key for one combination of label values, in a list of all that were used.
///
/// The macros of `metrics` allocate whenever a label is not a literal, so keys are created once. The list
/// only grows, because it can then be read without a mutex. The number of names in the program bounds it.
#[derive(Debug)]
struct KnownKey {
    value: &'static str,
    lock: &'static str,
    key: Key,
    next: OnceLock<Box<Self>>,
}

impl Metric {
    pub(super) const fn new(name: &'static str, label: &'static str) -> Self {
        Self { name, label, keys: OnceLock::new() }
    }

    /// Counts an event. `value` is the value of the second label.
    pub(super) fn count(&'static self, value: &'static str, lock: &'static str) {
        let key = self.key(value, lock);
        reporter::record(move || {
            with_recorder(|recorder| recorder.register_counter(key, &METADATA)).increment(1)
        });
    }

    pub(super) fn increment(&'static self, lock: &'static str) {
        let key = self.key("", lock);
        reporter::record(move || {
            with_recorder(|recorder| recorder.register_gauge(key, &METADATA)).increment(1)
        });
    }

    pub(super) fn decrement(&'static self, lock: &'static str) {
        let key = self.key("", lock);
        reporter::record(move || {
            with_recorder(|recorder| recorder.register_gauge(key, &METADATA)).decrement(1)
        });
    }

    /// Records the time since `since`.
    pub(super) fn record(&'static self, since: Instant, lock: &'static str) {
        let key = self.key("", lock);
        let time = since.elapsed();
        reporter::record(move || {
            with_recorder(|recorder| recorder.register_histogram(key, &METADATA)).record(time)
        });
    }

    fn key(&'static self, value: &'static str, lock: &'static str) -> &'static Key {
        let mut next = &self.keys;
        loop {
            let known = next.get_or_init(|| Box::new(self.new_key(value, lock)));
            if known.value == value && known.lock == lock {
                return &known.key;
            }
            next = &known.next;
        }
    }

    fn new_key(&self, value: &'static str, lock: &'static str) -> KnownKey {
        let shown = if lock.is_empty() { UNNAMED } else { lock };
        let mut labels = vec![Label::from_static_parts("lock", shown)];
        if !self.label.is_empty() {
            labels.push(Label::from_static_parts(self.label, value));
        }
        KnownKey { value, lock, key: Key::from_parts(self.name, labels), next: OnceLock::new() }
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
        let shown = keys().map(ToString::to_string);
        assert_eq!(
            shown,
            [
                "Key(locks, [lock = unnamed, outcome = acquired])",
                "Key(locks, [lock = payments, outcome = acquired])",
                "Key(locks, [lock = payments, outcome = closed])",
            ]
        );
        for (first, second) in keys().into_iter().zip(keys()) {
            assert!(std::ptr::eq(first, second), "{first} was created again");
        }
    }
}
