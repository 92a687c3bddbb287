//! The timers of all held locks, in the order in which the renewer and the standby need them.
//!
//! One order can't serve both. While a renewal is in flight, the renewer has nothing to do until
//! the lease ends, but the standby has to step in long before.
//!
//! Most locks are released long before their first timer. So a new lock is sorted into the two
//! orders only when one of them is read, which happens at its first timer at the latest.

use std::collections::BTreeMap;
use std::mem::replace;
use std::sync::Arc;

use slab::Slab;
use tokio::task::yield_now;

use crate::clock::{Clock, Moment};
use crate::lock::held::{HeldLock, LockTimers};

/// The largest number of timers that the renewer or the standby handles before it reads answers and
/// lets other tasks run. Their renewals fill one batch.
const TIMERS_PER_TURN: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Timers {
    /// The locks that were added since one of the queues was last read.
    unsorted: Slab<Arc<HeldLock>>,
    due: TimerQueue,
    overdue: TimerQueue,
}

impl Timers {
    /// Replaces the timers of a lock. The caller still has a reference to the lock, so removing its
    /// timers never runs its destructor.
    pub(super) fn set(&mut self, lock: &Arc<HeldLock>, new: LockTimers) {
        let mut entry = lock.entry.lock();
        let old = replace(&mut entry.timers, new);
        if let Some(index) = entry.unsorted_at {
            if new.due.is_none() {
                entry.unsorted_at = None;
                self.unsorted.try_remove(index);
            }
        } else if old.due.is_none() && new.due.is_some() {
            entry.unsorted_at = Some(self.unsorted.insert(Arc::clone(lock)));
        } else {
            self.due.replace(lock, old.due, new.due);
            self.overdue.replace(lock, old.overdue, new.overdue);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unsorted.is_empty() && self.due.0.is_empty()
    }

    /// The locks that are held, or whose release was put off, by [`LockTimers::due`].
    pub(super) fn due(&mut self) -> &TimerQueue {
        self.sort();
        &self.due
    }

    /// The locks that are renewed, by [`LockTimers::overdue`].
    pub(super) fn overdue(&mut self) -> &TimerQueue {
        self.sort();
        &self.overdue
    }

    fn sort(&mut self) {
        for lock in self.unsorted.drain() {
            let mut entry = lock.entry.lock();
            entry.unsorted_at = None;
            self.due.replace(&lock, None, entry.timers.due);
            self.overdue.replace(&lock, None, entry.timers.overdue);
        }
    }
}

/// Locks by the time of one of their timers, and by their id.
#[derive(Debug, Default)]
pub(super) struct TimerQueue(BTreeMap<(Moment, u64), Arc<HeldLock>>);

impl TimerQueue {
    pub(super) fn locks(&self) -> impl Iterator<Item = &Arc<HeldLock>> {
        self.0.values()
    }

    /// The time of the earliest timer, or `NEVER`.
    pub(super) fn earliest(&self) -> Moment {
        self.0.first_key_value().map_or(Moment::NEVER, |((time, _), _)| *time)
    }

    /// The first [`TIMERS_PER_TURN`] locks whose timers have elapsed. They stay in the queue.
    pub(super) fn elapsed(&self, now: Moment) -> Vec<Arc<HeldLock>> {
        let elapsed = self.0.range(..=(now, u64::MAX));
        elapsed.take(TIMERS_PER_TURN).map(|(_, lock)| Arc::clone(lock)).collect()
    }

    fn replace(&mut self, lock: &Arc<HeldLock>, old: Option<Moment>, new: Option<Moment>) {
        if old == new {
            return;
        }
        if let Some(old) = old {
            self.0.remove(&(old, lock.id));
        }
        if let Some(new) = new {
            self.0.insert((new, lock.id), Arc::clone(lock));
        }
    }
}

/// Lets other tasks and I/O run if the `next` timer has elapsed already. During an outage, renewals
/// are refused without any wait. A loop that is behind its timers would then never leave its
/// thread, on which the lanes have to reconnect.
pub(super) async fn yield_if_behind(clock: &dyn Clock, next: Moment) {
    if next <= clock.now() {
        yield_now().await;
    }
}
