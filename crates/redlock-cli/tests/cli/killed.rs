//! The command ends with `redlock`, even if `redlock` is killed.

use std::fs;

use redlock_tests::{Fleet, eventually};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncWriteExt;

use super::signals::{RUN_JOB, send};
use super::{RELEASED, Running, WAIT, answered, in_terminal, redlock};

/// Prints its id. It ends after 15 minutes, because a test that fails leaves it behind.
const WORKER: &str = "trap '' HUP TERM; echo $$; exec sleep 900";

/// A script that starts [`WORKER`] with `start`, prints the id of `redlock`, and answers USR1.
fn script(start: &str) -> String {
    format!(
        "trap '' HUP; trap 'echo USR1' USR1; {start}
         echo $PPID; i=0; while [ $((i+=1)) -lt 18000 ]; do sleep 0.05; done 2>/dev/null"
    )
}

/// The first process of a container may never reap a process that has ended.
pub(super) fn runs(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

/// Returns the ids of `redlock` and of the worker, once `redlock` supervises the [`script`].
async fn started(running: &mut Running) -> (String, String) {
    let mut ids = [running.line().await, running.line().await];
    let is_redlock = |pid: &str| fs::read(format!("/proc/{pid}/comm")).unwrap() == b"redlock\n";
    ids.sort_by_key(|pid| !is_redlock(pid));
    let [redlock, worker] = ids;

    // `redlock` looks for orphans between two signals.
    for _ in 0..2 {
        send(&redlock, Signal::USR1);
        assert_eq!(running.line().await, "USR1");
    }
    (redlock, worker)
}

/// The deadline is the claim: the worker ends before the lock expires.
async fn eventually_killed(worker: &str, case: &str) {
    eventually(RELEASED, &format!("the end of the worker of `{case}`"), async || !runs(worker))
        .await;
}

#[tokio::test]
async fn a_killed_redlock_takes_the_workers_of_its_command_with_it() {
    let fleet = Fleet::start(1).await;
    for start in [
        r#"(trap '' USR1; exec sh -c "$WORKER") &"#,
        r#"timeout 1h sh -c "$WORKER" &"#,
        r#"setsid sh -c "$WORKER" &"#,
        r#"(trap '' USR1; sh -c "$WORKER" &)"#,
        r#"(timeout 1h sh -c "$WORKER" &)"#,
    ] {
        let mut command = redlock(&fleet, &["run", "--wait", WAIT, start, "--", "sh", "-c"]);
        command.arg(script(start)).env("WORKER", WORKER);
        let mut running = Running::start(command);
        let (_, worker) = started(&mut running).await;

        running.send(Signal::KILL);

        eventually_killed(&worker, start).await;
        assert_eq!(running.ended().await.code, Some(137), "{start}");
    }
}

#[tokio::test]
async fn the_command_ends_if_the_whole_group_of_redlock_is_killed() {
    let fleet = Fleet::start(1).await;
    let start = r#"timeout 1h sh -c "$WORKER" &"#;
    let mut command = redlock(&fleet, &["run", "--wait", WAIT, "job", "--", "sh", "-c"]);
    command.arg(script(start)).env("WORKER", WORKER).process_group(0);
    let mut running = Running::start(command);
    let (group, worker) = started(&mut running).await;

    kill_process_group(Pid::from_raw(group.parse().unwrap()).unwrap(), Signal::KILL).unwrap();

    eventually_killed(&worker, start).await;
}

#[tokio::test]
async fn in_a_terminal_a_killed_redlock_ends_its_command_but_not_the_rest_of_its_group() {
    let fleet = Fleet::start(1).await;
    let start = r#"(sh -c "$WORKER" &)"#;
    let shell = format!("{RUN_JOB} sh -c \"$SCRIPT\"; read -r line; echo \"got $line\"");
    let mut terminal = in_terminal(&fleet, &shell);
    terminal.env("SCRIPT", script(start)).env("WORKER", WORKER);
    let mut running = Running::start(terminal);
    let (redlock, worker) = started(&mut running).await;

    send(&redlock, Signal::KILL);

    eventually_killed(&worker, start).await;
    let mut keyboard = running.child.stdin.take().unwrap();
    keyboard.write_all(b"done\n").await.unwrap();
    let ended = running.ended().await;
    assert!(ended.stdout.contains("got done"), "{ended:?}");
}

#[tokio::test]
async fn a_redlock_that_is_killed_while_it_waits_for_a_background_process_ends_that_process() {
    let fleet = Fleet::start(1).await;
    let start = r#"timeout 1h sh -c "$WORKER" &"#;
    let mut command = redlock(&fleet, &["run", "--wait", WAIT, "job", "--", "sh", "-c", start]);
    command.env("WORKER", WORKER);
    let mut running = Running::start(command);
    let worker = running.line().await;
    assert!(running.message().await.contains("setsid"));

    running.send(Signal::KILL);

    eventually_killed(&worker, start).await;
}

#[tokio::test]
async fn a_redlock_that_ends_by_itself_leaves_no_watchdog_and_kills_no_daemon() {
    let fleet = Fleet::start(1).await;
    let script = "setsid sleep 900 >/dev/null 2>&1 & echo $!; cat /proc/$PPID/task/*/children";

    let ended = answered(|| redlock(&fleet, &["run", "job", "--", "sh", "-c", script])).await;

    let (daemon, children) = ended.stdout.split_once('\n').unwrap();
    assert_eq!(children.split_whitespace().count(), 2, "the command and the watchdog: {ended:?}");
    for child in children.split_whitespace() {
        assert!(!fs::exists(format!("/proc/{child}")).unwrap(), "{ended:?}");
    }
    assert!(runs(daemon));
    send(daemon, Signal::KILL);
}
