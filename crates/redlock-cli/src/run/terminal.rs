//! Keeps a terminal from suspending `redlock` in the background while the command needs the lock.
//!
//! The whole process group gets TTOU if one of its programs changes the settings of the terminal
//! from the background, as a password prompt does. Under `stty tostop`, each write does the same.
//! If the writer catches the signal, the system repeats the write without a pause. So `redlock`
//! must not make such a write itself while it catches TTOU.

use std::future::pending;
use std::io::{self, stderr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Signal, getpgrp};
use rustix::termios::{LocalModes, tcgetattr, tcgetpgrp};
use signal_hook::flag::register_conditional_default;
use tokio::signal::unix::{self, SignalKind};

use crate::ignored::is_ignored;

/// Catches TTOU. After this value is dropped, the signal suspends `redlock` again.
#[derive(Debug)]
pub(crate) struct BackgroundWrites {
    /// `None` if the caller of `redlock` ignores TTOU. The command then has to inherit that, which
    /// a handler would prevent.
    signals: Option<unix::Signal>,
    suspends: Arc<AtomicBool>,
}

impl BackgroundWrites {
    pub(crate) fn catch() -> io::Result<Self> {
        let suspends = Arc::default();
        if ignores_ttou() {
            return Ok(Self { signals: None, suspends });
        }
        let signals = unix::signal(SignalKind::from_raw(Signal::TTOU.as_raw()))?;
        register_conditional_default(Signal::TTOU.as_raw(), Arc::clone(&suspends))?;
        Ok(Self { signals: Some(signals), suspends })
    }

    /// Waits for the next TTOU.
    pub(crate) async fn recv(&mut self) -> Option<()> {
        match &mut self.signals {
            Some(signals) => signals.recv().await,
            None => pending().await,
        }
    }
}

impl Drop for BackgroundWrites {
    fn drop(&mut self) {
        self.suspends.store(true, Ordering::SeqCst);
    }
}

/// Whether a write to standard error would cause TTOU.
pub(crate) fn refuses_messages() -> bool {
    let is_in_background = tcgetpgrp(stderr()).is_ok_and(|foreground| foreground != getpgrp());
    let modes = tcgetattr(stderr()).map(|settings| settings.local_modes);
    let has_tostop = modes.is_ok_and(|modes| modes.contains(LocalModes::TOSTOP));
    is_in_background && has_tostop && !ignores_ttou()
}

fn ignores_ttou() -> bool {
    is_ignored(Signal::TTOU) == Some(true)
}
