//! The commands of `redlock once` in `deploy/`, in the README of the CLI and in its guide.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use redlock_tests::{HANG, clean_command, eventually};
use tokio::process::Command;

use super::stores::start_postgres;
use super::{Site, ended, silent_success};
use crate::printed_jobs::install;
use crate::scheduled_jobs::{CRONTAB, GUIDE, README, SERVICE, TIMER, container, cron_job, setting};

const PROGRAMS: &str = "/usr/local/bin";

/// The lines of a page or a file that start `redlock`, without their times.
fn cron_commands(text: &str) -> impl Iterator<Item = &str> {
    let commands = text.lines().filter_map(|line| Some(line.split_once(" * * * ")?.1));
    commands.filter(|command| command.starts_with("/usr/local/bin/redlock "))
}

/// Installs stand-ins for the programs of the printed jobs, which add their names to `log`.
fn install_programs(folder: &Path) {
    for program in ["report", "dump", "send", "psql", "cleanup"] {
        install(folder, program, &format!("echo {program} >>log"));
    }
    // Files have vanished during the transfer.
    install(folder, "rsync", "echo rsync >>log; exit 24");
}

fn take_log(site: &Site) -> String {
    let log = site.folder.path().join("log");
    let text = fs::read_to_string(&log).unwrap_or_default();
    fs::write(log, "").unwrap();
    text
}

