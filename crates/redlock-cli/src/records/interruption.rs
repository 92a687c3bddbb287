//! Catches the signals that end `settle`. The command then stops between two records, so that it
//! can report each record that it has settled.
//!
//! A write to a full pipe blocks the command's thread, which then never acts on a signal. So a
//! watchdog thread ends the process if the process is still running long after a signal.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{io, mem, process, thread};

use rustix::process::Signal;
use signal_hook::flag::{register_conditional_default, register_usize};

use super::reference::Name;
use crate::failure::Failure;
use crate::ignored::is_ignored;
use crate::report::print_message;

/// Signals within this time count as one. If `redlock` runs under the program `timeout`, a single
/// Ctrl-C arrives twice: from the terminal, and from `timeout`.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(2);

/// The time after a signal to finish the current record and print the results. It is longer than
/// the wait for a store that does not answer.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The time that the watchdog allows for its own messages.
const MESSAGE_WAIT: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The state that the command shares with its signal handlers and its watchdog.
#[derive(Clone, Default)]
pub(super) struct Interruption {
    /// The number of the latest signal, or 0.
    received: Arc<AtomicUsize>,
    /// Whether the next Ctrl-C ends the process at once.
    ends_at_ctrl_c: Arc<AtomicBool>,
    settled: Arc<Mutex<Vec<Name>>>,
}

impl Interruption {
    /// Catches the signals from now on, except those that the caller of `redlock` ignores.
    pub(super) fn catch() -> io::Result<Self> {
        let shared = Self::default();
        for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
            // If the system does not tell which signals are ignored, assume that only HUP is.
            // Catching HUP would end a command that was started with `nohup`.
            if !is_ignored(signal).unwrap_or(signal == Signal::HUP) {
                let number = signal.as_raw();
                register_usize(
                    number,
                    Arc::clone(&shared.received),
                    number.unsigned_abs() as usize,
                )?;
                if signal == Signal::INT {
                    register_conditional_default(number, Arc::clone(&shared.ends_at_ctrl_c))?;
                }
            }
        }
        let watchdog = shared.clone();
        thread::Builder::new().spawn(move || watchdog.end_if_stuck())?;
        Ok(shared)
    }

    pub(super) fn signal(&self) -> Option<i32> {
        self.received.load(Ordering::SeqCst).try_into().ok().filter(|signal| *signal != 0)
    }

    pub(super) fn add_settled(&self, record: Name) {
        self.settled.lock().unwrap_or_else(PoisonError::into_inner).push(record);
    }

    /// Names the settled records on standard error. Call it if the results that were printed on
    /// standard output may not have reached the user.
    pub(super) fn print_settled(&self) {
        let settled = mem::take(&mut *self.settled.lock().unwrap_or_else(PoisonError::into_inner));
        for record in settled {
            print_message(&format!("{record} is settled"));
        }
    }

    /// Waits for a signal, and ends the process by that signal if it still runs after
    /// [`GRACE_PERIOD`].
    fn end_if_stuck(self) {
        let ended = loop {
            match self.signal() {
                Some(signal) => break Failure::of_signal(signal),
                None => thread::sleep(POLL_INTERVAL),
            }
        };
        thread::sleep(DUPLICATE_WINDOW);
        self.ends_at_ctrl_c.store(true, Ordering::SeqCst);
        thread::sleep(GRACE_PERIOD - DUPLICATE_WINDOW);
        // Print on another thread, because standard error may be the same full pipe as standard
        // output, and would block the watchdog too.
        let _printing = thread::Builder::new().spawn(move || {
            self.print_settled();
            print_message(&format!(
                "stopped {GRACE_PERIOD:?} after a signal, without a complete report. `redlock \
                 records list` shows what is left"
            ));
        });
        thread::sleep(MESSAGE_WAIT);
        ended.raise();
        process::exit(ended.code.into());
    }
}
