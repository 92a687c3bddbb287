//! Counts *overdue* requests: those that nobody has finished within [`MIN_AGE`], so that somebody
//! has to reconcile them. `Attempt::is_overdue` has the rule. The count is published as a gauge.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::RecordStore;
use super::cleanup::EveryMinute;
use super::readable::{Damage, Readable};
use crate::metric::emit;
use crate::records::id::RecordId;
use crate::store_call::in_time;

/// The age at which an in-progress record counts as overdue. By then, its handler has usually ended
/// and its client has retried.
const MIN_AGE: Duration = Duration::from_mins(15);

/// The maximum number of in-progress records that one count reads from a store, oldest first.
const LIMIT: usize = 10_000;

/// The overdue requests of each store in this process. The map keeps their ids, so that a request
/// is counted once even if two stores use the same table.
static BY_STORE: Mutex<BTreeMap<u64, Vec<RecordId>>> = Mutex::new(BTreeMap::new());

/// Periodically counts the overdue requests of a store. The clones of the store share one
/// `Overdue`.
#[derive(Debug, Default)]
pub(crate) struct Overdue {
    schedule: Mutex<EveryMinute>,
    first: Arc<Mutex<FirstCount>>,
    store_key: Arc<StoreKey>,
    /// The damaged records that the last count has found. They are remembered so that the next
    /// count warns only if it finds different damage.
    damage: Arc<Mutex<Option<Damage>>>,
}

/// The schedule for repeating the first count of overdue requests until it succeeds. That count may
/// fail, because after a crash the store may come back later than this process.
#[derive(Debug, Default)]
struct FirstCount {
    has_succeeded: bool,
    tries: u32,
    next: Option<Instant>,
}

impl FirstCount {
    /// Returns whether to try the first count now. The pause between two tries begins at one second
    /// and doubles, to spare an overloaded store.
    fn is_due(&mut self) -> bool {
        if self.has_succeeded || self.next.is_some_and(|next| Instant::now() < next) {
            return false;
        }
        self.next = Some(Instant::now() + Duration::from_secs(1 << self.tries));
        self.tries = (self.tries + 1).min(6);
        true
    }
}

/// The key of one store in [`BY_STORE`].
#[derive(Debug)]
struct StoreKey(u64);

impl Overdue {
    /// Starts a background task that counts the overdue requests, at most once a minute.
    ///
    /// The first count starts at once instead of after a minute. This method is called only by
    /// lookups in the store, so otherwise a process that gets no request after its first minute
    /// would never count.
    pub(crate) fn count_if_due(&self, store: &(impl RecordStore + Clone)) {
        let mut schedule = self.schedule.lock();
        if self.first.lock().is_due() {
            schedule.next = Some(Instant::now());
        }
        schedule.start_if_due(|| {
            let store = store.clone();
            let store_key = Arc::clone(&self.store_key);
            let known_damage = Arc::clone(&self.damage);
            let first = Arc::clone(&self.first);
            async move {
                match Readable::of(in_time(store.unfinished(LIMIT)).await) {
                    Ok(Readable { attempts, damage }) => {
                        first.lock().has_succeeded = true;
                        if mem::replace(&mut *known_damage.lock(), damage.clone()) != damage {
                            damage.iter().for_each(Damage::warn);
                        }
                        let old = attempts.iter().filter(|(_, it)| it.is_overdue(MIN_AGE));
                        store_key.publish(old.map(|(id, _)| *id).collect());
                    }
                    // The error is logged only at the level DEBUG, because the requests that fail
                    // during an outage of the store already log a warning.
                    Err(error) => {
                        tracing::debug!(%error, "the store could not list its unfinished requests")
                    }
                }
                Ok(())
            }
        });
    }
}

impl StoreKey {
    /// Replaces the overdue requests of this store, sets the gauge to the total of all stores, and
    /// warns if that total has grown.
    fn publish(&self, overdue: Vec<RecordId>) {
        let count = |stores: &BTreeMap<_, Vec<_>>| {
            stores.values().flatten().collect::<BTreeSet<&RecordId>>().len()
        };
        let mut stores = BY_STORE.lock();
        let before = count(&stores);
        stores.insert(self.0, overdue);
        let requests = count(&stores);
        drop(stores);
        emit!(gauge!("redlock_idempotency_unfinished").set(requests as f64));
        if requests > before {
            tracing::warn!(
                requests,
                "requests were interrupted more than 15 minutes ago, and no retry has finished \
                 them: list them with `redlock records list`"
            );
        }
    }
}

impl Default for StoreKey {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

impl Drop for StoreKey {
    fn drop(&mut self) {
        BY_STORE.lock().remove(&self.0);
    }
}
