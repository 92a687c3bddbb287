//! The job with `--min-hold` of the guide, and the settings of the scheduled jobs in `deploy/`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use redlock_tests::{Fleet, HANG, eventually};
use serde_json::Value;
use tokio::process::Command;

use super::{Ended, answered, ended, redlock, with_servers};

pub(crate) const CRONTAB: &str = include_str!("../../../../deploy/cron/nightly-report");
const CRON_JOB: &str = include_str!("../../../../deploy/kubernetes/nightly-report.yaml");
pub(crate) const SERVICE: &str = include_str!("../../../../deploy/systemd/nightly-report.service");
pub(crate) const TIMER: &str = include_str!("../../../../deploy/systemd/nightly-report.timer");
const REDIS_SERVER: &str =
    include_str!("../../../../deploy/systemd/redis-server.service.d/locks.conf");
pub(crate) const README: &str = include_str!("../../README.md");
pub(crate) const GUIDE: &str = include_str!("../../../../docs/operate/cli.md");

/// The longest time to live in these tests. It is shorter than the `--min-hold` of the guide.
const MAX_TTL: &str = "10s";

/// The value of a setting in a file of systemd.
pub(crate) fn setting(file: &'static str, name: &str) -> Option<&'static str> {
    file.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
}

pub(crate) fn cron_job() -> Value {
    serde_saphyr::from_str(CRON_JOB).unwrap()
}

pub(crate) fn container() -> Value {
    cron_job()["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0].clone()
}

/// The guide's command for a job that may run twice.
fn printed() -> &'static str {
    let mut commands = GUIDE.lines().filter_map(|line| Some(line.split_once(" * * * ")?.1));
    commands.find(|command| command.contains(" --min-hold ")).unwrap()
}

/// Runs the command as cron does. The job adds a line to `log`.
fn start(command: &str, fleet: &Fleet, log: &Path) -> Command {
    let redlock = command.strip_suffix(" cleanup -- /usr/local/bin/cleanup").unwrap();
    let (_, options) = redlock.split_once("redlock ").unwrap();
    let script = format!("echo ran >>{}", log.display());
    let options = ["--max-ttl", MAX_TTL].into_iter().chain(options.split(' '));
    let job = ["cleanup", "--", "sh", "-c", &script];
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
    let silent = Ended { code: Some(0), stdout: String::new(), stderr: String::new() };
    assert_eq!([first, second, late], [silent.clone(), silent.clone(), silent]);
    fs::read_to_string(log).unwrap().lines().count()
}

#[tokio::test]
async fn one_machine_runs_the_job_on_the_first_night() {
    let (three, one) = tokio::join!(Fleet::start(3), Fleet::start(1));
    assert_eq!(tokio::join!(night(printed(), &three), night(printed(), &one)), (1, 1));
}

#[tokio::test]
async fn the_job_keeps_out_a_machine_in_the_hour_that_repeats() {
    let fleet = Fleet::start(1).await;
    let provisioned = answered(|| with_servers(&fleet, &["--max-ttl", MAX_TTL, "provision"]));
    assert_eq!(provisioned.await.code, Some(0));

    assert_eq!(night(printed(), &fleet).await, 1);

    let left = fleet[0].pttl("cleanup").await;
    assert!(left > Some(Duration::from_mins(90)), "{left:?}");
}

#[tokio::test]
async fn one_machine_runs_the_job_after_one_and_after_three_servers_restarted() {
    let night_after = async |restarted| {
        let fleet = Fleet::start(3).await;
        let provisioned = answered(|| with_servers(&fleet, &["--max-ttl", MAX_TTL, "provision"]));
        assert_eq!(provisioned.await.code, Some(0));
        for server in 0..restarted {
            fleet.restart(server).await;
        }
        night(printed(), &fleet).await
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
async fn no_file_runs_its_job_until_the_prefix_is_filled_in() {
    let fleet = Fleet::start(1).await;
    let container = container();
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
