//! The timers of all held locks, in the order in which the renewer and the standby need them.
//!
//! One order can't serve both. While a renewal is in flight, the renewer has nothing to do until
//! the lease ends, but the standby has to step in long before.

use std::collections::BTreeMap;
use std::mem::replace;
use std::sync::Arc;

use tokio::task::yield_now;

use crate::clock::{Clock, Moment};
use crate::lock::held::{HeldLock, LockTimers};

/// The largest number of timers that the renewer or the standby handles before it reads answers and
/// lets other tasks run. Their renewals fill one batch.
const TIMERS_PER_TURN: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Timers {
    /// The locks that are held, or whose release was put off, by [`LockTimers::due`].
    pub(super) due: TimerQueue,
    /// The locks that are renewed, by [`LockTimers::overdue`].
    pub(super) overdue: TimerQueue,
}

impl Timers {
    /// Replaces the timers of a lock. The caller still has a reference to the lock, so removing its
    /// timers never runs its destructor.
    pub(super) fn set(&mut self, lock: &Arc<HeldLock>, new: LockTimers) {
        let old = replace(&mut *lock.timers.lock(), new);
        self.due.replace(lock, old.due, new.due);
        self.overdue.replace(lock, old.overdue, new.overdue);
    }
}

/// Locks by the time of one of their timers, and by their id.
#[derive(Debug, Default)]
pub(super) struct TimerQueue(BTreeMap<(Moment, u64), Arc<HeldLock>>);

impl TimerQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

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
