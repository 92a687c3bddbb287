//! Finds an earlier run of a scheduled job during a quarantine.
//!
//! A server in quarantine rejects every attempt without saying whether it has the key. If another
//! machine has run the job, its key can expire before the quarantine ends. A machine that only
//! waited for the end of the quarantine would then find the key free, and run the job again. So a
//! waiting machine reads the key after each attempt, and skips the job if it finds a lock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::error::LockError;
use crate::key::Key;
use crate::lock::context::Context;
use crate::report::{ServerAnswer, ServerReport};

/// A key that has existed for this long counts as a real lock. Other waiting machines also set the
/// key when they make an attempt, but release it a moment later when that attempt fails.
const MIN_LOCK_AGE: Duration = Duration::from_secs(1);

/// A lock that was found during a quarantine.
#[derive(Debug)]
pub(super) struct Sighting {
    holder: Arc<str>,
    remaining: Duration,
    /// True if a majority of the servers has the key with this holder. If not, either the other
    /// servers have lost the key, or the holder never got the lock.
    is_on_majority: bool,
}

impl Sighting {
    pub(super) fn into_error(self) -> LockError {
        let Self { holder, remaining, is_on_majority } = self;
        if is_on_majority {
            LockError::held(Some(holder), Some(remaining))
        } else {
            LockError::skipped(format_args!(
                "most lock servers may have lost their data, and the remaining servers show the key locked by {holder}"
            ))
        }
    }
}

/// The reads of a job's key during a quarantine.
#[derive(Debug, Default)]
pub(super) struct Sightings {
    /// The longest remaining TTL that was read for each key, server and holder. A later read shows
    /// the key's age: for example, if the TTL has fallen from 9 s to 7 s, the key has existed for
    /// at least 2 s.
    longest: HashMap<(Key, String, Arc<str>), Duration>,
}

impl Sightings {
    /// Reads `keys`, which are the key of the job or the keys of all its slots. If all of them are
    /// locked, returns one of those locks. `attempt` is the error of an attempt that has just
    /// failed because of a quarantine.
    pub(super) async fn look(
        &mut self,
        keys: &[Key],
        attempt: &LockError,
        context: &Context,
    ) -> Option<Sighting> {
        let read = join_all(keys.iter().map(|key| context.inspect(key))).await;
        let found = keys.iter().zip(&read).map(|(key, read)| {
            let servers = read.as_ref().map_or_else(LockError::servers, |read| &read.servers);
            self.find(key, servers, attempt)
        });
        // Collect into a `Vec` first, so that `find` records every key. Collecting straight into an
        // `Option` would stop at the first free key.
        let found: Vec<_> = found.collect();
        let all: Vec<_> = found.into_iter().collect::<Option<_>>()?;
        all.into_iter().min_by_key(|sighting| sighting.is_on_majority)
    }

    fn find(
        &mut self,
        key: &Key,
        servers: &[ServerReport],
        attempt: &LockError,
    ) -> Option<Sighting> {
        let held = servers.iter().filter_map(|report| {
            let (holder, remaining) = report.lock()?;
            Some((&report.server, holder, remaining))
        });
        let locks = held.clone().filter_map(|(server, holder, remaining)| {
            let sighting = (key.clone(), server.clone(), Arc::clone(holder));
            let longest = self.longest.entry(sighting).or_default();
            *longest = remaining.max(*longest);
            let has_lasted = longest.saturating_sub(remaining) >= MIN_LOCK_AGE;
            let copies = held.clone().filter(|(_, other, _)| *other == holder).count();
            let is_on_majority = copies > servers.len() / 2;
            // A key counts as a lock once it has lasted for `MIN_LOCK_AGE`. It counts at once if
            // its holder has a majority and `server` is in quarantine. A server in quarantine
            // accepts no attempts, so its key can't be left over from a failed attempt.
            let is_lock = has_lasted || (is_on_majority && is_quarantined(server, attempt));
            is_lock.then(|| Sighting { holder: Arc::clone(holder), remaining, is_on_majority })
        });
        locks.max_by_key(|sighting| sighting.is_on_majority)
    }
}

fn is_quarantined(server: &str, attempt: &LockError) -> bool {
    attempt.servers().iter().any(|report| {
        report.server == server && matches!(report.answer, ServerAnswer::Quarantined { .. })
    })
}
