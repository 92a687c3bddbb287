//! The signals that are passed on to the command.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use rustix::process::{Signal, kill_current_process_group};
use tokio::signal::unix::{self, SignalKind};

use crate::failure::Failure;
use crate::ignored::is_ignored;

const PASSED_ON: [Signal; 6] =
    [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2];

/// All signals that `redlock` catches from before it waits for a lock.
#[derive(Debug)]
pub(crate) struct Listeners {
    pub(super) signals: Signals,
    pub(super) suspensions: unix::Signal,
    pub(super) background_reads: unix::Signal,
}

impl Listeners {
    pub(crate) fn listen() -> io::Result<Self> {
        Ok(Self {
            signals: Signals::listen()?,
            suspensions: suspensions()?,
            background_reads: background_reads()?,
        })
    }

    /// Waits for a signal while no command runs, and returns the failure that ends `redlock`.
    pub(crate) async fn signal(&mut self) -> Failure {
        Failure::of_signal(self.signals.next().await.as_raw())
    }

    /// Awaits a step during which no command runs, unless a signal arrives first.
    pub(crate) async fn or_signal<T>(
        &mut self,
        step: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            result = step => result,
            failure = self.signal() => Err(failure),
        }
    }
}

/// The streams of the signals that are passed on.
#[derive(Debug)]
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Receives signals from now on, except those that the caller of `redlock` ignores, as `nohup`
    /// does.
    pub(crate) fn listen() -> io::Result<Self> {
        let signals = PASSED_ON.into_iter().filter(|signal| is_ignored(*signal) != Some(true));
        let listen =
            |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        signals.map(listen).collect::<io::Result<_>>().map(Self)
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let received = |(signal, stream): &mut (Signal, unix::Signal)| {
                stream.poll_recv(cx).is_ready().then_some(*signal)
            };
            self.0.iter_mut().find_map(received).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Catches TTIN from now on. The whole process group gets this signal if the command reads from the
/// terminal in the background. Uncaught, it would suspend `redlock` and stop the renewals of the
/// lock.
fn background_reads() -> io::Result<unix::Signal> {
    unix::signal(SignalKind::from_raw(Signal::TTIN.as_raw()))
}

/// Catches TSTP, the signal of Ctrl-Z, from now on. Uncaught, it would suspend `redlock` and stop
/// the renewals of the lock.
fn suspensions() -> io::Result<unix::Signal> {
    unix::signal(SignalKind::from_raw(Signal::TSTP.as_raw()))
}

/// Resumes all processes in the process group of `redlock` after Ctrl-Z. That includes the command
/// if it shares the group. It also includes the other programs of a shell pipeline, because the
/// command may be waiting for them.
pub(crate) fn resume_group() {
    let _sent = kill_current_process_group(Signal::CONT);
}
