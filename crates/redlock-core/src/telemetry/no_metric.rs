//! Records nothing, because the `metrics` feature is off.

#![allow(clippy::unused_self, reason = "the methods are those of the real metrics")]

use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct Metric;

impl Metric {
    pub(super) const fn new(_name: &'static str, _label: &'static str) -> Self {
        Self
    }

    pub(super) fn count(&self, _value: &'static str, _lock: &'static str) {}

    pub(super) fn register(&self, _values: &[&'static str], _lock: &'static str) {}

    pub(super) fn once_per_recorder(&self, _lock: &'static str, _publish: impl FnOnce()) {}

    pub(super) fn increment(&self, _lock: &'static str) {}

    pub(super) fn decrement(&self, _lock: &'static str) {}

    pub(super) fn record(&self, _since: Instant, _lock: &'static str) {}
}
