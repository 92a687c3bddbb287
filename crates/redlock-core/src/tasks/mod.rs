//! The runtime for the tasks of a lock service: its connections, renewals and timers.
//!
//! A service on one server usually has one extra thread, the standby. The tasks run on the runtime
//! that first needs them, or on the thread `redlock` with `own_thread`. *Closing* is
//! `shutdown`, or the drop of the last `Redlock` and guard.
//!
//! # Threads
//!
//! - **`redlock-standby`** (`lock/watchdog.rs`) renews leases while the runtime is blocked. The
//!   first request for a lock starts it. It ends when the last `Redlock` and guard are dropped.
//! - **`redlock`** (this file) runs the tasks of the core. `Redlock::new` starts it if `own_thread`
//!   is set. It ends when its last task and handle are dropped.
//! - **`redlock-cluster`** (`client/primary/cluster/check.rs`) confirms which node owns the hash
//!   slot. The first connection to a cluster starts it. It ends after 3 s without such a
//!   connection.
//! - **`redlock-lookup`** (`client/lookup/mod.rs`) resolves one host name, for a new connection or
//!   for the check of a connection's name. It ends when the resolver answers, even if its caller
//!   has given up before.
//! - **`redlock-release`** (`node/lane/shutdown.rs`) sends the last releases of a lane when the
//!   lane's runtime ends. It ends with the last reply, or after 250 ms.
//! - **`redlock-report`** (`tasks/reporter.rs`) calls the log subscriber or the metrics recorder
//!   for one of the threads above. The first event or metric of that thread starts it, and it ends
//!   with that thread.
//!
//! # Tasks
//!
//! - **The driver of a lane** (`node/lane/mod.rs`) owns the lane's connection. The first command or
//!   the opener starts it. It ends at closing, after the last release. If keys of running work are
//!   still renewed then, it ends when their guards are dropped.
//! - **The opener** (`lock/context.rs`) reads the states of servers, which also removes expired
//!   entries, and ends quarantines. In the default mode, `Redlock::new` or the first request starts
//!   it. It ends at closing.
//! - **The renewer** (`lock/renewal_schedule.rs`) renews leases, and announces their loss. The
//!   first lock starts it, and it ends at closing. If its runtime ends before closing, another
//!   runtime that has locks takes over the renewals.
//! - **The release of a long list** (`guards.rs`) releases more than 512 guards that were dropped
//!   together. It ends with the last answer. If its runtime ends before, the rest is released at once.
//! - **The watcher** (`node/redis/watcher.rs`) receives the notifications of one server. The first
//!   request that waits for a key on that server starts it. It ends at closing, and closes its
//!   connection after a minute without waiting requests.
//! - **The wait for the last releases** (`node/lane/shutdown.rs`) delays the end of the
//!   application's runtime. With `own_thread`, the first request starts it. It ends at most 250 ms
//!   after closing, or after that runtime has begun to shut down.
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

/// Where the tasks of a lock service run: on the runtime of the caller that needs them, or on a
/// dedicated thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskRuntime {
    pub(crate) own: Option<Arc<OwnThread>>,
    /// Detects whether this process is a fork of the process that started the first task. It holds
    /// `None` if the system can't report forks.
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

    /// Whether this process was forked from the one that runs the tasks. The child then lacks their
    /// threads, and must not use their connections. Comparing process ids would work too, but would
    /// cost a system call for each lock.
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

/// Runs `work` on a new thread with a runtime. Tasks that it spawns end with it.
pub(crate) fn run_on_thread<F: Future>(
    name: &str,
    work: impl FnOnce() -> F + Send + 'static,
) -> io::Result<()> {
    let run = move || {
        reporter::detach_this_thread();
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
