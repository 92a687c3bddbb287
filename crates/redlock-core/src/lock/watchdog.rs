//! The *watchdog thread*, which renews leases while the application blocks its runtime. It also
//! renews the [keys that are kept after a shutdown](super::closing), and ends [waits for votes that
//! last too long](crate::node::round::limit). The thread's name is `redlock-standby`.
//!
//! A handler that blocks its thread can also block the [renewer](super::renewal_schedule), or the
//! task that drives a connection. The lock would then expire while the handler still works. So the
//! watchdog thread has its own runtime and its own connections, on which it renews any lease whose
//! renewal is overdue. For example, the renewer renews a lease of 10 s after about 3 s. If no
//! renewal is confirmed after about 5 s, the watchdog thread sends one. Like the renewer, it sets
//! the key again if the only server of a group has lost its data.
//!
//! Acquisitions never use the watchdog thread's connections, because a release has to follow its
//! acquisition on the same connection. A release uses them only to [follow a
//! renewal](super::late_reclaims) that may arrive late.
//!
//! The watchdog thread connects as soon as this process holds its first lock with renewal, and
//! stays connected. Connecting only when a renewal is overdue could fail, because by then the
//! server may accept no more clients, or the process may have no file descriptor left. As an
//! exception, it [connects later](crate::node::lane::watchdog_delay) to a server that is slow to
//! accept connections.

use std::mem::DropGuard;
use std::mem::replace;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::runtime::{Builder, Handle};
use tokio::sync::Notify;

use crate::clock::sleep_until;
use crate::lock::renewal_schedule::Renewer;
use crate::lock::timers::yield_if_behind;
use crate::node::Node;
use crate::node::round::limit::RoundLimit;
use crate::panic::{caught, restarted};
use crate::tasks::reporter;

/// How long the watchdog thread pauses before it starts again after a panic, such as one in the
/// application's `Clock`.
const PAUSE_AFTER_PANIC: Duration = Duration::from_millis(10);

/// How long the watchdog thread pauses after it has failed to create a runtime.
const PAUSE_WITHOUT_RUNTIME: Duration = Duration::from_secs(1);

/// Where the watchdog runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchdogMode {
    /// The watchdog does not run, because the locks are in the memory of the application, and not
    /// on servers.
    Nowhere,
    OwnThread,
    /// The watchdog runs as a task on the caller's runtime. Simulations need this mode, because
    /// their virtual time belongs to that runtime.
    #[cfg(feature = "test-util")]
    CallersRuntime,
}

#[derive(Debug)]
pub(crate) struct Watchdog {
    mode: WatchdogMode,
    is_started: AtomicBool,
    is_closed: AtomicBool,
    /// Notified when the watchdog thread has to wake up sooner.
    sooner: Notify,
    round_limit: Arc<RoundLimit>,
    /// The servers to which the watchdog thread connects before a renewal is overdue.
    nodes: Vec<Weak<dyn Node>>,
    /// True once the watchdog thread has to connect to the servers. The first lock with renewal
    /// sets it.
    is_needed: AtomicBool,
}

impl Watchdog {
    pub(crate) fn new(
        mode: WatchdogMode,
        round_limit: Arc<RoundLimit>,
        nodes: Vec<Weak<dyn Node>>,
    ) -> Self {
        Self {
            mode,
            is_started: AtomicBool::default(),
            is_closed: AtomicBool::default(),
            sooner: Notify::new(),
            round_limit,
            nodes,
            is_needed: AtomicBool::default(),
        }
    }

    /// Makes the watchdog thread connect to the servers. Call it for each lock that has renewal
    /// turned on.
    pub(crate) fn connect(&self) {
        if !self.is_needed.load(Ordering::Relaxed) && !self.is_needed.swap(true, Ordering::AcqRel) {
            self.sooner.notify_one();
        }
    }

    /// Makes the watchdog thread check its timers and the kept keys.
    pub(super) fn wake_up(&self) {
        self.sooner.notify_one();
    }

    /// Tells the watchdog thread to exit.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.sooner.notify_one();
    }
}

