//! `settle` names what it has settled, however it ends.

use std::fs::{self, File};
use std::io::{PipeReader, Write, read_to_string};
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

use futures_util::future::join_all;
use redlock_core::config::Safety;
use redlock_tests::{HANG, eventually};
use rustix::io::ioctl_fionbio;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Child;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tower_redlock::records::RecordStore;

use super::{HOUR, PREFIX, Shop, attempt, plant, results};
use crate::{Ended, code, in_terminal, started_by, with_servers};

/// So many that `settle` is far from its end when a signal stops it.
const REQUESTS: usize = 1000;

const SETTLE: [&str; 6] = ["records", "settle", "--not-done", "--yes", "--key-prefix", PREFIX];

fn send(child: &Child, signal: Signal) {
    kill_process(Pid::from_raw(child.id().unwrap().try_into().unwrap()).unwrap(), signal).unwrap();
}

/// A run of `settle` that got a signal after its third request.
struct Signalled {
    ended: Ended,
    by_signal: Option<i32>,
    ids: Vec<String>,
    /// How many requests the store has lost.
    settled: usize,
}

async fn signalled(
    requests: usize,
    signals_at_start: &str,
    signal: Signal,
    options: &[&str],
) -> Signalled {
    let shop = Shop::start(Safety::Guarded).await;
    let folder = tempfile::tempdir().unwrap();
    let mut ids = Vec::new();
    for first in (0..requests).step_by(100) {
        let page = (first..first + 100).map(|number| plant(&shop.store, number, attempt(HOUR)));
        ids.extend(join_all(page).await);
    }
    let input = folder.path().join("ids");
    fs::write(&input, ids.join("\n")).unwrap();
    let arguments = [&SETTLE, options].concat();
    let mut settle = started_by(&["env", signals_at_start], &shop.fleet, &arguments);
    let child = settle.stdin(File::open(input).unwrap()).spawn().unwrap();
    let third = ids[2].parse().unwrap();
    let is_gone = async || shop.store.find(&third).await.unwrap().is_none();
    eventually(HANG, "the third request", is_gone).await;
    // The signal arrives while the program waits for the server.
    shop.fleet[0].pause();
    send(&child, signal);
    shop.fleet[0].resume();
    let output = timeout(HANG, child.wait_with_output()).await.unwrap().unwrap();
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    let settled = requests - shop.store.unfinished(requests).await.unwrap().len();
    let ended = Ended { code: code(output.status), stdout, stderr };
    Signalled { ended, by_signal: output.status.signal(), ids, settled }
}

const DEFAULTS: &str = "--default-signal=INT,HUP";

#[tokio::test]
async fn an_interrupted_settle_has_named_exactly_the_requests_that_it_has_settled() {
    let Signalled { ended, by_signal, ids, settled } =
        signalled(REQUESTS, DEFAULTS, Signal::INT, &[]).await;
    assert_eq!(by_signal, Some(Signal::INT.as_raw()), "{settled}: {ended:?}");
    assert!(settled < REQUESTS, "{settled}: {ended:?}");
    let named: Vec<_> = ended.stdout.lines().map(|line| &line[..64]).collect();
    assert_eq!(named, ids[..settled]);
    assert!(ended.stderr.contains(&format!("settled {settled} of {REQUESTS}")), "{ended:?}");
}

#[tokio::test]
async fn a_killed_settle_has_named_all_requests_but_the_last() {
    let Signalled { ended, settled, .. } = signalled(REQUESTS, DEFAULTS, Signal::KILL, &[]).await;
    let named = ended.stdout.lines().count();
    assert!(settled - named <= 1, "{named} of {settled}");
}

#[tokio::test]
async fn an_interrupted_settle_prints_its_json_and_ends_by_the_signal() {
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let Signalled { ended, by_signal, settled, .. } =
            signalled(REQUESTS, DEFAULTS, signal, &["--json"]).await;

        assert_eq!(by_signal, Some(signal.as_raw()), "{settled}: {ended:?}");
        assert!(settled < REQUESTS, "{settled}: {ended:?}");
        assert_eq!(ended.stdout.lines().count(), 1);
        assert_eq!(ended.json()["settled"], settled);
        let expected = [vec!["settled"; settled], vec!["skipped"; REQUESTS - settled]];
        assert_eq!(results(&ended), expected.concat());
        // The signal may have ended the reader of the pipe too.
        assert_eq!(ended.stderr.matches(" is settled").count(), settled, "{}", ended.stderr);
    }
}

#[tokio::test]
async fn settle_goes_on_after_a_signal_that_its_caller_ignores() {
    for (ignored, signal) in
        [("--ignore-signal=HUP", Signal::HUP), ("--ignore-signal=INT", Signal::INT)]
    {
        let Signalled { ended, settled, .. } = signalled(200, ignored, signal, &["--json"]).await;
        assert_eq!(ended.code, Some(0), "{}", ended.stderr);
        assert_eq!(settled, 200, "{}", ended.stderr);
    }
}

