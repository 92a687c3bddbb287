//! The runtime for the tasks of a lock service: its connections, renewals and timers.
//!
//! A service on one server usually has one extra thread, the standby. The tasks run on the runtime
//! that first needs them, or on the thread `redlock` with `own_thread`. *Closing* is `close`,
//! `shutdown`, or the drop of the last `Redlock` and guard.
//!
//! | thread or task | job | started by | ended by |
//! |---|---|---|---|
//! | thread `redlock-standby` | renews leases while the runtime is blocked | the first request for a lock (`lock/standby.rs`) | the drop of the last `Redlock` and guard |
//! | thread `redlock` | runs the tasks of the core | `Redlock::new` with `own_thread` (`tasks/mod.rs`) | the drop of its last task and handle |
//! | thread `redlock-cluster` | confirms the owner of the slot | the first connection to a cluster (`client/primary/cluster/check.rs`) | 3 s without such a connection |
//! | thread `redlock-lookup` | resolves one host name | a connection, or the check of its name (`client/lookup/mod.rs`) | the answer of the resolver, even if its caller has given up |
//! | thread `redlock-release` | sends the last releases of a lane | the end of the lane's runtime (`node/lane/shutdown.rs`) | the last reply, or 250 ms |
//! | thread `redlock-report` | calls the subscriber or the recorder | the first event or metric of one of the threads above (`tasks/reporter.rs`) | the end of that thread |
//! | driver of a lane | owns one connection | the first command, or the opener (`node/lane/mod.rs`) | closing, after the last release; while kept keys are renewed, the drop of their guards |
//! | opener | reads the states of servers, which also sweeps ended entries, and ends quarantines | `Redlock::new` or the first request, in the default mode (`lock/context.rs`) | closing |
//! | renewer | renews leases, and announces their loss | the first lock (`lock/renewal_schedule.rs`) | closing; if its runtime ends, another runtime with locks continues it |
//! | watcher | receives the notifications of one server | the first request that waits for a key there (`node/redis/watcher.rs`) | closing; its connection also ends after a minute without waiters |
//! | last releases | delays the end of the application's runtime | the first request with `own_thread` (`node/lane/shutdown.rs`) | closing or the end of that runtime, plus at most 250 ms |
//! | read of a file | reads a password or a certificate on tokio's blocking pool | a new connection (`config/server/file.rs`) | the end of the read |
//! | driver of a `SharedConnection` | owns the connection of `RedisRecords` | the first call (`client/shared/mod.rs`) | the drop of the store |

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
/// thread of their own.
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
    /// Starts a thread for the tasks. If the system refuses one, the tasks run on the runtimes of
    /// the callers.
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