/// Starts the watchdog thread, unless it is running already.
pub(crate) fn start_watchdog(renewer: &Arc<Renewer>) {
    let Watchdog { mode, is_started, .. } = &renewer.watchdog;
    if is_started.load(Ordering::Relaxed) || is_started.swap(true, Ordering::Relaxed) {
        return;
    }
    match mode {
        WatchdogMode::Nowhere => {}
        WatchdogMode::OwnThread => {
            // A forked child would lack this thread, so forks have to be detected from now on.
            renewer.tasks.watch_forks();
            let thread = thread::Builder::new().name("redlock-standby".into());
            let on_thread = Arc::clone(renewer);
            if let Err(error) = thread.spawn(move || run(&on_thread)) {
                run_on_callers_runtime(renewer);
                log_failure(&error);
            }
        }
        #[cfg(feature = "test-util")]
        WatchdogMode::CallersRuntime => run_on_callers_runtime(renewer),
    }
}

fn log_failure(error: &io::Error) {
    reporter::error!(
        %error,
        "can't start the thread for overdue renewals; a handler that blocks its thread may lose its lock, or keep \
         other requests waiting"
    );
}

/// Runs the watchdog as a task on the caller's runtime, instead of on its own thread. If that
/// runtime ends, the next request starts the watchdog again.
fn run_on_callers_runtime(renewer: &Arc<Renewer>) {
    let renewer = DropGuard::new(Arc::clone(renewer), |renewer| {
        renewer.watchdog.is_started.store(false, Ordering::Relaxed);
    });
    if let Ok(runtime) = Handle::try_current() {
        runtime.spawn(async move {
            restarted("the standby", || run_watchdog(&renewer)).await;
        });
    }
}

/// The body of the watchdog thread: runs the watchdog until it is closed, with a new runtime after
/// each panic. The watchdog's connections end with their runtime.
fn run(renewer: &Arc<Renewer>) {
    reporter::queue_reports_of_this_thread();
    let mut is_logged = false;
    while !renewer.watchdog.is_closed.load(Ordering::Acquire) {
        let runtime = match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => {
                if !replace(&mut is_logged, true) {
                    log_failure(&error);
                }
                thread::sleep(PAUSE_WITHOUT_RUNTIME);
                continue;
            }
        };
        let ended = runtime.block_on(caught("the standby", run_watchdog(renewer)));
        // Don't wait for blocking tasks: one may be reading a file on a network file system that
        // hangs.
        runtime.shutdown_background();
        if ended.is_err() {
            thread::sleep(PAUSE_AFTER_PANIC);
        }
    }
}

async fn run_watchdog(renewer: &Arc<Renewer>) {
    let watchdog = &renewer.watchdog;
    let mut renewals = FuturesUnordered::new();
    let mut kept_keys = FuturesUnordered::new();
    let mut is_connected = false;
    let end_long_waits = watchdog.round_limit.enforce();
    tokio::pin!(end_long_waits);
    while !watchdog.is_closed.load(Ordering::Acquire) {
        if watchdog.is_needed.load(Ordering::Acquire) && !replace(&mut is_connected, true) {
            watchdog
                .nodes
                .iter()
                .filter_map(Weak::upgrade)
                .for_each(|node| node.connect_watchdog(Arc::<Renewer>::downgrade(renewer)));
        }
        let to_renew = renewer.kept_keys.take_to_renew().into_iter();
        kept_keys.extend(to_renew.map(|key| caught("a renewal", key.renew())));
        for lock in renewer.overdue() {
            // Announce an expired lease here, because the renewer's task is blocked or has ended.
            if !lock.notice_end()
                && let Some(renewal) = lock.renew_on_watchdog()
            {
                renewals.push(caught("a renewal", renewal));
            }
            renewer.reschedule_overdue(&lock);
        }
        // Read all answers that have arrived. Each iteration of this loop may add many renewals,
        // and the `select!` below reads only one answer.
        while renewals.next().now_or_never().flatten().is_some() {}
        let wakes_at = renewer.plan_watchdog();
        yield_if_behind(&*renewer.clock, wakes_at).await;
        tokio::select! {
            biased;
            () = watchdog.sooner.notified() => {}
            () = &mut end_long_waits => {}
            Some(_) = kept_keys.next() => {}
            Some(_) = renewals.next() => {}
            // The timer comes last. With many locks it may always have elapsed, and would then
            // starve the branches after it.
            () = sleep_until(&*renewer.clock, wakes_at) => {}
        }
    }
}
