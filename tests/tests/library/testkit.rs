//! The test kit leaves no process behind, and its errors name missing programs.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_tests::{
    Fleet, HANG, History, Ledger, Monitor, RedisServer, Stamp, all_answer, check, clean_command,
    eventually,
};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use tempfile::TempDir;

fn is_alive(pid: u32) -> bool {
    let pid = Pid::from_raw(pid.try_into().unwrap()).unwrap();
    test_kill_process(pid) != Err(Errno::SRCH)
}

async fn all_end(pids: &[u32]) {
    assert!(!pids.is_empty());
    eventually(HANG, "the servers to be gone", async || !pids.iter().any(|pid| is_alive(*pid)))
        .await;
}

fn pids(fleet: &Fleet) -> Vec<u32> {
    fleet.iter().map(RedisServer::pid).collect()
}

#[tokio::test]
async fn a_fleet_ends_when_it_is_dropped() {
    let fleet = Fleet::start(3).await;
    let pids = pids(&fleet);
    assert!(pids.iter().all(|pid| is_alive(*pid)));
    drop(fleet);
    all_end(&pids).await;
}

#[tokio::test]
async fn a_fleet_with_a_paused_server_ends_when_its_test_panics() {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let panics = tokio::spawn(async {
        let fleet = Fleet::start(3).await;
        fleet.pause(1);
        sender.send(pids(&fleet)).unwrap();
        panic!("this panic is part of the test");
    });

    assert!(panics.await.unwrap_err().is_panic());
    all_end(&receiver.await.unwrap()).await;
}

/// A process with a fleet, and the process ids of the servers.
fn another_process(directory: &TempDir) -> (Child, Vec<u32>) {
    let mut process = clean_command(env!("CARGO_BIN_EXE_contender"))
        .arg("fleet")
        // A killed process cannot remove its temporary files.
        .env("TMPDIR", directory.path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let pids = lines.take(3).map(|line| line.unwrap().parse().unwrap()).collect();
    (process, pids)
}

#[tokio::test]
async fn a_fleet_ends_when_its_process_is_killed() {
    let directory = TempDir::new().unwrap();
    let (mut process, pids) = another_process(&directory);
    assert!(pids.iter().all(|pid| is_alive(*pid)));
    process.kill().unwrap();
    process.wait().unwrap();
    all_end(&pids).await;
}

/// A signal to the shell of a server must not leave the server behind.
#[tokio::test]
async fn a_server_ends_when_its_shell_is_killed() {
    let signals = [Signal::TERM, Signal::HUP, Signal::INT, Signal::PIPE];
    for signal in signals.into_iter().filter(|signal| !is_ignored(*signal)) {
        let server = RedisServer::start().await;
        let shell = parent(server.pid());
        kill_process(Pid::from_raw(shell.try_into().unwrap()).unwrap(), signal).unwrap();
        all_end(&[server.pid()]).await;
    }
}

/// Whether this process ignores `signal`, as after `nohup`. Its shells then ignore it too, and
/// continue. Rust ignores SIGPIPE, but does not pass that on.
fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    let mask = u64::from_str_radix(mask.trim(), 16).unwrap();
    signal != Signal::PIPE && mask >> (signal.as_raw() - 1) & 1 == 1
}

fn parent(pid: u32) -> u32 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap();
    line.trim().parse().unwrap()
}

#[tokio::test]
async fn a_server_that_protects_its_cluster_bus_by_default_starts_and_restarts() {
    let binary = concat!(env!("CARGO_MANIFEST_DIR"), "/data/server-with-protected-bus");
    let server = RedisServer::options().binary(binary).start().await;
    server.restart().await;
    assert!(server.is_running());

    let protected = RedisServer::options().config("cluster-bus-port-protected-mode", "yes");
    let error = protected.binary(binary).try_start().await.unwrap_err();
    assert!(error.to_string().contains("tls-cluster is disabled"), "{error}");
}

#[tokio::test]
async fn the_error_for_a_missing_binary_names_the_package() {
    let error = RedisServer::options().binary("redis-server-that-is-not-there").try_start().await;
    let error_text = error.unwrap_err().to_string();
    assert!(
        error_text.contains("apt-get install") && error_text.contains("redis-server"),
        "{error_text}"
    );
}

#[tokio::test]
async fn a_restarted_server_keeps_its_port_and_loses_its_data() {
    let fleet = Fleet::start(1).await;
    let port = fleet[0].port();

    fleet[0].set_foreign("k", "v", HANG).await;
    assert_eq!(fleet.total_keys().await, 1);

    fleet.kill(0);
    fleet.restart(0).await;
    assert_eq!(fleet[0].port(), port);
    assert_eq!(fleet.total_keys().await, 0);
}

#[tokio::test]
async fn a_monitor_counts_commands_from_the_network_but_not_from_scripts() {
    let fleet = Fleet::start(3).await;
    let settings = Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain);
    let redlock = Redlock::new(settings.server_deadline(Duration::from_secs(2)).build().unwrap());
    // Connections send additional commands when they are opened, so that has to be over.
    all_answer(&redlock).await;
    let monitor = Monitor::start(&fleet).await;

    redlock.lock("order").renew(false).await.unwrap().release().await;
    redlock.shutdown(HANG).await;
    fleet[0].run(&["EVAL", "return redis.call('GET', 'order')", "0"]).await;
    let commands = monitor.commands(&fleet).await;
    let release = fleet[0].release_command().await;
    let sent = [("set", 3), (release, 3), ("eval", 1)];

    assert_eq!(commands, sent.map(|(name, calls)| (name.to_owned(), calls)).into());
}

#[tokio::test]
async fn the_checker_finds_a_single_overlap_among_many_holds() {
    let directory = TempDir::new().unwrap();

    let path = directory.path().join("history");
    let one = History::to_file(&path).unwrap();
    let two = History::to_file(&path).unwrap();
    let until = Stamp::now() + HANG;
    for _ in 0..500 {
        for (history, client) in [(&one, "one"), (&two, "two")] {
            history.acquired("k", client, until);
            history.released("k", client);
        }
    }
    check(&History::read(&path).unwrap()).assert_exclusive();

    one.acquired("k", "one", until);
    two.acquired("k", "two", until);
    two.released("k", "two");
    one.released("k", "one");
    let verdict = check(&History::read(&path).unwrap());
    assert_eq!(verdict.holds, 1_002);
    assert_eq!(verdict.overlaps.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ledger_loses_increments_without_a_lock() {
    let directory = TempDir::new().unwrap();
    let ledger = Ledger::file(&directory.path().join("ledger")).unwrap();
    for _ in 0..50 {
        ledger.increment().await;
    }
    assert_eq!(ledger.total(), 50);
    join_all((0..50).map(|_| ledger.increment())).await;
    assert!(ledger.total() < 100, "{} of 100", ledger.total());
}
