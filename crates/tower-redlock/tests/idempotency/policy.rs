//! The policies for interrupted requests as values, so that a test can loop over them.

use std::time::Duration;

use tower_redlock::IdempotencyLayer;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    Refuse,
    RerunAtOnce,
    SafeToRepeat,
}

pub(crate) trait WithPolicy {
    fn with_policy(self, policy: Policy) -> Self;
}

impl<C> WithPolicy for IdempotencyLayer<C> {
    fn with_policy(self, policy: Policy) -> Self {
        match policy {
            Policy::Refuse => self.rerun_after(Duration::MAX),
            Policy::RerunAtOnce => self.rerun_after(Duration::ZERO),
            Policy::SafeToRepeat => self.safe_to_repeat(),
        }
    }
}
