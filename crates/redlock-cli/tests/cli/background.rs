//! A `redlock run` in the background of a terminal, which suspends programs that write to it or
//! change its settings.

use std::fs;

use redlock_tests::{Fleet, HANG, LONG_TTL, eventually};
use rustix::process::Signal;
use tokio::io::AsyncWriteExt;

use super::signals::{RUN_JOB, send};
use super::{Ended, Running, WAIT, answered, in_terminal, started_by};

/// Starts a job in the background after `stty SETTING`. Also returns the id of its process.
async fn start(fleet: &Fleet, setting: &str, job: &str, script: &str) -> (Running, String) {
    let shell = format!("bash -mc 'stty {setting}; {job} & echo $!; read -r line; fg; exit'");
    let mut terminal = in_terminal(fleet, &shell);
    terminal.env("SCRIPT", script);
    let mut running = Running::start(terminal);
    let pid = running.line().await;
    (running, pid)
}

async fn ended_after_fg(mut running: Running) -> Ended {
    let mut keyboard = running.child.stdin.take().unwrap();
    keyboard.write_all(b"fg\n").await.unwrap();
    running.ended().await
}

fn is_suspended(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") T "))
}

/// Waits for a renewal of the key `job`, and fails if `redlock` is suspended instead.
async fn assert_renews(fleet: &Fleet, pid: &str) {
    let mut before = fleet[0].pttl("job").await;
    eventually(HANG, "a renewal", async || {
        assert!(!is_suspended(pid), "redlock is suspended");
        let left = fleet[0].pttl("job").await;
        let has_grown = before.is_some() && left > before;
        before = left;
        has_grown
    })
    .await;
}

#[tokio::test]
async fn a_command_that_prompts_or_writes_in_the_background_keeps_its_lock_and_goes_on_after_fg() {
    for (setting, script) in [("-tostop", "stty -echo; echo done"), ("tostop", "echo done")] {
        let fleet = Fleet::start(1).await;
        let job = format!("{RUN_JOB} sh -c \"$SCRIPT\"");
        let (running, pid) = start(&fleet, setting, &job, script).await;

        assert_renews(&fleet, &pid).await;
        let ended = ended_after_fg(running).await;

        assert_eq!(ended.code, Some(0), "{script}: {ended:?}");
        assert!(ended.stdout.contains("done"), "{script}: {ended:?}");
    }
}

#[tokio::test]
async fn under_tostop_a_message_of_redlock_waits_until_the_lock_is_no_longer_needed() {
    let fleet = Fleet::start(1).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display();
    let script = format!("trap '' TERM; sleep 900 & echo $! >'{path}'; kill -KILL $$");
    let job = format!("{RUN_JOB} sh -c \"$SCRIPT\"");
    let (running, pid) = start(&fleet, "tostop", &job, &script).await;
    let worker = || fs::read_to_string(&file).unwrap();
    eventually(HANG, "the worker", async || !worker().is_empty()).await;

    assert_renews(&fleet, &pid).await;
    send(worker().trim(), Signal::KILL);
    eventually(HANG, "the suspension", async || is_suspended(&pid)).await;
    let ended = ended_after_fg(running).await;

    assert!(ended.stdout.contains("redlock: sent TERM"), "{ended:?}");
}

/// A program that catches TTOU repeats its write without a pause, unless it suspends itself.
#[tokio::test]
async fn under_tostop_redlock_without_a_lock_is_suspended_by_its_message_and_prints_it_after_fg() {
    let fleet = Fleet::start(1).await;
    fleet[0].set_foreign("taken", "of another program", LONG_TTL).await;
    let run = r#""$PROGRAM" --server-deadline 4s --safety plain run"#;

    for (arguments, message) in [("taken", "redlock: taken"), ("--max-hold 5s job", "was stopped")]
    {
        let job = format!("{run} {arguments} -- sleep 900");
        let (running, pid) = start(&fleet, "tostop", &job, "").await;

        eventually(HANG, "the suspension", async || is_suspended(&pid)).await;
        let ended = ended_after_fg(running).await;

        assert!(ended.stdout.contains(message), "{ended:?}");
    }
}

#[tokio::test]
async fn under_tostop_the_message_about_an_unrecorded_failure_suspends_redlock_too() {
    let fleet = Fleet::start(1).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let script = format!("echo $$ >'{}'; exec sleep 900", file.path().display());
    let run = r#""$PROGRAM" --server-deadline 4s --safety plain run"#;
    let job = format!("{run} --min-hold 1h job -- sh -c \"$SCRIPT\"");
    let (running, pid) = start(&fleet, "tostop", &job, &script).await;
    let command = || fs::read_to_string(&file).unwrap();
    eventually(HANG, "the command", async || !command().is_empty()).await;

    fleet[0].kill();
    send(command().trim(), Signal::KILL);
    eventually(HANG, "the suspension", async || is_suspended(&pid)).await;
    let ended = ended_after_fg(running).await;

    assert!(ended.stdout.contains("can't record that the command failed"), "{ended:?}");
}

#[tokio::test]
async fn a_command_ignores_ttou_only_if_the_caller_of_redlock_does() {
    let fleet = Fleet::start(1).await;
    let arguments = [
        "--safety",
        "plain",
        "run",
        "--wait",
        WAIT,
        "job",
        "--",
        "grep",
        "SigIgn",
        "/proc/self/status",
    ];

    for (option, is_ignored) in [("--ignore-signal=TTOU", true), ("--default-signal=TTOU", false)] {
        let ended = answered(|| started_by(&["env", option], &fleet, &arguments)).await;

        let mask = ended.stdout.trim_start_matches("SigIgn:").trim();
        let mask = u64::from_str_radix(mask, 16).unwrap();
        let ttou = 1 << (Signal::TTOU.as_raw() - 1);
        assert_eq!(mask & ttou != 0, is_ignored, "{option}");
    }
}
