//! Decides when a long scenario reports its progress.

use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Progress {
    pub(crate) silent_since: Instant,
}

impl Progress {
    /// Returns a line to print, if one is due.
    pub(crate) fn line(&mut self, runs: u64, now: Instant) -> Option<String> {
        (now.duration_since(self.silent_since) >= INTERVAL).then(|| {
            self.silent_since = now;
            format!("{runs} runs have passed so far")
        })
    }
}
