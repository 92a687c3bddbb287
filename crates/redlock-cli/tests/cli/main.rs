//! The `redlock` CLI on real servers.
#![allow(clippy::unwrap_used, clippy::expect_used, missing_docs)]

mod background;
mod causes;
mod cluster;
mod config_file;
mod deployment;
mod doctor_procedures;
mod empty_options;
mod exclusion;
mod exit_codes;
mod first_process;
mod group_names;
mod help;
mod keys;
mod killed;
mod lingering;
mod logins;
mod long_holds;
mod lost_data;
mod memory;
mod missing_prefix;
mod moves;
mod once;
mod passwords;
mod prefixes;
mod printed_jobs;
#[cfg(feature = "sql")]
mod records;
mod reports;
mod scheduled_jobs;
mod sessions;
mod signals;
mod skipped_runs;

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use redlock_tests::{Fleet, HANG, clean_command, eventually};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

/// [`HANG`] as the value of `--wait` or `--timeout`.
const WAIT: &str = "5m";

/// This deadline is a claim: a lock that is not released would last longer.
const RELEASED: Duration = Duration::from_secs(5);

/// The server deadline of locks that a test holds itself. `redlock` has the same.
const DEADLINE: Duration = Duration::from_secs(4);

/// A password of servers. No output may contain it.
const SECRET: &str = "s3cret";

/// `redlock` with the servers of `fleet` in the plain mode, which can use new servers at once.
fn redlock(fleet: &Fleet, arguments: &[&str]) -> Command {
    with_servers(fleet, &[&["--safety", "plain"], arguments].concat())
}

fn with_servers(fleet: &Fleet, arguments: &[&str]) -> Command {
    // A shell ignores signals for programs in the background, and the tests may be one.
    started_by(&["env", "--default-signal=INT,HUP"], fleet, arguments)
}

/// `redlock` as another program starts it, without a terminal.
fn started_by(starter: &[&str], fleet: &Fleet, arguments: &[&str]) -> Command {
    program_started_by(env!("CARGO_BIN_EXE_redlock").as_ref(), starter, fleet, arguments)
}

fn program_started_by(
    program: &Path,
    starter: &[&str],
    fleet: &Fleet,
    arguments: &[&str],
) -> Command {
    let mut command = Command::from(clean_command(starter[0]));
    command
        .args(&starter[1..])
        .arg(program)
        .args(["--server-deadline", "4s"])
        .args(arguments)
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("REDLOCK_SERVERS", fleet.urls().join(","))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

/// A shell command in a terminal. `"$PROGRAM"` is `redlock`, whose path may have a space.
fn in_terminal(fleet: &Fleet, shell: &str) -> Command {
    // A shell ignores signals for programs in the background, and the tests may be one.
    let mut terminal = Command::from(clean_command("env"));
    terminal
        .args([
            "--default-signal=INT,HUP,TTOU",
            "script",
            "--quiet",
            "--return",
            "--command",
            shell,
            "/dev/null",
        ])
        .env("SHELL", "/bin/sh")
        .env("PROGRAM", env!("CARGO_BIN_EXE_redlock"))
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("REDLOCK_SERVERS", fleet.urls().join(","))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    terminal
}

/// The end of `redlock`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Ended {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Ended {
    fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// The exit code that a shell reports.
fn code(status: ExitStatus) -> Option<i32> {
    status.code().or_else(|| Some(128 + status.signal()?))
}

/// Runs `redlock` to its end.
async fn ended(mut command: Command) -> Ended {
    let output = timeout(HANG, command.output()).await.expect("redlock ends").unwrap();
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    assert!(!stdout.contains(SECRET) && !stderr.contains(SECRET), "{stdout}{stderr}");
    Ended { code: code(output.status), stdout, stderr }
}

/// Runs `redlock` until the servers answer in time. Each run gives them only 2 seconds for the
/// first connection.
async fn answered(command: impl Fn() -> Command) -> Ended {
    eventually(HANG, "the answers of the servers", async || {
        let ended = ended(command()).await;
        if ended.code == Some(69) { Err(ended.stderr) } else { Ok(ended) }
    })
    .await
}

/// Waits until a majority of three servers has no key. A release can miss a slow server, which then
/// keeps its key until it expires.
async fn eventually_released(fleet: &Fleet) {
    eventually(RELEASED, "the release", async || fleet.total_keys().await <= 1).await;
}

/// A `redlock run` whose command prints lines.
struct Running {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Running {
    fn start(mut command: Command) -> Self {
        let mut child = command.spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        Self { child, stdout }
    }

    /// The next line of the output. Empty at its end.
    async fn line(&mut self) -> String {
        let mut line = String::new();
        timeout(HANG, self.stdout.read_line(&mut line)).await.expect("a line").unwrap();
        line.trim_end().to_owned()
    }

    /// The next line of standard error. It is read byte by byte, so that `ended` gets the rest.
    async fn message(&mut self) -> String {
        let mut stderr = BufReader::with_capacity(1, self.child.stderr.as_mut().unwrap());
        let mut line = String::new();
        timeout(HANG, stderr.read_line(&mut line)).await.expect("a message").unwrap();
        line
    }

    fn send(&self, signal: Signal) {
        let pid = self.child.id().and_then(|pid| Pid::from_raw(pid.try_into().unwrap()));
        kill_process(pid.expect("redlock runs"), signal).unwrap();
    }

    /// Waits until `redlock` has ended, and all processes that have its output.
    async fn ended(mut self) -> Ended {
        let mut stdout = String::new();
        let mut stderr = String::new();
        let ended = async {
            let status = self.child.wait().await?;
            self.stdout.read_to_string(&mut stdout).await?;
            self.child.stderr.take().unwrap().read_to_string(&mut stderr).await?;
            Ok::<_, io::Error>(code(status))
        };
        let code = timeout(HANG, ended).await.expect("redlock and the command end").unwrap();
        Ended { code, stdout, stderr }
    }
}
