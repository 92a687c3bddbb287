//! The schedule of a store's background tasks, which delete expired records and count overdue
//! requests. Each runs once a minute, but only while the store gets requests.

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::BoxError;

const INTERVAL: Duration = Duration::from_secs(60);

/// A periodic task and its schedule, which the clones of a store share. Dropping it aborts the
/// task.
#[derive(Debug, Default)]
pub(crate) struct EveryMinute {
    pub(crate) next: Option<Instant>,
    pub(crate) task: JoinSet<()>,
}

impl EveryMinute {
    /// Runs `work` in a task, unless the last task began less than a minute ago or is still
    /// running. The first task is due a minute after the first call of this method, unless the
    /// owner has set `next` to another time.
    pub(crate) fn start_if_due<F>(&mut self, work: impl FnOnce() -> F)
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let now = Instant::now();
        if now < *self.next.get_or_insert(now + INTERVAL) {
            return;
        }
        self.next = Some(now + INTERVAL);
        while self.task.try_join_next().is_some() {}
        let Ok(runtime) = Handle::try_current() else { return };
        if self.task.is_empty() {
            let works = work();
            let task = async {
                if let Err(error) = works.await {
                    tracing::warn!(
                        %error,
                        "the store could not delete its expired records, and tries again in a \
                         minute"
                    );
                }
            };
            self.task.spawn_on(task, &runtime);
        }
    }
}
