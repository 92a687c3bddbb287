//! A separate process for a test that uses or measures what all threads of a process share: the
//! log, signals, the memory, or the list of threads.

use std::{env, thread};

use super::environment::{clean_command, inherited_settings};

/// Set in the process that [`own_process!`](crate::own_process) starts.
const VARIABLE: &str = "REDLOCK_TEST_OWN_PROCESS";

/// Continues the test in a process that runs no other test. It has to be the first statement of the
/// test.
///
/// The test program starts itself again with [`clean_command`]. cargo-nextest gives each test a
/// process anyway, so there this only happens if the shell has settings to remove.
#[macro_export]
macro_rules! own_process {
    () => {
        if $crate::testkit::passed_in_own_process() {
            return;
        }
    };
}

/// Whether this process runs one test only, and without the settings of the shell.
pub(crate) fn is_own_process() -> bool {
    let mode = env::var("NEXTEST_EXECUTION_MODE");
    let is_alone = mode.is_ok_and(|mode| mode == "process-per-test");
    env::var_os(VARIABLE).is_some() || is_alone && inherited_settings().next().is_none()
}

/// Runs the current test in a new process, unless this process is its own already.
#[doc(hidden)]
#[must_use]
pub fn passed_in_own_process() -> bool {
    if is_own_process() {
        return false;
    }
    let thread = thread::current();
    let test = thread.name().expect("the thread of a test has the name of the test");
    let mut command = clean_command(env::current_exe().unwrap());
    let output =
        command.args([test, "--exact", "--include-ignored"]).env(VARIABLE, "1").output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|out| String::from_utf8_lossy(out));
    assert!(output.status.success() && stdout.contains(" 1 passed"), "{stdout}{stderr}");
    true
}
