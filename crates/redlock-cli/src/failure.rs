//! Failed commands, and their exit codes.

use std::env::args_os;
use std::ffi::OsStr;
use std::{io, process};

use clap::error::{ContextKind, ContextValue};
use redlock_core::status::ServerAnswer;
use redlock_core::{ErrorKind, LockError};
use rustix::process::Signal;

/// An argument is not valid (`EX_USAGE`).
pub(crate) const USAGE: u8 = 64;
/// An id is not that of an unfinished request (`EX_DATAERR`).
pub(crate) const NO_REQUEST: u8 = 65;
/// The key of `redlock once` was interrupted (`EX_DATAERR`).
pub(crate) const INTERRUPTED: u8 = 65;
/// No majority of the lock servers votes (`EX_UNAVAILABLE`).
pub(crate) const UNAVAILABLE: u8 = 69;
/// The lock was lost, and the command was stopped (`EX_SOFTWARE`).
pub(crate) const LOST: u8 = 70;
/// The operating system reported an error (`EX_OSERR`).
pub(crate) const OS_ERROR: u8 = 71;
/// The key is locked (`EX_TEMPFAIL`).
pub(crate) const LOCKED: u8 = 75;
/// The command can't be executed. A shell uses the same code.
const NOT_EXECUTABLE: u8 = 126;
/// The command does not exist. A shell uses the same code.
const NOT_FOUND: u8 = 127;

/// Appended to an error in which an argument was replaced with `***`.
const HIDDEN: &str = "\n\nThe argument is shown as *** because it may be part of a URL with a password. \
                      Write --servers URL,URL,URL without spaces, and use %20 for a space in a password.";

/// The reason why `redlock` did not do its work.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    /// Printed on standard error, unless it is empty.
    pub(crate) message: String,
    /// The signal that ended the command.
    signal: Option<Signal>,
}

impl Failure {
    pub(crate) fn new(code: u8, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), signal: None }
    }

    /// The failure for a signal that ended the command, or that `redlock` received before the
    /// command started.
    pub(crate) fn of_signal(signal: i32) -> Self {
        // A shell also reports a signal as 128 plus its number.
        let code = u8::try_from(128 + signal).unwrap_or(u8::MAX);
        // Only these three signals are raised again by `raise`. Other signals would make `redlock`
        // dump core, or can't be sent to it.
        let ends = [Signal::HUP, Signal::INT, Signal::TERM];
        let signal = ends.into_iter().find(|end| end.as_raw() == signal);
        Self { signal, ..Self::new(code, "") }
    }

    /// Ends this process with the same signal that ended the command, if any. Otherwise a shell
    /// would continue its script after Ctrl-C, and systemd would count a stopped unit as failed.
    pub(crate) fn raise(&self) {
        // The system does not end the first process of a container (process ID 1) by a signal that
        // this process sends to itself. So in that case `redlock` just exits with its exit code.
        if process::id() == 1 {
            return;
        }
        if let Some(signal) = self.signal {
            let _ended = signal_hook::low_level::emulate_default_handler(signal.as_raw());
        }
    }

    /// The failure of a program that `redlock run` can't start.
    pub(crate) fn of_start(program: &OsStr, error: &io::Error) -> Self {
        let code = match error.kind() {
            io::ErrorKind::NotFound => NOT_FOUND,
            _ => NOT_EXECUTABLE,
        };
        let program = program.to_string_lossy();
        // The program's name may be a server URL with a password, if the user forgot `--servers`.
        let program = if program.contains("://") { "***" } else { &*program };
        Self::new(code, format!("can't run `{program}`: {error}"))
    }

    /// The failure for arguments that `clap` refuses.
    pub(crate) fn of_arguments(mut error: clap::Error) -> Self {
        let has_url = args_os().any(|argument| argument.to_string_lossy().contains("://"));
        let hint = if has_url { hide_text(&mut error) } else { "" };
        let message = error.to_string();
        Self::new(USAGE, format!("{}{hint}", message.trim_start_matches("error: ").trim_end()))
    }
}

/// Hides the argument that an error quotes. The shell splits a URL at a space, so the argument may
/// be part of a password. Returns a hint for the user if the argument is unknown.
fn hide_text(error: &mut clap::Error) -> &'static str {
    let (repeated, hint) = match error.kind() {
        clap::error::ErrorKind::UnknownArgument => (ContextKind::InvalidArg, HIDDEN),
        clap::error::ErrorKind::InvalidSubcommand => (ContextKind::InvalidSubcommand, HIDDEN),
        _ => (ContextKind::InvalidValue, ""),
    };
    if matches!(error.get(repeated), Some(ContextValue::String(text)) if !text.is_empty()) {
        error.insert(repeated, ContextValue::String("***".into()));
        // A suggestion may quote the argument too.
        error.insert(ContextKind::Suggested, ContextValue::None);
    }
    hint
}

impl From<LockError> for Failure {
    fn from(error: LockError) -> Self {
        Self::from(&error)
    }
}

impl From<&LockError> for Failure {
    fn from(error: &LockError) -> Self {
        let code = match error.kind() {
            ErrorKind::Contended => LOCKED,
            ErrorKind::Invalid => USAGE,
            ErrorKind::Lost => LOST,
            _ => UNAVAILABLE,
        };
        Self::new(code, describe(error))
    }
}

/// Returns the message of an error. If servers have only missed their deadline, the library suspects
/// the runtime of the application. Here the likely cause is that the deadline of `redlock` does not
/// grow for a slow server.
pub(crate) fn describe(error: &LockError) -> String {
    let servers = error.servers();
    let is_any_late = servers.iter().any(|report| report.answer == ServerAnswer::TimedOut);
    let has_other_cause = servers
        .iter()
        .any(|report| !matches!(report.answer, ServerAnswer::TimedOut | ServerAnswer::NoAnswer));
    if error.kind() != ErrorKind::Unavailable || !is_any_late || has_other_cause {
        return error.to_string();
    }
    let problem = if servers.len() == 1 {
        "the server did not vote"
    } else {
        "no majority of the servers voted"
    };
    let reports: Vec<String> = servers.iter().map(ToString::to_string).collect();
    format!(
        "{problem}; if `redlock doctor` finds no problem, set a longer --server-deadline ({})",
        reports.join("; ")
    )
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::new(OS_ERROR, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use redlock_core::testing::Cluster;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn servers_that_answer_too_late_lead_to_the_option_for_their_deadline() {
        for servers in [1, 3] {
            let cluster = Cluster::new(servers);
            let redlock = cluster.redlock();
            redlock.health().await.unwrap();
            cluster.servers().for_each(|server| server.pause());

            let failure = Failure::from(redlock.try_lock("report").await.unwrap_err());

            assert_eq!(failure.code, UNAVAILABLE);
            assert!(failure.message.contains("--server-deadline"), "{}", failure.message);
            assert!(!failure.message.contains("own_thread"), "{}", failure.message);
        }
    }

    #[test]
    fn a_system_error_is_71_unless_the_command_did_not_start() {
        let missing = io::Error::from(io::ErrorKind::NotFound);
        assert_eq!(Failure::of_start(OsStr::new("report"), &missing).code, NOT_FOUND);
        assert_eq!(Failure::from(missing).code, OS_ERROR);
    }
}
