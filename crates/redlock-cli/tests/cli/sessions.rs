//! Commands and their programs that open a session of their own.

use std::fs;

use redlock_tests::{Fleet, HANG, eventually};
use rustix::process::Signal;
use tokio::io::AsyncWriteExt;

use super::killed::runs;
use super::lingering::WORKER;
use super::signals::{RUN_JOB, send};
use super::{RELEASED, Running, WAIT, answered, in_terminal, redlock};

fn start(fleet: &Fleet, command: &[&str]) -> Running {
    Running::start(redlock(fleet, &[&["run", "--wait", WAIT, "job", "--"], command].concat()))
}

#[tokio::test]
async fn setsid_as_the_command_keeps_the_lock_and_the_exit_code() {
    let fleet = Fleet::start(1).await;
    let in_background = format!("timeout 1h sh -c '{WORKER}' & exit 3");
    let in_foreground = format!("{WORKER}; exit 3");
    for (starter, script) in [
        (&["setsid"][..], &in_foreground),
        (&["/usr/bin/setsid", "-w"], &in_foreground),
        (&["nice", "setsid"], &in_foreground),
        (&["env", "A=1", "nohup", "setsid"], &in_foreground),
        (&["setsid"], &in_background),
    ] {
        let work = tempfile::NamedTempFile::new().unwrap();
        let mut command = redlock(&fleet, &["run", "--wait", WAIT, "job", "--"]);
        command.args(starter).args(["sh", "-c", script]).env("WORK", work.path());
        let mut running = Running::start(command);
        running.line().await;

        let next =
            answered(|| redlock(&fleet, &["run", "--wait", "1s", "job", "--", "true"])).await;

        assert_eq!(next.code, Some(75), "{starter:?} {script}: {next:?}");
        drop(work);
        assert_eq!(running.ended().await.code, Some(3), "{starter:?} {script}");
    }
}

#[tokio::test]
async fn setsid_with_fork_as_the_command_starts_a_program_that_outlives_the_lock() {
    let fleet = Fleet::start(1).await;
    let server = "echo $$; exec sleep 900 >/dev/null 2>&1";

    let ended = start(&fleet, &["setsid", "-f", "sh", "-c", server]).ended().await;

    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert!(runs(ended.stdout.trim()), "{ended:?}");
    send(ended.stdout.trim(), Signal::KILL);
    fleet.eventually_empty(RELEASED).await;
}

#[tokio::test]
async fn a_command_gets_signals_if_it_calls_setsid_and_if_it_only_names_it() {
    let fleet = Fleet::start(1).await;
    let script = "echo ready; exec sleep 900";
    for command in [["setsid", "sh", "-c", script], ["sh", "-c", script, "setsid"]] {
        let mut running = start(&fleet, &command);
        assert_eq!(running.line().await, "ready");

        running.send(Signal::HUP);

        assert_eq!(running.ended().await.code, Some(129), "{command:?}");
    }
}

#[tokio::test]
async fn ctrl_c_reaches_a_command_that_has_left_the_terminal_with_setsid() {
    let fleet = Fleet::start(1).await;
    let mut terminal = in_terminal(&fleet, &format!("exec {RUN_JOB} setsid sh -c \"$SCRIPT\""));
    terminal.env("SCRIPT", "echo ready; exec sleep 900");
    let mut running = Running::start(terminal);
    assert_eq!(running.line().await, "ready");

    let mut keyboard = running.child.stdin.take().unwrap();
    keyboard.write_all(b"\x03").await.unwrap();

    assert_eq!(running.ended().await.code, Some(130));
}

/// Starts a daemon that never reaps its child. That child stays in the session of the command,
/// prints its id and that of the daemon, and runs until it is killed.
const DAEMON_WITH_CHILD: &str = r#"sh -c '
    sh -c "echo \$\$ \$PPID; exec sleep 900 >/dev/null 2>&1" &
    exec setsid sleep 900 >/dev/null 2>&1' &"#;

#[tokio::test]
async fn the_child_of_a_daemon_keeps_the_lock_while_it_runs_but_not_as_a_zombie() {
    let fleet = Fleet::start(1).await;
    let mut running = start(&fleet, &["sh", "-c", DAEMON_WITH_CHILD]);
    let ids = running.line().await;
    let (child, daemon) = ids.split_once(' ').unwrap();
    let message = running.message().await;
    assert!(message.contains("holding the lock"), "{message}");

    send(child, Signal::KILL);

    assert_eq!(running.ended().await.code, Some(0));
    assert!(runs(daemon));
    send(daemon, Signal::KILL);
    fleet.eventually_empty(RELEASED).await;
}

#[tokio::test]
async fn a_zombie_does_not_delay_the_end_of_an_interrupted_command() {
    let fleet = Fleet::start(1).await;
    let script = format!("trap 'exit 0' HUP; {DAEMON_WITH_CHILD} wait");
    let run = ["run", "--wait", WAIT, "--kill-after", "1h", "job", "--", "sh", "-c", &script];
    let mut running = Running::start(redlock(&fleet, &run));
    let ids = running.line().await;
    let (_, daemon) = ids.split_once(' ').unwrap();
    let is_started = async || fs::read(format!("/proc/{daemon}/comm")).unwrap() == b"sleep\n";
    eventually(HANG, "the daemon", is_started).await;

    // The signal also ends the child, which is in the group of the command.
    running.send(Signal::HUP);

    assert_eq!(running.ended().await.code, Some(0));
    assert!(runs(daemon));
    send(daemon, Signal::KILL);
}

/// The system shows such a process as a zombie.
#[tokio::test]
async fn a_process_whose_first_thread_has_ended_keeps_the_lock() {
    let fleet = Fleet::start(1).await;
    let folder = tempfile::tempdir().unwrap();
    let source = "#include <pthread.h>\n#include <unistd.h>\n\
                  void *work(void *none) { sleep(900); return none; }\n\
                  int main(void) { pthread_t other; pthread_create(&other, 0, work, 0); pthread_exit(0); }";
    fs::write(folder.path().join("worker.c"), source).unwrap();
    let script = r#"cc -pthread -o worker worker.c || exit
        sh -c './worker >/dev/null 2>&1 & echo $! $$; exec setsid sleep 900 >/dev/null 2>&1' &"#;
    let mut command = redlock(&fleet, &["run", "--wait", WAIT, "job", "--", "sh", "-c", script]);
    command.current_dir(&folder);
    let mut running = Running::start(command);
    let ids = running.line().await;
    let (worker, daemon) = ids.split_once(' ').unwrap();
    eventually(HANG, "the end of the first thread", async || !runs(worker)).await;

    let next = answered(|| redlock(&fleet, &["run", "--wait", "1s", "job", "--", "true"])).await;

    send(worker, Signal::KILL);
    send(daemon, Signal::KILL);
    assert_eq!(next.code, Some(75), "{next:?}");
    assert_eq!(running.ended().await.code, Some(0));
}
