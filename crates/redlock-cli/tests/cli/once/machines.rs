//! Three machines start a job in each of 50 periods, while processes and servers fail.

use std::collections::BTreeSet;
use std::fs;
use std::ops::RangeInclusive;
use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::{join, join_all};
use jiff::Timestamp;
use redlock_tests::{Fleet, HANG, clean_command, eventually};
use rustix::process::Signal;
use tokio::process::Command;
use tokio::time::sleep;
use tower_redlock::once::Status;

use super::{Ended, Running, Site, durable_fleet};

const PERIODS: usize = 50;

const ZONES: [&str; 3] = ["UTC0", "EAST-14", "WEST+12"];

/// The system releases the lock of `flock` when the last process of a job has ended.
const JOB: &str = r#"
exec 9>running
flock -n 9 || echo "$ONCE_KEY" >>overlaps
echo "$ONCE_KEY" >>started
case $FAULT in
  KilledJob) kill -9 $$ ;;
  KilledRedlock) kill -9 $PPID; sleep 900 ;;
  LongRun | LockRestart | LockFlush | StoreRestart) sleep 1.5 ;;
esac
echo "$ONCE_KEY" >>finished"#;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    KilledJob,
    KilledRedlock,
    /// The third machine starts after the others have ended.
    LateStart,
    /// The third machine starts the next period while the job runs.
    LongRun,
    LockRestart,
    LockFlush,
    StoreRestart,
}

const FAULTS: [Fault; 7] = [
    Fault::KilledJob,
    Fault::KilledRedlock,
    Fault::LateStart,
    Fault::LongRun,
    Fault::LockRestart,
    Fault::LockFlush,
    Fault::StoreRestart,
];

/// One start of `redlock once`.
#[derive(Debug)]
struct Start {
    /// The Unix times at which it may have read the clock. That is one time unless the start was slow.
    seconds: RangeInclusive<i64>,
    ended: Ended,
}

fn lines(site: &Site, file: &str) -> Vec<String> {
    let text = fs::read_to_string(site.folder.path().join(file)).unwrap_or_default();
    text.lines().map(Into::into).collect()
}

async fn next_period() {
    let into_period = UNIX_EPOCH.elapsed().unwrap().subsec_nanos();
    sleep(Duration::from_millis(1_020) - Duration::from_nanos(into_period.into())).await;
}

/// Whether `redlock` catches USR1, which it does only after it has read the clock.
fn has_read_clock(process: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:\t")).unwrap();
    let caught = u64::from_str_radix(caught, 16).unwrap();
    status.contains("State:\tZ") || caught & (1 << (Signal::USR1.as_raw() - 1)) != 0
}

async fn start(site: &Site, zone: &str, fault: Fault) -> Start {
    let mut command = Command::from(clean_command(env!("CARGO_BIN_EXE_redlock")));
    command
        .args(["once", "--per", "1s", "--key-prefix", "", "job", "--", "sh", "-c", JOB])
        .env("REDLOCK_SERVERS", site.fleet[0].url())
        .env("REDLOCK_MAX_TTL", site.max_ttl)
        .env("IDEMPOTENCY_STORE", &site.store)
        .env("TZ", zone)
        .env("FAULT", format!("{fault:?}"))
        .current_dir(&site.folder)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let earliest = Timestamp::now().as_second();
    let running = Running::start(command);
    let process = running.child.id().unwrap();
    eventually(HANG, "the start of redlock", async || has_read_clock(process)).await;
    let latest = Timestamp::now().as_second();
    Start { seconds: earliest..=latest, ended: running.ended().await }
}

/// Lets all machines start the job. Returns the starts, and whether a job has met the fault.
async fn period(site: &Site, store: &Fleet, fault: Fault) -> (Vec<Start>, bool) {
    next_period().await;
    let runs = lines(site, "started").len();
    let has_started = || lines(site, "started").len() > runs;
    let (punctual, late) = ZONES.split_at(match fault {
        Fault::LateStart | Fault::LongRun => 2,
        _ => 3,
    });
    let ended = std::cell::Cell::new(false);
    let punctual = async {
        let starts = join_all(punctual.iter().map(|zone| start(site, zone, fault))).await;
        ended.set(true);
        starts
    };
    let trouble = async {
        eventually(HANG, "the job", async || has_started() || ended.get()).await;
        match fault {
            Fault::LockRestart => site.fleet.restart(0).await,
            Fault::LockFlush => site.fleet[0].run(&["FLUSHALL"]).await,
            Fault::StoreRestart => store[0].restart_with("").await,
            Fault::LateStart => eventually(HANG, "the others", async || ended.get()).await,
            Fault::LongRun => next_period().await,
            Fault::None | Fault::KilledJob | Fault::KilledRedlock => {}
        }
        join_all(late.iter().map(|zone| start(site, zone, Fault::None))).await
    };
    let (mut starts, late) = join(punctual, trouble).await;
    starts.extend(late);
    (starts, has_started())
}

#[tokio::test]
async fn no_key_runs_twice_no_two_overlap_and_each_success_belongs_to_a_finished_key() {
    let store = durable_fleet(1).await;
    let folder = tempfile::tempdir().unwrap();
    // The TTL is short, because each fault is followed by a wait of that length. If a busy machine
    // loses a lock, that is only one more fault.
    let site = Site { fleet: Fleet::start(1).await, store: store[0].url(), max_ttl: "3s", folder };
    let mut faults = [FAULTS, FAULTS].concat();
    let mut starts = Vec::new();

    let mut periods = 0;
    while periods < PERIODS || !faults.is_empty() {
        assert!(periods < 10 * PERIODS, "the job has stopped running: {starts:#?}");
        let due = faults.last().copied().filter(|_| periods % 3 == 1);
        let (of_period, has_run) = period(&site, &store, due.unwrap_or(Fault::None)).await;
        if due.is_some() && has_run {
            faults.pop();
        }
        starts.extend(of_period);
        periods += 1;
    }

    let started = lines(&site, "started");
    let finished = lines(&site, "finished");
    assert_eq!(started.iter().collect::<BTreeSet<_>>().len(), started.len(), "{started:?}");
    assert_eq!(lines(&site, "overlaps"), [""; 0]);
    assert!(started.len() >= finished.len() + 4, "four jobs were killed");

    let once = site.in_rust("job").await;
    let mut done = BTreeSet::new();
    for key in &started {
        if eventually(HANG, "the status", async || once.status(key).await).await == Status::Done {
            assert!(finished.contains(key), "{key} is recorded as done, but has not finished");
            done.insert(key.parse::<Timestamp>().unwrap().as_second());
        }
    }
    let codes: Vec<_> = starts.iter().map(|start| start.ended.code.unwrap()).collect();
    for start in starts.iter().filter(|start| start.ended.code == Some(0)) {
        assert!(done.range(start.seconds.clone()).next().is_some(), "{start:?}");
    }
    assert!(codes.contains(&0), "{starts:#?}");
    assert!(codes.iter().all(|code| [0, 65, 69, 70, 75, 137].contains(code)), "{starts:#?}");
}
