//! `--config`: one file for a service and for `redlock`.

use std::fs;
use std::io::{Write, pipe};
use std::process::Stdio;

use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, assert_printed, clean_command, eventually, provision};
use tempfile::{TempDir, tempdir};
use tokio::process::Command;

use super::{Ended, Running, SECRET, answered, ended};

const GUIDE: &str = include_str!("../../../../docs/operate/configuration.md");

const GROUPS: [&str; 3] = ["north", "south", "west"];

/// A working directory with a `locks.toml`.
pub(crate) struct Folder(TempDir);

impl Folder {
    pub(crate) fn new(text: &str) -> Self {
        let folder = Self(tempdir().unwrap());
        folder.write("locks.toml", text);
        folder
    }

    /// The file has these servers and settings, and a deadline that a busy machine can meet.
    pub(crate) fn of(fleet: &Fleet, settings: &str) -> Self {
        Self::new(&format!("servers = {:?}\nserver_deadline = '4s'\n{settings}", fleet.urls()))
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    fn redlock(&self, arguments: &str) -> Command {
        let mut command = Command::from(clean_command(env!("CARGO_BIN_EXE_redlock")));
        command.args(arguments.split_whitespace()).current_dir(&self.0).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub(crate) fn configured(&self, arguments: &str) -> Command {
        self.redlock(&format!("--config locks.toml {arguments}"))
    }
}

/// The first code block in this language under "Several servers".
fn printed(language: &str) -> &'static str {
    let (_, section) = GUIDE.split_once("## Several servers\n").unwrap();
    let (_, block) = section.split_once(&format!("```{language}\n")).unwrap();
    block.split_once("```").unwrap().0
}

#[track_caller]
fn assert_refused(ended: &Ended, part: &str) {
    assert_eq!(ended.code, Some(64), "{ended:?}");
    assert!(ended.stderr.contains(part), "{part}: {ended:?}");
}

#[tokio::test]
async fn the_printed_file_serves_a_service_doctor_and_run_on_nine_servers() {
    let fleet = Fleet::start(9).await;
    let times = format!("ttl = '{LONG_TTL:?}'\nmax_ttl = '{LONG_TTL:?}'\nserver_deadline = '4s'\n");
    let mut text = times + printed("toml");
    for (index, url) in fleet.urls().iter().enumerate() {
        text = text.replace(&format!("redis://{}-{}", GROUPS[index / 3], index % 3 + 1), url);
    }
    assert_eq!(text.matches("://").count(), text.matches("://127.0.0.1").count(), "{text}");
    let folder = Folder::new(&text);
    assert_printed(GUIDE, r#"let config = Config::from_file("locks.toml")?;"#);
    let service = Redlock::new(Config::from_file(folder.0.path().join("locks.toml")).unwrap());
    provision(&service).await;

    let mut output = String::new();
    for line in printed("sh").lines() {
        let ran = answered(|| folder.redlock(line.strip_prefix("redlock ").unwrap())).await;
        assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
        output += &ran.stdout;
    }
    assert_eq!(output.matches(": votes").count(), 9, "{output}");
    assert!(output.ends_with("\nlocked\n"), "{output}");

    for group in GROUPS {
        let mut keys = (0..100).map(|number| format!("job:{number}"));
        let key = keys.find(|key| service.config().group_of(key.as_str()).unwrap() == group);
        let key = key.unwrap();
        let _held = service.lock(key.as_str()).wait(HANG).await.unwrap();

        let denied = answered(|| folder.configured(&format!("run {key} -- true"))).await;

        assert_eq!(denied.code, Some(75), "{group}: {denied:?}");
    }
}

#[tokio::test]
async fn each_command_reads_the_file_and_names_the_ignored_variables_once() {
    let fleet = Fleet::start(1).await;
    let folder = Folder::of(&fleet, "key_prefix = 'app:'");
    let notice = "redlock: ignored because of --config: REDLOCK_SERVERS, REDLOCK_TLL\n";
    let variables = [
        ("REDLOCK_SERVERS", SECRET),
        ("REDLOCK_TLL", SECRET),
        ("REDLOCK_EPOCH", ""),
        ("REDLOCK_KEY", "of an outer run"),
    ];

    for arguments in [
        "provision",
        "doctor --wait",
        "doctor --json",
        "ls",
        "inspect job",
        "release job --force",
        "ring job",
        "records list",
        "run job -- true",
    ] {
        let ran = answered(|| {
            let mut command = folder.configured(arguments);
            command.envs(variables);
            command
        })
        .await;

        assert_eq!(ran.code, Some(0), "{arguments}: {ran:?}");
        assert_eq!(ran.stderr.matches(notice).count(), 1, "{arguments}: {ran:?}");
    }

    let mut watch = Running::start(folder.redlock("watch job --config locks.toml"));
    assert!(watch.line().await.contains("job"));
    assert_eq!(ended(folder.configured("ring job")).await.stderr, "");
}

#[tokio::test]
async fn a_quiet_run_names_no_variable_and_its_job_inherits_them_unchanged() {
    let fleet = Fleet::start(1).await;
    let folder = Folder::of(&fleet, "safety = 'plain'\nkey_prefix = 'app:'");
    let mut command = folder.configured("run --quiet job -- env");
    command.env("REDLOCK_KEY_PREFIX", "other:");

    let ran = ended(command).await;

    let is_ours = |line: &&str| line.starts_with("REDLOCK_") && !line.starts_with("REDLOCK_TEST_");
    let mut inherited: Vec<_> = ran.stdout.lines().filter(is_ours).collect();
    inherited.sort_unstable();
    assert_eq!(inherited, ["REDLOCK_KEY=job", "REDLOCK_KEY_PREFIX=other:"]);
    assert_eq!(ran.stderr, "");
}

#[tokio::test]
async fn an_option_of_the_servers_is_refused_beside_a_file_on_either_side_of_the_command() {
    let folder = Folder::new(printed("toml"));

    for (option, field) in [
        ("--servers=redis://:s3cret@a", "servers"),
        ("--key-prefix=", "key_prefix"),
        ("--safety=plain", "safety"),
        ("--max-ttl=5s", "max_ttl"),
        ("--epoch=1", "epoch"),
        ("--fleet=locks", "fleet"),
        ("--durable", "durable"),
    ] {
        for arguments in [
            format!("--config locks.toml {option} ring job"),
            format!("--config locks.toml ring job {option}"),
            format!("{option} ring job --config locks.toml"),
        ] {
            let refused = ended(folder.redlock(&arguments)).await;

            assert_refused(&refused, &format!("set `{field}` in the file"));
        }
    }
}

/// The drift leaves too little of each TTL for two deadlines, so the refusal shows the deadline.
#[tokio::test]
async fn the_deadline_is_that_of_the_option_or_else_of_the_file_or_else_the_default_of_the_cli() {
    let fleet = Fleet::start(1).await;

    for (settings, options, deadline) in [
        ("server_deadline = '700ms'", "--ttl 3s --server-deadline 900ms", "900ms"),
        ("server_deadline = '700ms'", "--ttl 3s", "700ms"),
        ("", "--ttl 3s", "500ms"),
        ("", "--ttl 1s", "250ms"),
    ] {
        let servers = fleet.urls();
        let folder = Folder::new(&format!(
            "key_prefix = ''\nservers = {servers:?}\nmax_clock_skew = '600ms'\n{settings}"
        ));
        let mut command = folder.configured(&format!("run {options} job -- true"));
        command.env("REDLOCK_SERVER_DEADLINE", "800ms");

        assert_refused(&ended(command).await, deadline);
    }
}

#[tokio::test]
async fn the_default_deadline_fits_into_a_short_ttl_of_the_file() {
    let folder = Folder::new(&format!("ttl = '200ms'\n{}", printed("toml")));

    let ring = ended(folder.configured("ring job")).await;

    assert_eq!(ring.code, Some(0), "{ring:?}");
}

#[tokio::test]
async fn the_file_can_be_a_pipe() {
    let fleet = Fleet::start(1).await;
    let folder = Folder::of(&fleet, "key_prefix = 'app:'");
    let text = fs::read(folder.0.path().join("locks.toml")).unwrap();

    let listed = answered(|| {
        let (reader, mut writer) = pipe().unwrap();
        writer.write_all(&text).unwrap();
        let mut command = folder.redlock("--config /dev/stdin ls --json");
        command.stdin(reader);
        command
    })
    .await;

    assert_eq!(listed.json()["key_prefix"], "app:");
}

#[tokio::test]
async fn a_new_file_moves_the_keys_from_one_server_to_three() {
    let old = Fleet::start(1).await;
    let new = Fleet::start(3).await;
    let folder = Folder::of(&old, "key_prefix = ''\nmax_ttl = '10s'");
    let lists =
        format!("key_prefix = ''\nservers = {:?}\nprevious = [{:?}]", new.urls(), old.urls());
    folder
        .write("new.toml", &format!("{lists}\nepoch = 1\nmax_ttl = '10s'\nserver_deadline = '4s'"));
    assert_eq!(answered(|| folder.configured("provision")).await.code, Some(0));

    let ring = ended(folder.configured("ring job --to new.toml")).await;
    assert!(ring.stdout.contains("1 of 1 keys would move"), "{ring:?}");
    assert_refused(&ended(folder.configured("finish-resharding")).await, "`previous`");

    for step in ["run first-contact -- true", "finish-resharding"] {
        let ran = answered(|| folder.redlock(&format!("--config new.toml {step}"))).await;
        assert_eq!(ran.code, Some(0), "{step}: {ran:?}");
    }

    eventually(HANG, "the refusal of the old file", async || {
        let report = ended(folder.configured("doctor")).await.stdout;
        if report.contains("the epoch of your services") { Ok(()) } else { Err(report) }
    })
    .await;
}

#[tokio::test]
async fn a_mistake_in_the_file_is_refused_with_its_line_and_its_fix() {
    let file = printed("toml");
    let servers = format!("servers = ['redis://:{SECRET}@a']");

    for (text, fix) in [
        (format!("label = 'front desk'\n{file}"), "no spaces"),
        (file.replace("[[cluster]]", "[[clusters]]"), "did you mean cluster?"),
        (format!("[cluster.north]\n{servers}"), "[[cluster]]"),
        (format!("[cluster]\nname = 'north'\n{servers}"), "[[cluster]]"),
        (format!("{file}[previous.north]\n{servers}"), "[[previous]]"),
        (format!("{file}epoch = 1"), "move it to the start of the file"),
        (format!("{file}checks.mode = 'warn'"), "move it to the start of the file"),
        (format!("[locks]\n{servers}"), "at the top level of the file"),
        ("[[server]]\nhost = 'a'\nttl = '5s'".into(), "did you mean servers?"),
        (format!("[clusters.north]\n{servers}"), "did you mean cluster?"),
        (format!("[redis]\npassword = '{SECRET}'"), "belong in the URLs of servers"),
        (servers.replace(']', ""), "not valid TOML"),
    ] {
        let folder = Folder::new(&text);

        let refused = ended(folder.configured("ring job")).await;

        assert_refused(&refused, fix);
        let has_line =
            [" of locks.toml)", "locks.toml, line "].map(|at| refused.stderr.contains(at));
        assert!(has_line.contains(&true), "{refused:?}");
    }
}

#[tokio::test]
async fn a_variable_that_may_stand_for_a_password_leads_to_password_file() {
    for server in [
        "'redis://:${REDIS_PASSWORD}@a'",
        "'redis+cluster://locker:$(REDIS_PASSWORD)@a,b'",
        "'redis+sentinel://a,b,c/main?sentinel_password=${PASSWORD}'",
        "'redis+unix:///a?pass=${REDIS_PASSWORD}'",
        "'${REDIS_URL}'",
        "{ host = 'a', auth = '${REDIS_PASSWORD}' }",
    ] {
        let folder = Folder::new(&format!("servers = [{server}]"));

        assert_refused(&ended(folder.configured("ring job")).await, "password_file");
    }
}

#[tokio::test]
async fn missing_servers_or_a_variable_for_the_file_lead_to_the_option() {
    let folder = Folder::new(printed("toml"));
    let servers = ("REDLOCK_SERVERS", "redis://a");

    for (variables, names_option) in [
        (vec![], true),
        (vec![("REDLOCK_SERVERS", "")], true),
        (vec![("REDLOCK_CONFIG", "locks.toml")], true),
        (vec![("REDLOCK_FILE", "locks.toml")], true),
        (vec![servers, ("REDLOCK_CONFIG", "locks.toml")], true),
        (vec![servers, ("REDLOCK_CONFIG_FILE", "locks.toml")], true),
        (vec![servers, ("REDLOCK_TTL", "5")], false),
    ] {
        let mut command = folder.redlock("ring job");
        command.envs(variables);

        let refused = ended(command).await;

        assert_eq!(refused.code, Some(64), "{refused:?}");
        assert_eq!(refused.stderr.contains("--config"), names_option, "{refused:?}");
    }
}

#[tokio::test]
async fn a_wrong_path_or_deadline_is_refused_without_a_fallback_to_the_variables() {
    let folder = Folder::new(printed("toml"));

    for (options, error) in [
        ("--config missing.toml", "missing.toml can't be read"),
        ("--config .", "can't be read"),
        ("--config=", "--config"),
        ("--config redis://:s3cret@a", "write the path of a file"),
        ("--config locks.toml ring --to redis://:s3cret@a", "write the path of a file"),
        ("--config locks.toml --server-deadline 5", "--server-deadline = 5: "),
        ("--config locks.toml --server-deadline redis://:s3cret@a", "--server-deadline = ***"),
    ] {
        let mut command = folder.redlock(&format!("{options} ring job"));
        command.env("REDLOCK_SERVERS", "redis://a");

        assert_refused(&ended(command).await, error);
    }
}

#[tokio::test]
async fn manual_pages_and_completions_do_not_read_the_file() {
    let folder = Folder::new("not TOML");

    for arguments in ["man", "completions bash"] {
        assert_eq!(ended(folder.configured(arguments)).await.code, Some(0));
    }
}
