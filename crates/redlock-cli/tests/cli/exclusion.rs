//! Commands with the same key exclude each other.

use std::fs;
use std::mem::replace;
use std::process::Stdio;
use std::time::{Duration, Instant};

use redlock_tests::{Fleet, HANG, eventually};
use rustix::process::Signal;
use tokio::task::JoinSet;

use super::{Ended, Running, WAIT, answered, ended, redlock};

fn ran() -> Ended {
    Ended { code: Some(0), stdout: "ran\n".into(), stderr: String::new() }
}

#[tokio::test]
async fn a_locked_key_ends_with_75_and_the_name_of_the_holder() {
    let fleet = Fleet::start(3).await;
    let script = "echo locked; read -r _; exit 3";
    let mut command = redlock(&fleet, &["run", "--wait", WAIT, "job", "--", "sh", "-c", script]);
    command.stdin(Stdio::piped());
    let mut holder = Running::start(command);
    assert_eq!(holder.line().await, "locked");

    let second = answered(|| redlock(&fleet, &["run", "job", "--", "echo", "ran"])).await;
    assert_eq!(second.code, Some(75), "{second:?}");
    assert_eq!(second.stdout, "", "{second:?}");
    let label = format!("/{}\n", holder.child.id().unwrap());
    assert!(second.stderr.starts_with("redlock: job is locked by "), "{second:?}");
    assert!(second.stderr.ends_with(&label), "{second:?}");
    let quiet = ["run", "--quiet", "job", "--", "echo", "ran"];
    let quiet = answered(|| redlock(&fleet, &quiet)).await;
    assert_eq!(quiet, Ended { code: Some(75), stdout: String::new(), stderr: String::new() });
    let other = ["run", "--wait", WAIT, "other", "--", "echo", "ran"];
    assert_eq!(ended(redlock(&fleet, &other)).await, ran());

    let waiting = redlock(&fleet, &["run", "--wait", WAIT, "job", "--", "echo", "ran"]);
    let waiting = tokio::spawn(ended(waiting));
    drop(holder.child.stdin.take());
    assert_eq!(holder.ended().await.code, Some(3));
    assert_eq!(waiting.await.unwrap(), ran());
}

#[tokio::test]
async fn commands_that_wait_for_one_key_run_one_after_the_other() {
    let fleet = Fleet::start(3).await;
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let script = format!("echo begin >>{0}; sleep 0.1; echo end >>{0}", log.display());
    let mut runs = JoinSet::new();

    for _ in 0..5 {
        let arguments = ["run", "--wait", WAIT, "job", "--", "sh", "-c", &script];
        runs.spawn(ended(redlock(&fleet, &arguments)));
    }

    for run in runs.join_all().await {
        assert_eq!(run.code, Some(0), "{run:?}");
    }
    assert_eq!(fs::read_to_string(log).unwrap(), "begin\nend\n".repeat(5));
}

#[tokio::test]
async fn a_job_with_min_hold_runs_once_although_three_machines_start_it() {
    let fleet = Fleet::start(3).await;
    let options = ["run", "--quiet", "--min-hold", "1h", "--wait", "10m"];
    let arguments = [&options[..], &["report", "--", "echo", "ran"]].concat();

    assert_eq!(ended(redlock(&fleet, &arguments)).await, ran());

    for _ in 0..2 {
        let late = ended(redlock(&fleet, &arguments)).await;
        assert_eq!(late.code, Some(75), "{late:?}");
        assert_eq!(late.stdout, "", "{late:?}");
    }
}

#[tokio::test]
async fn the_lock_is_renewed_while_the_command_runs() {
    let fleet = Fleet::start(3).await;
    let arguments = ["run", "--wait", WAIT, "job", "--", "sh", "-c", "echo $$; sleep 900"];
    let mut running = Running::start(redlock(&fleet, &arguments));

    assert!(!running.line().await.is_empty());

    let mut left = fleet[0].pttl("job").await;
    eventually(HANG, "a longer time to live", async || {
        let before = replace(&mut left, fleet[0].pttl("job").await);
        left > before
    })
    .await;
    running.send(Signal::TERM);
    assert_eq!(running.ended().await.code, Some(143));
}

#[tokio::test]
async fn a_command_runs_although_each_of_three_machines_got_one_server_at_first() {
    let fleet = Fleet::start(3).await;
    let run = eventually(HANG, "a run in time", async || {
        for (server, holder) in fleet.iter().zip(["web-1", "web-2"]) {
            let token = format!("{holder}:0123456789abcdef0123456789abcdef");
            server.set_foreign("job", &token, Duration::from_secs(1)).await;
        }
        let start = Instant::now();
        let run = ended(redlock(&fleet, &["run", "job", "--", "echo", "ran"])).await;
        // `redlock` tries for 2 seconds. On a busy machine a single attempt can take as long.
        let is_late = start.elapsed() >= Duration::from_secs(2);
        if is_late && run.code != Some(0) { Err(format!("{run:?}")) } else { Ok(run) }
    })
    .await;
    assert_eq!(run, ran());
}
