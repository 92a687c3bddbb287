//! Sends the last releases when a runtime ends, because the process may exit right afterwards.
//!
//! When a runtime ends, it drops the tasks ([drivers](super::driver)) of its lanes, even if they
//! still have releases to send. That happens, for example, when `main` returns right after a guard
//! was dropped. Each such lane then starts a new driver on a separate thread, which sends the
//! remaining releases. With `own_thread`, no new driver is needed, because the drivers run on the
//! library's own thread. In both cases, the ending runtime waits up to [`SHUTDOWN_GRACE`] for the
//! releases.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::spawn;
use tokio::sync::SetOnce;
use tokio::time::timeout;

use super::Lane;
use super::driver::Driver;
use super::link::Connector;
use crate::node::Node;
use crate::tasks::{TaskRuntime, reporter, run_on_thread};

/// The *grace period*: the total time that all lanes of a [`Redlock`](crate::Redlock) get to send
/// their last releases.
pub(crate) const SHUTDOWN_GRACE: Duration = Duration::from_millis(250);

/// Divides the grace period among the lanes of a [`Redlock`](crate::Redlock), so that together they
/// delay the end of a runtime by at most [`SHUTDOWN_GRACE`].
#[derive(Debug, Default)]
pub(crate) struct ShutdownGrace(Mutex<GraceState>);

#[derive(Debug, Default)]
struct GraceState {
    /// The number of lanes that have a driver.
    driven: u32,
    /// The end of the grace period. The first lane that has releases to send sets it.
    until: Option<Instant>,
}

impl GraceState {
    /// Returns the end of the grace period, and starts the period if none is running.
    fn end(&mut self, now: Instant) -> Instant {
        // Ignore a grace period that is long over: it was for the shutdown of another runtime.
        let until = self.until.filter(|until| now < *until + SHUTDOWN_GRACE);
        *self.until.insert(until.unwrap_or(now + SHUTDOWN_GRACE))
    }
}

impl ShutdownGrace {
    /// Returns the share of the remaining grace period that one lane may use. The time is divided
    /// because a runtime drops its drivers one after the other, so that one silent server could
    /// otherwise use up the time of all lanes.
    fn share(&self) -> Duration {
        let now = Instant::now();
        let mut state = self.0.lock();
        state.end(now).saturating_duration_since(now) / state.driven.max(1)
    }
}

/// The state that one lane needs to send its last releases.
#[derive(Debug, Default)]
pub(crate) struct LaneShutdown {
    /// The grace period that all lanes share. It is `None` for a lane that sends nothing after its
    /// runtime has ended: the lane of a simulated server, and the watchdog's lane.
    grace: Option<Arc<ShutdownGrace>>,
    /// The id of the latest driver that `flush_in_background` has started. `wait_for_flush` takes
    /// the id, and waits for that driver.
    flushing: Mutex<Option<u64>>,
}

impl LaneShutdown {
    pub(crate) fn new(grace: &Arc<ShutdownGrace>) -> Self {
        Self { grace: Some(Arc::clone(grace)), flushing: Mutex::default() }
    }

    pub(crate) fn driver_started(&self) {
        if let Some(grace) = &self.grace {
            grace.0.lock().driven += 1;
        }
    }

    /// Resets the grace period, so that the next shutdown gets all of it.
    ///
    /// A driver calls this when it first runs, and not when it is created: a runtime that has shut
    /// down still accepts new drivers and drops them at once, and each of these drivers would get a
    /// new grace period.
    pub(crate) fn renew(&self) {
        if let Some(grace) = &self.grace {
            grace.0.lock().until = None;
        }
    }

    pub(crate) fn driver_ended(&self) {
        if let Some(grace) = &self.grace {
            let mut state = grace.0.lock();
            state.driven = state.driven.saturating_sub(1);
        }
    }
}

impl<C: Connector> Lane<C> {
    /// Sends the remaining releases on a separate thread, for a caller that is outside of any
    /// runtime. This method does not wait for the thread. `wait_for_flush` does that when the last
    /// `Redlock` handle or guard is dropped.
    pub(crate) fn flush_in_background(self: &Arc<Self>) {
        self.shutdown.renew();
        if let Some(driver_id) = self.flush() {
            // Keep the larger id, because another thread may have started a later driver by now.
            let mut last = self.shutdown.flushing.lock();
            *last = (*last).max(Some(driver_id));
        }
    }

    /// Sends the remaining releases on a separate thread, and waits for that thread for at most the
    /// lane's share of [`SHUTDOWN_GRACE`]. This blocks the calling thread, which is acceptable
    /// because its runtime is shutting down.
    pub(crate) fn flush_and_wait(self: &Arc<Self>) {
        let Some(grace) = &self.shutdown.grace else { return };
        let share = grace.share();
        if let Some(driver_id) = self.flush() {
            self.mailbox.wait_for_driver(driver_id, share);
        }
    }

    /// Blocks until the thread that `flush_in_background` started has sent its releases, for at
    /// most the lane's share of [`SHUTDOWN_GRACE`].
    pub(crate) fn wait_for_flush(&self) {
        let driver_id = self.shutdown.flushing.lock().take();
        if let (Some(driver_id), Some(grace)) = (driver_id, &self.shutdown.grace) {
            self.mailbox.wait_for_driver(driver_id, grace.share());
        }
    }

