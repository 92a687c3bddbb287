//! The timers of all held locks, in two sorted queues: one for the renewer, and one for the
//! watchdog thread.
//!
//! One queue can't serve both, because they handle the same lock at different times. For example,
//! while a renewal is in flight, the renewer has nothing to do until the lease ends, but the
//! watchdog thread has to send its own renewal long before that.
//!
//! Most locks are released long before their first timer, so sorting each new lock at once would be
//! wasted work. A new lock is inserted into the two queues only when one of the queues is read,
//! which happens at the lock's first timer at the latest.

use std::collections::BTreeMap;
use std::mem::replace;
use std::sync::Arc;

use slab::Slab;
use tokio::task::yield_now;

use crate::clock::{Clock, Moment};
use crate::lock::held::{HeldLock, LockTimers};

/// The largest number of timers that the renewer or the watchdog thread handles before it reads
/// answers and lets other tasks run. This many renewals fill one batch of commands.
const TIMERS_PER_TURN: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Timers {
    /// The locks that were added since one of the queues was last read.
    unsorted: Slab<Arc<HeldLock>>,
    due: TimerQueue,
    overdue: TimerQueue,
}

impl Timers {
    /// Replaces the timers of a lock. The caller still has a reference to the lock, so removing the
    /// lock from the queues never runs its destructor.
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

    /// Returns the renewer's queue, sorted by [`LockTimers::due`]. It has all locks that are held,
    /// or whose release is deferred until the end of `min_hold`.
    pub(super) fn due(&mut self) -> &TimerQueue {
        self.sort();
        &self.due
    }

    /// Returns the watchdog thread's queue, sorted by [`LockTimers::overdue`]. It has the locks
    /// that need renewal.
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

/// Locks, sorted by the time of one of their timers, and then by their id.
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

    /// The first [`TIMERS_PER_TURN`] locks, whether or not their timers have elapsed.
    pub(super) fn upcoming(&self) -> impl Iterator<Item = &Arc<HeldLock>> {
        self.locks().take(TIMERS_PER_TURN)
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
/// fail at once, without waiting for I/O. A loop that is behind on its timers would then never
/// yield its thread, and the tasks that have to reconnect to the servers could not run on that
/// thread.
pub(super) async fn yield_if_behind(clock: &dyn Clock, next: Moment) {
    if next <= clock.now() {
        yield_now().await;
    }
}
