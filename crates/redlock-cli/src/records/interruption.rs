//! The signals that end `settle` between two requests, so that it can report each request that it has settled.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::Signal;
use signal_hook::flag::{register, register_conditional_default, register_usize};

use crate::ignored::is_ignored;

/// The number of the latest signal, or 0.
pub(super) struct Interruption(Arc<AtomicUsize>);

impl Interruption {
    /// Catches the signals from now on, except those that the caller of `redlock` ignores.
    pub(super) fn catch() -> io::Result<Self> {
        let received = Arc::<AtomicUsize>::default();
        for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
            // If the system does not tell, HUP stays as it is, so that `nohup` works.
            if !is_ignored(signal).unwrap_or(signal == Signal::HUP) {
                let number = signal.as_raw();
                register_usize(number, Arc::clone(&received), number.unsigned_abs() as usize)?;
                // A second Ctrl-C ends a command whose output is stuck. TERM often comes twice, as from `timeout`.
                if signal == Signal::INT {
                    let is_second = Arc::default();
                    register_conditional_default(number, Arc::clone(&is_second))?;
                    register(number, is_second)?;
                }
            }
        }
        Ok(Self(received))
    }

    pub(super) fn signal(&self) -> Option<i32> {
        self.0.load(Ordering::SeqCst).try_into().ok().filter(|signal| *signal != 0)
    }
}
