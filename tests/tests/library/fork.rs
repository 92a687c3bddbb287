//! A child process has a copy of everything but the threads and connections of its parent.
#![cfg(unix)]

use redlock_tests::{Fleet, HANG, clean_command};
use tokio::process::Command;
use tokio::time::timeout;

/// Returns the lines of a process that forks.
async fn fork(urls: &[String], runtime: &str) -> String {
    let mut command = Command::from(clean_command(env!("CARGO_BIN_EXE_fork_with_lock")));
    command.arg(runtime).args(urls).kill_on_drop(true);
    let output = timeout(HANG, command.output()).await.expect("no process hangs").unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The child connects again, and holds none of its parent's locks.
#[tokio::test]
async fn a_child_process_locks_with_its_parents_redlock_and_the_parent_keeps_its_lock() {
    let fleet = Fleet::start(3).await;
    for runtime in ["current_thread", "multi_thread", "own_thread"] {
        let lines = fork(&fleet.urls(), runtime).await;
        for line in [
            "was created before a fork",
            "the Redlock of the parent locks: true",
            "the key of the parent: Err(Contended)",
            "the release of the child: Some(Indeterminate)",
            "the release of the parent: Released",
            "unreleased: 0",
            "a Redlock of the child locks: true",
            "the parent holds its lock: true",
        ] {
            assert!(lines.contains(line), "{runtime}: {lines}");
        }
    }
    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_daemon_locks_with_a_redlock_that_was_ready_before_its_forks() {
    let fleet = Fleet::start(1).await;
    assert_eq!(fork(&fleet.urls(), "ended").await, "the child locks: true\n".repeat(2));
}

#[tokio::test]
async fn a_child_process_gets_no_lock_from_the_memory_of_its_parent() {
    let lines = fork(&[], "current_thread").await;
    assert!(lines.contains("the Redlock of the parent locks: false"), "{lines}");
    assert!(lines.contains("the key of the parent: Err(Invalid)"), "{lines}");
}
