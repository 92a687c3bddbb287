//! Chooses the runtime for the background tasks of a `Redlock`: its connections, renewals and
//! timers. This page also lists all threads and tasks of the crate.
//!
//! A `Redlock` with one server usually adds only one thread to the process, the watchdog thread.
//! The tasks run on the runtime of the caller that first needs them. If `own_thread` is set, they
//! run on the thread `redlock` instead. Below, *closing* means a call of `shutdown`, or that the
//! last clone of the `Redlock` and its last guard are dropped.
//!
//! # Threads
//!
//! - **`redlock-standby`** (`lock/watchdog.rs`) is the watchdog thread, which renews leases while
//!   the application's runtime is blocked. The first request for a lock starts it. It ends when the
//!   last `Redlock` and guard are dropped.
//! - **`redlock`** (this file) runs the background tasks of a `Redlock`. `Redlock::new` starts it
//!   if `own_thread` is set. It ends when its last task and handle are dropped.
//! - **`redlock-cluster`** (`client/primary/cluster/check.rs`) confirms which cluster node owns the
//!   hash slot of the locks. The first connection to a Redis Cluster starts it. It ends once there
//!   has been no such connection for 3 s.
//! - **`redlock-lookup`** (`client/lookup/mod.rs`) resolves one host name, for a new connection, or
//!   to check that the host name still leads to the address of an open connection. It ends when the
//!   resolver answers, even if its caller has given up before.
//! - **`redlock-release`** (`node/lane/shutdown.rs`) sends the remaining releases of a lane (the
//!   queue and the connection to one server) when the runtime of that lane shuts down. It ends with
//!   the last reply, or after 250 ms.
//! - **`redlock-report`** (`tasks/reporter.rs`) calls the log subscriber or the metrics recorder
//!   for one of the threads above. The first event or metric of that thread starts it, and it ends
//!   with that thread.
//!
//! # Tasks
//!
//! - **The driver of a lane** (`node/lane/mod.rs`) owns the lane's connection. The first command or
//!   the supervisor starts it. It ends at closing, after the last release. If keys are still
//!   renewed after closing because their work may still run, the driver ends only when their guards
//!   are dropped.
//! - **The supervisor** (started in `lock/context.rs`) ends quarantines, and reads the states of
//!   the servers at intervals. These reads also remove expired eviction-proof copies of locks. In
//!   the default mode, `Redlock::new` or the first request starts it. It ends at closing.
//! - **The renewer** (`lock/renewal_schedule.rs`) renews leases, and announces their loss. The
//!   first lock starts it, and it ends at closing. If its runtime ends before closing, another
//!   runtime that has locks takes over the renewals.
//! - **The release of a long list** (`guards.rs`) runs when a `Guards` with more than 512 locks is
//!   dropped, and releases them in chunks. It ends with the last answer. If its runtime shuts down
//!   earlier, the remaining locks are released all at once.
//! - **The watcher** (`node/redis/watcher.rs`) receives one server's notifications that a key has
//!   changed. The first request that waits for a key on that server starts it. It ends at closing,
//!   and closes its connection after a minute without waiting requests.
//! - **The wait for the last releases** (`node/lane/shutdown.rs`) delays the shutdown of the
//!   application's runtime until the last releases are sent. It exists only with `own_thread`, and
//!   the first request starts it. It ends at most 250 ms after closing, or at most 250 ms after the
//!   application's runtime has begun to shut down.
//! - **The read of a file** (`config/server/file.rs`) reads a password or a certificate for a new
//!   connection, on tokio's blocking pool. It ends when the file is read.
//! - **The driver of a `SharedConnection`** (`client/shared/mod.rs`) owns the connection of
//!   `RedisRecords`. The first call starts it, and it ends when the store is dropped.

pub(crate) mod reporter;
pub(crate) mod yielding;

use std::sync::atomic::AtomicBool;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::{io, thread};

use forkguard::Guard as ForkGuard;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Where the background tasks of a `Redlock` run: on the runtime of the caller that needs them, or
/// on a dedicated thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskRuntime {
    pub(crate) own: Option<Arc<OwnThread>>,
    /// Detects whether this process is a fork of the process that started the first task. It holds
    /// `None` if the system can't report forks.
    fork_guard: Arc<OnceLock<Option<ForkGuard>>>,
}

/// The thread `redlock` with its runtime, which is used if `own_thread` is set. The thread ends
/// when this value is dropped, which happens once no task and no handle refers to it.
#[derive(Debug)]
pub(crate) struct OwnThread {
    runtime: Handle,
    /// True while a task exists on the application's runtime that delays the shutdown of that
    /// runtime until the last releases are sent.
    pub(crate) is_awaited: AtomicBool,
    _ends_on_drop: oneshot::Sender<()>,
}

impl TaskRuntime {
    /// Starts a thread for the tasks. If the system refuses to start the thread, the tasks run on
    /// the runtimes of the callers.
    pub(crate) fn on_own_thread() -> Self {
        let own = OwnThread::start().inspect_err(|error| {
            reporter::error!(%error, "can't start the thread of the lock service; its tasks run on the caller's \
                runtime");
        });
        let tasks = Self { own: own.ok(), ..Self::default() };
        tasks.watch_forks();
        tasks
    }

    /// True if this process was forked from the process that runs the tasks. The child then lacks
    /// the threads of these tasks, and must not use their connections. Comparing process ids would
    /// work too, but would cost a system call for each lock.
    pub(crate) fn is_forked(&self) -> bool {
        let fork_guard = self.fork_guard.get().and_then(Option::as_ref);
        fork_guard.is_some_and(|fork_guard| fork_guard.clone().detected_fork())
    }

    /// Records that the tasks run in this process, so that `is_forked` can recognize a child of it.
    pub(crate) fn watch_forks(&self) {
        self.fork_guard.get_or_init(|| ForkGuard::try_new().ok());
    }

    /// Returns the runtime for a new task. Returns `None` if the caller is in no runtime, or in a
    /// forked child process.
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

/// Runs `work` on a new thread with its own runtime. When `work` returns, the thread ends, and the
/// tasks that `work` has spawned are dropped.
pub(crate) fn run_on_thread<F: Future>(
    name: &str,
    work: impl FnOnce() -> F + Send + 'static,
) -> io::Result<()> {
    let run = move || {
        reporter::queue_reports_of_this_thread();
        // Build the runtime on the new thread. Otherwise a failed `spawn` would drop it on the
        // caller's thread, and dropping a runtime in async code panics.
        let runtime = match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => {
                return reporter::error!(%error, "can't create the runtime for a thread of the lock service");
            }
        };
        runtime.block_on(async { work().await });
        // Don't wait for blocking tasks: the read of a file may hang on a network file system.
        runtime.shutdown_background();
    };
    thread::Builder::new().name(name.into()).spawn(run).map(drop)
}
