//! Processes with many tasks compete for the same keys, and no two hold one at the same time. The
//! checker detects a broken lock.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use redlock_tests::{Fleet, HANG, History, Ledger, Verdict, check, clean_command};
use tempfile::TempDir;

const PROCESSES: usize = 3;
const SECONDS: u64 = 3;

/// The outcome of a run.
struct Run {
    verdict: Verdict,
    /// The number of increments of each process.
    counted: Vec<u64>,
    /// The total of the ledgers.
    total: u64,
}

async fn run(fleet: &Fleet, lock: &str, inject: impl AsyncFnOnce(&Fleet)) -> Run {
    let directory = TempDir::new().unwrap();
    let contenders: Vec<_> = (0..PROCESSES)
        .map(|_| {
            clean_command(env!("CARGO_BIN_EXE_contender"))
                .arg(lock)
                .arg(directory.path())
                .arg(SECONDS.to_string())
                .args(fleet.urls())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap()
        })
        .collect();
    inject(fleet).await;
    let mut counted = Vec::new();
    for contender in contenders {
        let output = tokio::task::spawn_blocking(|| contender.wait_with_output()).await;
        let output = output.unwrap().unwrap();
        assert!(output.status.success(), "a contender failed");
        counted.push(String::from_utf8(output.stdout).unwrap().trim().parse().unwrap());
    }
    let history = History::read(&directory.path().join("history")).unwrap();
    Run { verdict: check(&history), counted, total: total(directory.path()).await }
}

async fn total(directory: &Path) -> u64 {
    let mut total = 0;
    for key in 0..8 {
        total += Ledger::file(&directory.join(format!("key-{key}"))).unwrap().total();
    }
    total
}

impl Run {
    fn assert_exclusive(&self) {
        self.verdict.assert_exclusive();
        let counted: u64 = self.counted.iter().sum();
        assert_eq!(self.total, counted, "increments were lost");
        assert!(counted > 200, "only {counted} turns: nothing was contended");
        assert!(self.counted.iter().all(|counted| *counted > 0), "{:?}", self.counted);
    }
}

async fn no_faults(_: &Fleet) {}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_of_192_tasks_on_three_servers_exclude_each_other() {
    let fleet = Fleet::start(3).await;
    run(&fleet, "sound", no_faults).await.assert_exclusive();
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_of_192_tasks_on_five_servers_exclude_each_other() {
    let fleet = Fleet::start(5).await;
    run(&fleet, "sound", no_faults).await.assert_exclusive();
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_exclude_each_other_while_servers_hang_in_turn() {
    let fleet = Fleet::start(3).await;
    let hang_in_turn = async |fleet: &Fleet| {
        for turn in 0..8 {
            fleet.pause(turn % 3);
            tokio::time::sleep(Duration::from_millis(250)).await;
            fleet.resume(turn % 3);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };

    run(&fleet, "sound", hang_in_turn).await.assert_exclusive();

    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_checker_detects_a_lock_that_uses_a_single_server() {
    let fleet = Fleet::start(3).await;
    let run = run(&fleet, "broken", no_faults).await;
    assert!(!run.verdict.overlaps.is_empty(), "the checker found no overlap");
    let counted: u64 = run.counted.iter().sum();
    assert!(run.total < counted, "{} of {counted} increments", run.total);
}