/// Passes a printed command to the shell.
fn in_shell(site: &Site, command: &str) -> Command {
    let (_, arguments) = command.split_once("redlock ").unwrap();
    let arguments = arguments.replace(PROGRAMS, ".");
    let mut shell = Command::from(clean_command("sh"));
    shell
        .args(["-c", &format!(r#"PATH="$PWD:$PATH"; "$PROGRAM" --server-deadline 4s {arguments}"#)])
        .current_dir(&site.folder)
        .env("PROGRAM", env!("CARGO_BIN_EXE_redlock"))
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("REDLOCK_MAX_TTL", site.max_ttl)
        .env("REDLOCK_SERVERS", site.fleet[0].url())
        .env("IDEMPOTENCY_STORE", &site.store)
        .kill_on_drop(true);
    shell
}

/// Waits if a day could end during the test. Days in Berlin and in UTC begin at these hours.
async fn avoid_midnight() {
    let is_near = || {
        let minute = jiff::Timestamp::now().as_second() / 60 % (24 * 60);
        minute >= 21 * 60 && minute % 60 >= 57
    };
    eventually(Duration::from_mins(10), "the next day", async || !is_near()).await;
}

#[tokio::test]
async fn the_job_of_each_deployment_runs_on_one_of_three_machines() {
    let words = container()["command"].as_array().unwrap().clone();
    let words: Vec<_> = words.iter().map(|word| word.as_str().unwrap()).collect();
    let in_cluster = words.join(" ").replace("$(JOB_NAME)", "nightly-report-29991060");
    let commands = [
        cron_commands(CRONTAB).next().unwrap(),
        setting(SERVICE, "ExecStart").unwrap(),
        &in_cluster,
    ];
    let server = start_postgres().await;
    let site = Site { store: server.url("postgres"), ..Site::start().await };
    install_programs(site.folder.path());

    for command in commands {
        let _ = server.run("DROP TABLE IF EXISTS idempotency_records");
        avoid_midnight().await;
        let machine = || ended(in_shell(&site, command));

        let (first, second) = tokio::join!(machine(), machine());
        let late = machine().await;

        assert_eq!([first.code, second.code], [Some(0); 2], "{first:?} {second:?}");
        assert_eq!(late, silent_success());
        assert_eq!(take_log(&site), "report\n", "{command}");
    }
}

#[test]
fn each_deployment_has_a_store_and_a_key_that_fits_its_scheduler() {
    let container = container();
    let variables = container["env"].as_array().unwrap();
    let variable = |name: &str| variables.iter().find(|one| one["name"] == name).unwrap();
    let (_, zone) = setting(TIMER, "OnCalendar").unwrap().rsplit_once(' ').unwrap();

    for text in [CRONTAB, SERVICE, README, GUIDE] {
        assert!(text.contains("IDEMPOTENCY_STORE=postgres://"));
    }
    assert!(setting(SERVICE, "ExecStart").unwrap().contains(&format!(" --zone {zone} ")));
    assert_eq!(setting(TIMER, "Persistent"), Some("false"));
    assert!(variable("IDEMPOTENCY_STORE")["valueFrom"]["secretKeyRef"].is_object());
    assert_eq!(
        variable("JOB_NAME")["valueFrom"]["fieldRef"]["fieldPath"],
        "metadata.labels['batch.kubernetes.io/job-name']"
    );
    assert_eq!(cron_job()["spec"]["timeZone"], "Etc/UTC");
}

#[tokio::test]
async fn the_printed_job_ignores_only_its_harmless_exit_code() {
    let site = Site::start().await;
    let command = cron_commands(GUIDE).find(|command| command.contains("rsync")).unwrap();

    for (code, is_done) in [(0, true), (24, true), (23, false)] {
        install(site.folder.path(), "rsync", &format!("exit {code}"));
        let command = command.replace(" mirror -- ", &format!(" mirror-{code} -- "));

        let ran = ended(in_shell(&site, &command)).await;

        assert_eq!(ran.code == Some(0), is_done, "{code}: {ran:?}");
    }
}

/// Hides the jobs of this machine, installs the programs of the working directory, and runs cron.
/// The mounts end with the namespace.
const CRON: &str = r#"
set -e
for folder in /etc/cron.d /var/spool/cron/crontabs /usr/local/bin /run; do
  mount -t tmpfs -o mode=755 none "$folder"
done
mount --bind /dev/null /etc/crontab
cp report cleanup /usr/local/bin
cp "$PROGRAM" /usr/local/bin/redlock
crontab lines
exec /usr/sbin/cron -f"#;

#[tokio::test]
#[ignore = "needs root and the cron of Debian"]
async fn each_printed_crontab_line_runs_its_job_once_under_a_real_cron() {
    let server = start_postgres().await;
    let site = Site { store: server.url("postgres"), ..Site::with_max_ttl("30s").await };
    let folder = site.folder.path();
    install_programs(folder);
    let mut lines = format!(
        "MAILTO=\"\"\nHOME={0}\nPATH={0}:/usr/bin:/bin\nSHELL={0}/shell\n\
         REDLOCK_SERVERS={1}\nREDLOCK_KEY_PREFIX=locks:\nIDEMPOTENCY_STORE={2}\n",
        folder.display(),
        site.fleet[0].url(),
        site.store
    );
    install(folder, "shell", r#"/bin/sh "$@" 2>>errors; echo $? >>codes"#);
    let commands: Vec<_> = [CRONTAB, README, GUIDE].into_iter().flat_map(cron_commands).collect();
    // Each line appears once for each of three machines.
    lines.extend(commands.iter().map(|command| format!("* * * * * {command}\n").repeat(3)));
    fs::write(folder.join("lines"), lines).unwrap();
    avoid_midnight().await;

    let mut cron = Command::from(clean_command("unshare"));
    cron.args(["--mount", "sh", "-c", CRON]).env("PROGRAM", env!("CARGO_BIN_EXE_redlock"));
    let mut cron =
        cron.current_dir(folder).stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let read = |file: &str| fs::read_to_string(folder.join(file)).unwrap_or_default();
    eventually(HANG, "the starts of two minutes", async || {
        assert_eq!(cron.try_wait().unwrap(), None, "cron runs");
        read("codes").lines().count() >= 2 * 3 * commands.len()
    })
    .await;
    cron.kill().await.unwrap();

    assert!(read("codes").lines().all(|code| code == "0"), "{}", read("errors"));
    let log = take_log(&site);
    let mut runs: Vec<_> = log.lines().collect();
    runs.sort_unstable();
    // The report of `deploy/` has another name than that of the pages.
    assert_eq!(runs, ["cleanup", "dump", "psql", "report", "report", "rsync", "send"]);
}