    /// Runs a driver on a thread until everything is sent, for [`SHUTDOWN_GRACE`] at most. Returns
    /// the id of that driver, or `None` if no driver was started.
    fn flush(self: &Arc<Self>) -> Option<u64> {
        if self.shutdown.grace.is_none() || self.tasks.is_forked() {
            return None;
        }
        let driver = Driver::for_flush(self)?;
        let driver_id = driver.driver_id;
        let lane = Arc::clone(self);
        let send = || async move {
            lane.mailbox.allow_flush(SHUTDOWN_GRACE);
            spawn(driver.run());
            let all_sent = async {
                // Loop, because callers on another runtime may enqueue further commands, which this
                // driver has to send as long as it is registered. Once `retire_driver` succeeds,
                // this thread's runtime ends without polling the driver again, so the driver can't
                // replace the waker of its successor in the mailbox.
                while !lane.mailbox.retire_driver() {
                    lane.mailbox.drained().await;
                }
            };
            if timeout(SHUTDOWN_GRACE, all_sent).await.is_err() {
                reporter::debug!(
                    server = %lane.address,
                    "not all keys were released before the shutdown; they stay until they expire"
                );
            }
        };
        run_on_thread("redlock-release", send).ok().map(|()| driver_id)
    }
}

impl TaskRuntime {
    /// With `own_thread`, makes the shutdown of the caller's runtime wait until the library's own
    /// thread has sent the last releases, for [`SHUTDOWN_GRACE`] at most. The wait is needed
    /// because the process may exit right after the runtime has ended.
    ///
    /// This method spawns a task that owns a [`LastReleases`], which blocks when the runtime drops
    /// the task.
    pub(crate) fn delay_runtime_end(
        &self,
        nodes: impl FnOnce() -> Vec<Arc<dyn Node>>,
        closing: &Arc<SetOnce<()>>,
    ) {
        let Some(own) = &self.own else { return };
        if own.is_awaited.load(Ordering::Relaxed) || closing.initialized() {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };
        if !own.is_awaited.swap(true, Ordering::AcqRel) {
            let mut last = LastReleases { tasks: self.clone(), nodes: nodes() };
            let closing = Arc::clone(closing);
            runtime.spawn(async move {
                closing.wait().await;
                let drained = join_all(last.nodes.iter().map(|node| node.drained()));
                let _sent_or_late = timeout(SHUTDOWN_GRACE, drained).await;
                // The wait for the releases is over, so remove the nodes. Otherwise dropping `last`
                // would wait for them again, and block this runtime.
                last.nodes.clear();
            });
        }
    }

    /// With `own_thread`, blocks until the last releases are sent, for [`SHUTDOWN_GRACE`] at most,
    /// if the application's runtime has ended or is shutting down. Does nothing while that runtime
    /// is still running, because the task of `delay_runtime_end` will wait for the releases.
    pub(crate) fn wait_for_releases(&self, nodes: impl FnOnce() -> Vec<Arc<dyn Node>>) {
        if let Some(own) = &self.own
            && !own.is_awaited.load(Ordering::Acquire)
        {
            drop(LastReleases { tasks: self.clone(), nodes: nodes() });
        }
    }
}

/// When dropped, blocks the thread until `nodes` have sent their last releases, for
/// [`SHUTDOWN_GRACE`] at most.
struct LastReleases {
    tasks: TaskRuntime,
    nodes: Vec<Arc<dyn Node>>,
}

impl Drop for LastReleases {
    fn drop(&mut self) {
        let Some(own) = &self.tasks.own else { return };
        own.is_awaited.store(false, Ordering::Release);
        // Don't wait in a forked child, which may have inherited mutexes in the locked state.
        if !self.tasks.is_forked() {
            let end = Instant::now() + SHUTDOWN_GRACE;
            for node in &self.nodes {
                node.wait_until_drained(end);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_share_the_shutdown_grace_and_the_last_one_gets_the_rest() {
        assert_eq!(ShutdownGrace::default().share(), SHUTDOWN_GRACE);

        let grace = Arc::new(ShutdownGrace::default());
        let lane = LaneShutdown::new(&grace);
        (0..3).for_each(|_| lane.driver_started());

        // Use a grace period of hours, because on a busy machine this test could take longer than
        // `SHUTDOWN_GRACE`.
        let hour = Duration::from_hours(1);
        grace.0.lock().until = Some(Instant::now() + 3 * hour);
        let first = grace.share();
        assert!(first <= hour, "{first:?}");

        lane.driver_ended();
        lane.driver_ended();
        let last = grace.share();
        assert!(last > 2 * hour, "{last:?}");
    }

    #[test]
    fn the_shutdown_grace_is_renewed_when_another_runtime_runs_a_driver() {
        let grace = Arc::new(ShutdownGrace::default());
        let lane = LaneShutdown::new(&grace);

        lane.driver_started();
        grace.0.lock().until = Some(Instant::now());
        lane.driver_ended();
        lane.driver_started();

        assert_eq!(
            grace.share(),
            Duration::ZERO,
            "each guard of a runtime that ends starts a driver"
        );

        lane.renew();
        assert!(grace.share() > Duration::ZERO);

        grace.0.lock().until = Instant::now().checked_sub(SHUTDOWN_GRACE);
        assert!(grace.share() > Duration::ZERO, "another runtime ended long ago");
    }
}