#[tokio::test]
async fn ctrl_c_ends_the_question_of_settle() {
    let shop = Shop::start(Safety::Guarded).await;
    let id = plant(&shop.store, 1, attempt(HOUR)).await;
    let shell = format!("exec \"$PROGRAM\" records settle --not-done {id} --key-prefix {PREFIX}");
    let mut asked = in_terminal(&shop.fleet, &shell).spawn().unwrap();
    let mut lines = BufReader::new(asked.stdout.take().unwrap()).lines();

    while !timeout(HANG, lines.next_line()).await.unwrap().unwrap().unwrap().contains("[y/N]") {}
    let mut keyboard = asked.stdin.take().unwrap();
    keyboard.write_all(b"\x03").await.unwrap();

    assert_eq!(code(timeout(HANG, asked.wait()).await.unwrap().unwrap()), Some(130));
    assert_eq!(shop.store.unfinished(9).await.unwrap().len(), 1);
}

#[tokio::test]
async fn settle_stops_on_a_full_disk_and_not_when_its_reader_has_seen_enough() {
    let shop = Shop::start(Safety::Guarded).await;

    let ids = join_all((0..3).map(|number| plant(&shop.store, number, attempt(HOUR)))).await;
    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    let full = File::create("/dev/full").unwrap();

    for (output, ids, exit, left) in
        [(Stdio::from(full), &ids[..], 71, 2), (closed.into(), &ids[1..], 0, 0)]
    {
        let child = with_servers(&shop.fleet, &SETTLE).args(ids).stdout(output).spawn().unwrap();
        let told = timeout(HANG, child.wait_with_output()).await.unwrap().unwrap();
        let unfinished = shop.store.unfinished(9).await.unwrap().len();

        assert_eq!(told.status.code(), Some(exit), "{told:?}");
        assert_eq!(unfinished, left, "{told:?}");
        let is_named =
            String::from_utf8_lossy(&told.stderr).contains(&format!("{} is settled", ids[0]));
        assert_eq!(is_named, exit != 0, "{told:?}");
    }
}

/// A run of `settle` that has settled its only request, and can't print that because its pipe is
/// full.
struct Stuck {
    child: Child,
    output: PipeReader,
    id: String,
    _shop: Shop,
}

impl Stuck {
    async fn start(options: &[&str], shares_pipe_with_stderr: bool) -> Self {
        let shop = Shop::start(Safety::Guarded).await;
        let id = plant(&shop.store, 1, attempt(HOUR)).await;
        let (output, mut full) = std::io::pipe().unwrap();
        ioctl_fionbio(&full, true).unwrap();
        while full.write(&[b' '; 4096]).is_ok() {}
        ioctl_fionbio(&full, false).unwrap();
        let mut settle = with_servers(&shop.fleet, &[&SETTLE, options, &[&id]].concat());
        if shares_pipe_with_stderr {
            settle.stderr(full.try_clone().unwrap());
        }
        let child = settle.stdout(full).spawn().unwrap();
        let is_settled = async || shop.store.unfinished(1).await.unwrap().is_empty();
        eventually(HANG, "the settled request", is_settled).await;
        Self { child, output, id, _shop: shop }
    }
}

#[tokio::test]
async fn settle_prints_its_json_to_a_late_reader_if_one_signal_arrives_twice() {
    for signal in [Signal::INT, Signal::TERM] {
        let mut stuck = Stuck::start(&["--json"], false).await;
        let status = format!("/proc/{}/status", stuck.child.id().unwrap());
        send(&stuck.child, signal);
        // The kernel would merge the second signal with one that is still pending.
        let has_arrived =
            async || fs::read_to_string(&status).unwrap().contains("ShdPnd:\t0000000000000000");

        eventually(HANG, "the first signal", has_arrived).await;
        send(&stuck.child, signal);
        let reading = spawn_blocking(|| read_to_string(stuck.output).unwrap());
        let report = timeout(HANG, reading).await.unwrap().unwrap();

        assert!(report.contains("\"settled\":1"), "{signal:?}: {}", report.trim());
        assert_eq!(stuck.child.wait().await.unwrap().signal(), Some(signal.as_raw()));
    }
}

#[tokio::test]
async fn a_later_ctrl_c_ends_a_settle_whose_pipe_is_full_before_its_grace_period_does() {
    let mut stuck = Stuck::start(&["--json"], false).await;

    eventually(HANG, "the end of the command", async || {
        send(&stuck.child, Signal::INT);
        stuck.child.try_wait().unwrap()
    })
    .await;
    let told = stuck.child.wait_with_output().await.unwrap();

    assert_eq!(told.status.signal(), Some(Signal::INT.as_raw()), "{told:?}");
    assert!(told.stderr.is_empty(), "{told:?}");
}

#[tokio::test]
async fn term_ends_a_settle_whose_pipe_is_full_and_standard_error_names_what_it_has_settled() {
    let cases = [(&["--json"][..], false), (&[], false), (&[], true)];
    join_all(cases.map(async |(options, shares_pipe_with_stderr)| {
        let stuck = Stuck::start(options, shares_pipe_with_stderr).await;
        send(&stuck.child, Signal::TERM);
        let told = timeout(HANG, stuck.child.wait_with_output()).await.unwrap().unwrap();
        assert_eq!(told.status.signal(), Some(Signal::TERM.as_raw()), "{told:?}");
        let is_named =
            String::from_utf8_lossy(&told.stderr).contains(&format!("{} is settled", stuck.id));
        assert!(is_named || shares_pipe_with_stderr, "{told:?}");
    }))
    .await;
}
