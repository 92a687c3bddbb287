//! A `--min-hold` that outlives its schedule or its release.

use std::assert_matches;
use std::time::Duration;

use redlock_tests::{Fleet, HANG, eventually};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use super::{Ended, Running, answered, code, ended, in_terminal, redlock, with_servers};

const HOUR: Duration = Duration::from_hours(1);

const TOKEN: &str = "web-1:00112233445566778899aabbccddeeff";

/// The arguments of a line in a crontab.
fn job<'a>(options: &'a str, key: &'a str, script: &'a str) -> Vec<&'a str> {
    let options = ["run", "--quiet", "-E", "0"].into_iter().chain(options.split(' '));
    options.chain([key, "--", "sh", "-c", script]).collect()
}

fn silent() -> Ended {
    Ended { code: Some(0), stdout: String::new(), stderr: String::new() }
}

#[tokio::test]
async fn a_quiet_job_reports_a_hold_that_its_own_line_cannot_have_left() {
    let fleet = Fleet::start(1).await;
    let start =
        async |options, key| answered(|| redlock(&fleet, &job(options, key, "echo ran"))).await;

    assert_eq!(start("--min-hold 23h", "report").await.stdout, "ran\n");

    let skipped = start("--min-hold 4m", "report").await;
    assert_eq!(skipped.code, Some(0), "{skipped:?}");
    assert_eq!(skipped.stdout, "", "{skipped:?}");
    for part in ["report is locked by", "h, which is longer", "`redlock release --force`"] {
        assert!(skipped.stderr.contains(part), "{skipped:?}");
    }
    for options in ["--min-hold 23h", "--min-hold 24h", "--wait 0s"] {
        assert_eq!(start(options, "report").await, silent(), "{options}");
    }
    assert_eq!(start("--min-hold 23h --permits 1", "shared").await.stdout, "ran\n");
    assert_eq!(start("--min-hold 4m --permits 1", "shared").await, silent());
}

/// The plain mode allows a time to live above `max_ttl`.
#[tokio::test]
async fn a_quiet_job_does_not_report_the_long_ttl_of_a_run_of_its_own_line() {
    let fleet = Fleet::start(1).await;
    let line = job("--min-hold 5s --ttl 1h", "report", "echo ready; exec sleep 900");
    let mut running = Running::start(redlock(&fleet, &line));

    assert_eq!(running.line().await, "ready");
    assert_eq!(answered(|| redlock(&fleet, &line)).await, silent());
    running.send(Signal::TERM);
    running.ended().await;
}

/// In the plain mode, the lease is as long as the hold.
#[tokio::test]
async fn a_long_hold_does_not_stop_a_job_sooner_than_a_third_of_the_longest_ttl_before_max_hold() {
    let fleet = Fleet::start(1).await;
    let check = async |key: &str, option: &str, most: u64| {
        let options = format!("--max-ttl 9s --min-hold 17s --max-hold 18s {option}");
        let line = job(options.trim_end(), key, "exec sleep 900");

        let stopped = answered(|| redlock(&fleet, &line)).await;

        assert_eq!(stopped.code, Some(70), "{stopped:?}");
        // A slow machine only makes the reported time shorter, or lets the lock expire.
        let Some((_, rest)) = stopped.stderr.split_once("reaches --max-hold in ") else {
            assert!(stopped.stderr.contains("was lost"), "{stopped:?}");
            return;
        };
        let (left, _) = rest.split_once(". ").unwrap();
        let left = humantime::parse_duration(left).unwrap();
        assert!(left <= Duration::from_secs(most), "{option}: {stopped:?}");
    };
    tokio::join!(check("a", "", 3), check("b", "--permits 2", 3), check("c", "--ttl 12s", 4));
}

#[tokio::test]
async fn the_failure_of_a_released_hold_is_forgotten_while_the_next_run_works() {
    let fleet = Fleet::start(1).await;
    let failed = answered(|| redlock(&fleet, &job("--min-hold 30h", "report", "exit 3"))).await;
    assert_eq!(failed.code, Some(3));
    let released = answered(|| redlock(&fleet, &["release", "report", "--force", "--yes"])).await;
    assert_eq!(released.code, Some(0));
    // A run with a permit can't tell whose failure it is.
    answered(|| redlock(&fleet, &job("--min-hold 5m --permits 2", "report", "true"))).await;
    assert!(fleet[0].get("report#failed").await.is_some());

    let line = job("--min-hold 2s", "report", "echo ready; exec sleep 900");
    let mut running = Running::start(redlock(&fleet, &line));
    assert_eq!(running.line().await, "ready");
    eventually(HANG, "the end of the note", async || fleet[0].get("report#failed").await.is_none())
        .await;
    assert_eq!(answered(|| redlock(&fleet, &line)).await, silent());
    running.send(Signal::TERM);
    running.ended().await;
}

