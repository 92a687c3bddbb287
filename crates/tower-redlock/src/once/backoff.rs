//! The delay that an error asks for before the next call.
//!
//! The delay is one second longer than the time for which the trouble has lasted. A consumer that
//! obeys it waits for 1, 2, 4 and 8 seconds, and so on, although nothing counts its deliveries. So
//! an outage does not use up the deliveries that a queue allows.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::records::RecordId;

/// The shortest `retry_after`, so that a consumer which follows it does not retry in a busy loop.
pub(super) const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_mins(5);

/// A failure that comes this long after the previous one begins a new [`Streak`].
const QUIET_TIME: Duration = MAX_DELAY.saturating_mul(2);

/// The most keys whose failures are remembered. If more keys fail, the cause is probably common to
/// all, and the streak of the whole `Once` covers it.
const MAX_KEYS: usize = 1024;

/// Returns the delay for trouble that has lasted for `lasted`.
pub(super) fn delay_after(lasted: Duration) -> Duration {
    lasted.saturating_add(MIN_DELAY).min(MAX_DELAY)
}

/// Remembers since when calls fail, for those failures that leave no record with a time.
#[derive(Default)]
pub(super) struct Backoff(Mutex<Streaks>);

#[derive(Default)]
struct Streaks {
    /// The failures of all keys since the latest success. In an outage, each delivery of a message
    /// may go to another process, so no process would see that key fail twice.
    of_all: Option<Streak>,
    /// The failures of each key, because the successes of a busy worker keep ending `of_all`.
    by_key: HashMap<RecordId, Streak>,
}

/// Failures that follow each other.
#[derive(Clone, Copy)]
struct Streak {
    first: Instant,
    latest: Instant,
}

impl Streak {
    fn is_recent(&self, now: Instant) -> bool {
        now - self.latest < QUIET_TIME
    }

    /// Returns the streak after a failure at `now`.
    fn extended(streak: Option<Self>, now: Instant) -> Self {
        let recent = streak.filter(|streak| streak.is_recent(now));
        Self { first: recent.map_or(now, |streak| streak.first), latest: now }
    }
}

impl Backoff {
    /// Notes a failure, and returns the delay before the next call.
    pub(super) fn failed(&self, id: RecordId) -> Duration {
        let mut streaks = self.0.lock();
        let now = Instant::now();
        let of_all = Streak::extended(streaks.of_all, now);
        let of_key = Streak::extended(streaks.by_key.remove(&id), now);
        streaks.of_all = Some(of_all);
        if streaks.by_key.len() >= MAX_KEYS {
            streaks.by_key.retain(|_, streak| streak.is_recent(now));
        }
        if streaks.by_key.len() < MAX_KEYS {
            streaks.by_key.insert(id, of_key);
        }
        delay_after(now - of_all.first.min(of_key.first))
    }

    pub(super) fn succeeded(&self, id: &RecordId) {
        let mut streaks = self.0.lock();
        streaks.of_all = None;
        if !streaks.by_key.is_empty() {
            streaks.by_key.remove(id);
        }
    }
}
