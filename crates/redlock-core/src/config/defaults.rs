//! The settings that are copied unchanged from the builder into the configuration, and their
//! defaults.

use std::time::Duration;

use crate::config::{Backoff, Checks, Safety, WakeUp};
use crate::protocol::ring::RingScheme;

pub(crate) const DEFAULT_MAX_READERS: u32 = 32;
pub(super) const DEFAULT_MAX_TTL: Duration = Duration::from_secs(30);

/// Each setting is documented at its method of [`ConfigBuilder`](crate::config::ConfigBuilder).
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) pool_size: usize,
    pub(crate) drift_factor: f64,
    pub(crate) max_retry: u32,
    pub(crate) retry_interval: Backoff,
    pub(crate) reconnection_interval: Backoff,
    pub(crate) ring: RingScheme,
    pub(crate) max_waiters: usize,
    pub(crate) max_readers: u32,
    pub(crate) safety: Safety,
    pub(crate) epoch: u32,
    pub(crate) fleet: Option<String>,
    pub(crate) durable: bool,
    pub(crate) wake_up: WakeUp,
    pub(crate) max_clock_skew: Option<Duration>,
    pub(crate) own_thread: bool,
    pub(crate) checks: Checks,
}

impl Default for Settings {
    fn default() -> Self {
        let between = |base, cap| Backoff {
            base: Duration::from_millis(base),
            cap: Duration::from_millis(cap),
        };
        Self {
            pool_size: 1,
            drift_factor: 0.01,
            max_retry: 3,
            retry_interval: between(50, 3_000),
            reconnection_interval: between(100, 750),
            ring: RingScheme::default(),
            max_waiters: 1024,
            max_readers: DEFAULT_MAX_READERS,
            safety: Safety::default(),
            epoch: 0,
            fleet: None,
            durable: false,
            wake_up: WakeUp::default(),
            max_clock_skew: None,
            own_thread: false,
            checks: Checks::default(),
        }
    }
}