#[tokio::test]
async fn a_repeated_release_removes_the_hold_from_a_server_that_was_down() {
    let fleet = Fleet::start(3).await;
    let redlock = |arguments: &[&str]| with_servers(&fleet, arguments);
    assert_eq!(answered(|| redlock(&["provision"])).await.code, Some(0));
    // A majority is enough for a hold, so two servers have it in any case.
    assert_eq!(ended(redlock(&job("--min-hold 23h", "report", "true"))).await, silent());
    let down = &fleet[usize::from(fleet[0].pttl("report").await < Some(HOUR))];
    down.run(&["SAVE"]).await;
    down.kill();
    let release = async || answered(|| redlock(&["release", "report", "--force", "--yes"])).await;
    assert_eq!(release().await.code, Some(0));
    down.restart().await;

    let unconfirmed = answered(|| redlock(&["release", "report", "--force"])).await;
    assert_eq!(unconfirmed.code, Some(64), "{unconfirmed:?}");
    assert!(down.pttl("report").await > Some(HOUR));
    let repeated = release().await;
    assert_eq!(repeated.code, Some(0), "{repeated:?}");
    assert_eq!(down.get("report").await, None, "{repeated:?}");
    assert!(repeated.stdout.contains("the copy of its hold is released"), "{repeated:?}");
}

#[tokio::test]
async fn a_vote_that_has_become_a_lock_during_the_question_is_not_released() {
    let fleet = Fleet::start(3).await;
    fleet[0].set_foreign("report", TOKEN, HOUR).await;
    let shell = "exec \"$PROGRAM\" --safety plain --server-deadline 4s release report --force";
    let mut asked = in_terminal(&fleet, shell).spawn().unwrap();
    let mut lines = BufReader::new(asked.stdout.take().unwrap()).lines();

    while !timeout(HANG, lines.next_line()).await.unwrap().unwrap().unwrap().contains("[y/N]") {}
    fleet[1].set_foreign("report", TOKEN, HOUR).await;
    let mut keyboard = asked.stdin.take().unwrap();
    keyboard.write_all(b"y\n").await.unwrap();

    assert_eq!(code(timeout(HANG, asked.wait()).await.unwrap().unwrap()), Some(75));
    assert_eq!(fleet[0].get("report").await.as_deref(), Some(TOKEN));
}

#[tokio::test]
async fn the_release_of_a_free_key_leaves_short_votes_foreign_values_and_other_groups_alone() {
    let fleet = Fleet::start(6).await;
    let urls = fleet.urls();
    let groups = format!("eu={};us={}", urls[..3].join(","), urls[3..].join(","));
    // The first three servers own this key.
    let key = "order:1001";

    for (server, value, ttl) in
        [(0, TOKEN, HOUR / 6), (1, "no token", 23 * HOUR), (3, TOKEN, 23 * HOUR)]
    {
        fleet[server].set_foreign(key, value, ttl).await;
        let arguments = ["--servers", &groups, "--max-ttl", "10m", "release", key, "--force"];

        let released = answered(|| redlock(&fleet, &arguments)).await;

        assert_eq!(released.code, Some(0), "{server}: {released:?}");
        assert!(released.stdout.starts_with("order:1001 was free already"), "{released:?}");
        assert_eq!(fleet[server].get(key).await.as_deref(), Some(value));
        fleet[server].delete(key).await;
    }
}

#[tokio::test]
async fn ls_prints_long_times_in_hours_or_days_and_its_json_in_milliseconds() {
    let fleet = Fleet::start(1).await;

    for (key, ttl) in [("a", HOUR * 59 / 60), ("b", 2 * HOUR), ("c", 23 * HOUR), ("d", 60 * HOUR)] {
        fleet[0].set_foreign(key, TOKEN, ttl).await;
    }
    let listed = answered(|| redlock(&fleet, &["ls"])).await.stdout;
    let times = listed.lines().filter_map(|line| line.strip_suffix(" left")?.rsplit(' ').next());
    let times: Vec<_> = times.collect();
    assert_matches!(*times, [short, "2.0h", "23.0h", "2.5d"] if short.ends_with('s'), "{listed}");

    let json = answered(|| redlock(&fleet, &["ls", "--json"])).await.json();
    assert!(json["locks"][1]["free_in_ms"].as_u64() > Some(3_600_000), "{json}");
}
