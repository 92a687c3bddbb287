//! The runtime for the tasks of a lock service: its connections, renewals and timers.

pub(crate) mod reporter;

use std::sync::atomic::AtomicBool;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::{io, thread};

use forkguard::Guard as ForkGuard;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Where the tasks of a lock service run: on the runtime of the caller that needs them, or on a thread of their
/// own.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskRuntime {
    pub(crate) own: Option<Arc<OwnThread>>,
    /// Set in the process that starts the first task. `None`: the system can't report forks.
    fork_guard: Arc<OnceLock<Option<ForkGuard>>>,
}

/// A thread with a runtime. It ends when the last task and the last handle are gone.
#[derive(Debug)]
pub(crate) struct OwnThread {
    runtime: Handle,
    /// Whether a task delays the end of the application's runtime until the last releases are sent.
    pub(crate) is_awaited: AtomicBool,
    _ends_on_drop: oneshot::Sender<()>,
}

impl TaskRuntime {
    /// Starts a thread for the tasks. If the system refuses one, the tasks run on the runtimes of the callers.
    pub(crate) fn on_own_thread() -> Self {
        let own = OwnThread::start().inspect_err(|error| {
            reporter::error!(%error, "can't start the thread of the lock service; its tasks run on the caller's \
                runtime");
        });
        let tasks = Self { own: own.ok(), ..Self::default() };
        tasks.watch_forks();
        tasks
    }

    /// Whether this process is a child of the one with the tasks. A fork copies neither threads nor the other end of a
    /// connection. The process id would show it as well, but reading that is a system call for each lock.
    pub(crate) fn is_forked(&self) -> bool {
        let fork_guard = self.fork_guard.get().and_then(Option::as_ref);
        fork_guard.is_some_and(|fork_guard| fork_guard.clone().detected_fork())
    }

    /// Records that this process has the tasks.
    pub(crate) fn watch_forks(&self) {
        self.fork_guard.get_or_init(|| ForkGuard::try_new().ok());
    }

    /// The runtime for a new task. `None`: the caller is in no runtime, or in a child process.
    pub(crate) fn runtime(&self) -> Option<Handle> {
        if self.is_forked() {
            return None;
        }
        let runtime = match &self.own {
            Some(own) => own.runtime.clone(),
            None => Handle::try_current().ok()?,
        };
        self.watch_forks();
        Some(runtime)
    }
}

impl OwnThread {
    fn start() -> io::Result<Arc<Self>> {
        let (started, runtime) = sync_channel(1);
        let (ends_on_drop, end) = oneshot::channel();
        run_on_thread("redlock", || async move {
            let _received = started.send(Handle::current());
            let _dropped = end.await;
        })?;
        Ok(Arc::new(Self {
            runtime: runtime.recv().map_err(io::Error::other)?,
            is_awaited: AtomicBool::new(false),
            _ends_on_drop: ends_on_drop,
        }))
    }
}

/// Runs `work` on a new thread with a runtime. Tasks that it spawns end with it.
pub(crate) fn run_on_thread<F: Future>(
    name: &str,
    work: impl FnOnce() -> F + Send + 'static,
) -> io::Result<()> {
    let run = move || {
        reporter::detach_this_thread();
        // Not before the thread starts. If the system refused it, a caller within a runtime could not drop this one.
        let runtime = match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => {
                return reporter::error!(%error, "can't create the runtime for a thread of the lock service");
            }
        };
        runtime.block_on(async { work().await });
        // Does not wait for reads of files, which may be on a network that hangs.
        runtime.shutdown_background();
    };
    thread::Builder::new().name(name.into()).spawn(run).map(drop)
}
