//! The files for scheduled jobs in `deploy/`, and the crontab of the README and the guide.

use std::fs;
use std::path::Path;
use std::time::Duration;

use humantime::parse_duration;
use redlock_tests::{Fleet, HANG, clean_command, eventually};
use serde_json::Value;
use tokio::process::Command;

use super::{Ended, answered, ended, redlock, with_servers};

const CRONTAB: &str = include_str!("../../../../deploy/cron/nightly-report");
const CRON_JOB: &str = include_str!("../../../../deploy/kubernetes/nightly-report.yaml");
const SERVICE: &str = include_str!("../../../../deploy/systemd/nightly-report.service");
const TIMER: &str = include_str!("../../../../deploy/systemd/nightly-report.timer");
const REDIS_SERVER: &str =
    include_str!("../../../../deploy/systemd/redis-server.service.d/locks.conf");
const README: &str = include_str!("../../README.md");
const GUIDE: &str = include_str!("../../../../docs/operate/cli.md");

/// The longest time to live in these tests. It is shorter than the `--min-hold` of the files.
const MAX_TTL: &str = "10s";

/// The value of a setting in a file of systemd.
fn setting(file: &'static str, name: &str) -> Option<&'static str> {
    file.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
}

fn cron_job() -> Value {
    serde_saphyr::from_str(CRON_JOB).unwrap()
}

/// The condition and the command of the crontab, as cron passes them to the shell.
fn cron_line() -> (String, &'static str) {
    let line = CRONTAB.lines().find_map(|line| line.strip_prefix("*/15 * * * * ")).unwrap();
    assert_eq!(line.matches('%').count(), line.matches("\\%").count(), "cron ends a command at %");
    let (condition, command) = line.split_once(" || ").unwrap();
    (condition.replace("\\%", "%"), command)
}

/// The command of each file.
fn commands() -> [String; 3] {
    let (_, crontab) = cron_line();
    let service = setting(SERVICE, "ExecStart").unwrap();
    let container = &cron_job()["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0];
    let words = container["command"].as_array().unwrap().iter();
    let words: Vec<_> = words.map(|word| word.as_str().unwrap()).collect();
    [crontab.into(), service.into(), words.join(" ")]
}

/// Runs a command of the files as cron does. The report adds a line to `log`.
fn start(command: &str, fleet: &Fleet, log: &Path) -> Command {
    let (redlock, report) = command.split_once(" nightly-report -- /usr/local/bin/report").unwrap();
    assert_eq!(report, "");
    let (_, options) = redlock.split_once("redlock ").unwrap();
    let script = format!("echo ran >>{}", log.display());
    let options = ["--max-ttl", MAX_TTL].into_iter().chain(options.split(' '));
    let job = ["nightly-report", "--", "sh", "-c", &script];
    with_servers(fleet, &options.chain(job).collect::<Vec<_>>())
}

/// Runs the job on two machines whose clocks agree, and then on one whose clock is late. Returns
/// how often it ran.
async fn night(command: &str, fleet: &Fleet) -> usize {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let machine = async || {
        let run = answered(|| start(command, fleet, &log)).await;
        assert_eq!(run.code, Some(0), "{run:?}");
        assert_eq!(run.stdout, "", "{run:?}");
        run
    };
    let (first, second) = tokio::join!(machine(), machine());
    let late = machine().await;
    if command.contains("--quiet") {
        let silent = Ended { code: Some(0), stdout: String::new(), stderr: String::new() };
        assert_eq!([first, second, late], [silent.clone(), silent.clone(), silent]);
    }
    fs::read_to_string(log).unwrap().lines().count()
}

#[tokio::test]
async fn one_machine_runs_the_job_of_each_file_on_the_first_night() {
    let [crontab, service, cron_job] = &commands();
    let fleets = tokio::join!(Fleet::start(3), Fleet::start(3), Fleet::start(1));
    let nights = tokio::join!(
        night(crontab, &fleets.0),
        night(service, &fleets.1),
        night(cron_job, &fleets.2)
    );
    assert_eq!(nights, (1, 1, 1));
}

#[tokio::test]
async fn the_job_of_each_file_keeps_out_a_machine_that_is_half_an_hour_late() {
    for command in commands() {
        let fleet = Fleet::start(1).await;
        let provisioned = answered(|| with_servers(&fleet, &["--max-ttl", MAX_TTL, "provision"]));
        assert_eq!(provisioned.await.code, Some(0));

        assert_eq!(night(&command, &fleet).await, 1);

        let left = fleet[0].pttl("nightly-report").await;
        assert!(left > Some(Duration::from_mins(30)), "{command}: {left:?}");
    }
}

#[tokio::test]
async fn one_machine_runs_the_job_after_one_and_after_three_servers_restarted() {
    let [crontab, ..] = &commands();
    let night_after = async |restarted| {
        let fleet = Fleet::start(3).await;
        let provisioned = answered(|| with_servers(&fleet, &["--max-ttl", MAX_TTL, "provision"]));
        assert_eq!(provisioned.await.code, Some(0));
        for server in 0..restarted {
            fleet.restart(server).await;
        }
        night(crontab, &fleet).await
    };
    assert_eq!(tokio::join!(night_after(1), night_after(3)), (1, 1));
}

#[tokio::test]
async fn a_job_is_not_repeated_after_its_servers_restarted_with_their_data() {
    let after_restart = async |servers| {
        let fleet = Fleet::start(servers).await;
        let redlock =
            |arguments: &[&str]| with_servers(&fleet, &[&["--max-ttl", "5m"], arguments].concat());
        assert_eq!(answered(|| redlock(&["provision"])).await.code, Some(0));
        let job = || redlock(&["run", "--min-hold", "5m", "job", "--", "echo", "ran"]);
        assert_eq!(ended(job()).await.stdout, "ran\n");
        for server in &fleet {
            server.run(&["SAVE"]).await;
            server.restart().await;
        }
        let second = answered(job).await;
        assert_eq!(second.code, Some(75), "{second:?}");
        assert_eq!(second.stdout, "", "{second:?}");
        assert!(second.stderr.contains("runs the command or has run it"), "{second:?}");
    };
    tokio::join!(after_restart(1), after_restart(3));
}

#[tokio::test]
async fn a_job_that_failed_is_no_success_when_it_is_started_again() {
    let fleet = Fleet::start(1).await;
    let twice = async |key: &str, options: &[&str], script: &str| {
        let job = ["run", "--quiet", "-E", "0", "--min-hold", "5m"];
        let arguments = [&job[..], options, &[key, "--", "sh", "-c", script]].concat();
        let first = ended(redlock(&fleet, &arguments)).await;
        let second = answered(|| redlock(&fleet, &arguments)).await;
        assert_eq!(second.stdout, "", "{second:?}");
        assert_eq!(second.stderr.contains("has failed on"), second.code != Some(0), "{second:?}");
        (first.code.unwrap(), second.code.unwrap())
    };

    assert_eq!(twice("succeeds", &[], "echo ran").await, (0, 0));
    assert_eq!(twice("fails", &[], "echo ran; exit 3").await, (3, 75));
    assert_eq!(twice("is killed", &[], "echo ran; kill -9 $$").await, (137, 75));
    assert_eq!(twice("is stopped", &[], "echo ran; kill $PPID; exec sleep 900").await, (143, 75));
    assert_eq!(twice("hangs", &["--max-hold", "1s"], "echo ran; exec sleep 900").await, (70, 75));
    assert_eq!(twice("has a permit", &["--permits", "1"], "echo ran; exit 3").await, (3, 75));
}

#[tokio::test]
async fn a_job_that_succeeds_after_its_key_was_released_by_hand_does_not_count_as_failed() {
    let fleet = Fleet::start(1).await;
    let job =
        |program| redlock(&fleet, &["run", "-E", "0", "--min-hold", "5m", "job", "--", program]);

    assert_eq!(answered(|| job("false")).await.code, Some(1));
    assert_eq!(answered(|| job("true")).await.code, Some(75));

    let release = || redlock(&fleet, &["release", "job", "--force", "--yes"]);
    assert_eq!(answered(release).await.code, Some(0));

    for _ in 0..2 {
        let ended = answered(|| job("true")).await;
        assert_eq!(ended.code, Some(0), "{ended:?}");
    }
}

#[tokio::test]
async fn a_job_keeps_its_keys_for_the_rest_of_min_hold_and_no_longer() {
    let fleet = Fleet::start(1).await;
    let redlock =
        |arguments: &[&str]| with_servers(&fleet, &[&["--max-ttl", "10m"], arguments].concat());

    assert_eq!(answered(|| redlock(&["provision"])).await.code, Some(0));

    for (key, program) in [("succeeds", "true"), ("fails", "false")] {
        ended(redlock(&["run", "--ttl", "10m", "--min-hold", "5m", key, "--", program])).await;
    }
    for key in ["succeeds", "fails", "fails#failed"] {
        let rest = Duration::from_mins(3)..=Duration::from_mins(5);
        eventually(HANG, key, async || {
            fleet[0].pttl(key).await.is_some_and(|left| rest.contains(&left))
        })
        .await;
    }
}

#[tokio::test]
async fn all_files_start_the_job_at_the_same_time_in_any_time_zone() {
    assert_eq!(setting(TIMER, "OnCalendar"), Some("*-*-* 03:00:00 UTC"));
    assert_eq!(cron_job()["spec"]["schedule"], "0 3 * * *");
    assert_eq!(cron_job()["spec"]["timeZone"], "Etc/UTC");

    // Each quarter of an hour of one day, in seconds since 1970, on a machine that is 5:45 ahead.
    let (condition, _) = cron_line();
    let day = format!(
        r#"date() {{ command date -d "@$now" "$@"; }}
           for now in $(seq 0 900 86399); do {condition} || echo "$now"; done"#
    );
    let starts = Command::from(clean_command("sh"))
        .args(["-c", &day])
        .env("TZ", "NPT-5:45")
        .output()
        .await
        .unwrap();
    assert_eq!(String::from_utf8(starts.stdout).unwrap(), format!("{}\n", 3 * 60 * 60));
}

#[tokio::test]
async fn no_file_runs_its_job_until_the_prefix_is_filled_in() {
    let fleet = Fleet::start(1).await;
    let cron_job = cron_job();
    let container = &cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0];
    let mut variables = container["env"].as_array().unwrap().iter();
    let in_cluster = variables.find(|variable| variable["name"] == "REDLOCK_KEY_PREFIX").unwrap();

    for prefix in [
        setting(CRONTAB, "REDLOCK_KEY_PREFIX").unwrap(),
        setting(SERVICE, "Environment=REDLOCK_KEY_PREFIX").unwrap(),
        in_cluster["value"].as_str().unwrap(),
    ] {
        let job = |prefix: &str| {
            let mut job = redlock(&fleet, &["run", "job", "--", "echo", "ran"]);
            job.env("REDLOCK_KEY_PREFIX", prefix);
            job
        };

        let unchanged = ended(job(prefix)).await;
        let filled_in = answered(|| job(&prefix.replace("{{prefix}}", "locks:"))).await;

        assert_eq!(unchanged.code, Some(64), "{unchanged:?}");
        assert!(unchanged.stderr.contains("not filled in"), "{unchanged:?}");
        assert_eq!(filled_in.stdout, "ran\n", "{filled_in:?}");
    }
}

#[test]
fn a_lock_server_starts_after_the_clock_of_its_machine_was_set() {
    assert_eq!(setting(REDIS_SERVER, "After"), Some("time-sync.target"));
}

#[test]
fn schedulers_start_the_job_within_two_fifths_of_min_hold() {
    let min_hold = |command: &String| {
        let (_, options) = command.split_once("--min-hold ").unwrap();
        parse_duration(options.split(' ').next().unwrap()).unwrap()
    };
    let [_, service, in_cluster] = &commands();

    let accuracy = parse_duration(setting(TIMER, "AccuracySec").unwrap()).unwrap();
    assert!(accuracy <= min_hold(service) / 5 * 2);
    assert_eq!(setting(TIMER, "Persistent"), Some("false"));

    let cron_job = cron_job();
    let deadline = cron_job["spec"]["startingDeadlineSeconds"].as_u64().unwrap();
    assert!(Duration::from_secs(deadline) <= min_hold(in_cluster) / 5 * 2);
    // A second start after `min_hold` would run the job again.
    assert_eq!(cron_job["spec"]["jobTemplate"]["spec"]["backoffLimit"], 0);
}

#[test]
fn the_readme_and_the_guide_have_the_crontab_that_is_tested() {
    let crontab = CRONTAB.replace("{{prefix}}", "locks:");
    let variables = crontab.lines().filter(|line| line.starts_with("REDLOCK_"));
    assert!(variables.clone().any(|line| line.starts_with("REDLOCK_KEY_PREFIX=")));
    let (_, command) = cron_line();

    for page in [README, GUIDE] {
        assert!(variables.clone().all(|line| page.contains(&format!("\n{line}\n"))));
        assert!(page.contains(&format!("\n0 3 * * * {command}\n")), "{command}");
    }
}
