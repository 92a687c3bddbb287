//! The signals that ask a process to stop.

use std::future::pending;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::{CtrlBreak, CtrlC, CtrlClose, CtrlShutdown};
#[cfg(windows)]
use tokio::signal::windows::{ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown};

use crate::BoxFuture;

/// True once `serve` or [`stop_signal`] has received a signal of the operating system.
static HAS_RECEIVED_SIGNAL: AtomicBool = AtomicBool::new(false);

/// Returns true if the whole process was asked to stop, and not only one of its servers.
pub(super) fn is_process_stopping() -> bool {
    HAS_RECEIVED_SIGNAL.load(Ordering::Acquire)
}

/// Returns a future that completes when the process is asked to stop: by SIGTERM, which containers
/// and systemd send, or by ctrl-c. On Windows, the signals are ctrl-c, ctrl-break, a closed console
/// and a shutdown.
///
/// After this call, these signals no longer end the process. [`serve`](crate::serve()) listens for
/// them itself, so you need this function only to stop another server, such as tonic's, or to end
/// an endless response stream.
///
/// Other servers don't wait for a handler whose client has disconnected, so the end of `main` would
/// cancel that handler halfway. After the server has stopped, shut down in this order:
///
/// 1. Wait for the [detached handlers](crate::layer::Detached) of each layer.
/// 2. If the process runs scheduled jobs, await [`finish_jobs`](redlock_core::Redlock::finish_jobs)
///    with a timeout. Otherwise the next step would interrupt them halfway.
/// 3. Shut down the `Redlock`.
///
/// See [`docs/integrate/grpc.md#start-and-stop-the-server`] for these steps with tonic.
///
/// # Errors
///
/// Returns the error of the operating system if the signal handlers can't be installed.
///
/// # Panics
///
/// Panics if it is called outside of a tokio runtime that has I/O enabled.
#[doc = redlock_core::manual_links!("docs/integrate/grpc.md#start-and-stop-the-server")]
pub fn stop_signal() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let mut signals = Signals::new()?;
    Ok(async move { signals.next().await })
}

/// The source of a server's stop signals: the application's future, or else the signals of the
/// operating system.
pub(super) struct Stop {
    /// The application's shutdown future. `None` if there is none, or if it has completed.
    own: Option<BoxFuture<()>>,
    /// The signals of the operating system. `None` if the application has its own shutdown future.
    process: Option<Signals>,
}

impl Stop {
    pub(super) fn new(own: Option<BoxFuture<()>>) -> io::Result<Self> {
        let process = own.is_none().then(Signals::new).transpose()?;
        Ok(Self { own, process })
    }

    /// Waits for the next stop signal. The application's future completes only once, so after it
    /// has completed, this method waits forever.
    pub(super) async fn next(&mut self) {
        match (&mut self.own, &mut self.process) {
            (Some(own), _) => own.await,
            (None, Some(process)) => process.next().await,
            (None, None) => pending().await,
        }
        self.own = None;
    }
}

impl Signals {
    async fn next(&mut self) {
        self.receive().await;
        HAS_RECEIVED_SIGNAL.store(true, Ordering::Release);
    }
}

#[cfg(unix)]
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

#[cfg(unix)]
impl Signals {
    fn new() -> io::Result<Self> {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt })
    }

    async fn receive(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

#[cfg(windows)]
struct Signals {
    interrupt: CtrlC,
    stop: CtrlBreak,
    close: CtrlClose,
    shutdown: CtrlShutdown,
}

#[cfg(windows)]
impl Signals {
    fn new() -> io::Result<Self> {
        let interrupt = ctrl_c()?;
        let stop = ctrl_break()?;
        Ok(Self { interrupt, stop, close: ctrl_close()?, shutdown: ctrl_shutdown()? })
    }

    async fn receive(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.stop.recv() => {}
            _ = self.close.recv() => {}
            _ = self.shutdown.recv() => {}
        }
    }
}
