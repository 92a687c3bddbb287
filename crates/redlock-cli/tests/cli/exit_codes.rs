//! The environment, the input and the exit codes of `redlock run`.

use std::fs::{self, File, Permissions};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::Duration;

use redlock_tests::{Fleet, HANG, clean_command, eventually};
use tokio::process::Command;

use super::{
    SECRET, WAIT, answered, ended, eventually_released, redlock, started_by, with_servers,
};

#[tokio::test]
async fn the_exit_code_is_the_status_of_the_command() {
    let fleet = Fleet::start(3).await;
    for (script, code) in [("exit 0", 0), ("exit 7", 7), ("kill -9 $$", 137)] {
        let arguments = ["run", "--wait", WAIT, "job", "--", "sh", "-c", script];
        let run = ended(redlock(&fleet, &arguments)).await;
        assert_eq!(run.code, Some(code), "{script}: {run:?}");
        eventually_released(&fleet).await;
    }
    for (program, code) in [("/no/such/program", 127), ("/", 126)] {
        let run = ended(redlock(&fleet, &["run", "job", "--", program])).await;
        assert_eq!(run.code, Some(code), "{run:?}");
        assert!(run.stderr.contains(&format!("can't run `{program}`")), "{run:?}");
        eventually_released(&fleet).await;
    }
}

#[tokio::test]
async fn an_invalid_argument_ends_with_64_and_is_named_without_passwords() {
    let fleet = Fleet::start(1).await;
    let url = format!("redis://:{SECRET}@127.0.0.1");
    for (arguments, part) in [
        (&["run", "job"][..], "<COMMAND>"),
        (&["run", "--ttl", "10", "job", "--", "true"], "--ttl"),
        (&["run", "--ttl", "1ms", "job", "--", "true"], "ttl = 1ms"),
        (&["run", "--permits", "0", "job", "--", "true"], "permits = 0"),
        (&["run", "", "--", "true"], "the key is empty"),
        (&["doctor", "--servers", "redis://a,redis://b"], "name 1 or 3"),
        (&["doctor", "--servers", &format!("{url}/x")], "--servers[0][0] = redis://***"),
        (&["doctor", "--servers", "redis://a,redis://b,", &url], "without spaces"),
        (&["doctor", "--servers", ""], "--servers = (empty or not set)"),
        (&["doctor", "--max-ttl", "5"], "--max-ttl = 5: write a time with its unit"),
        (&["inspect", "job", "--max-ttl", "1M"], "--max-ttl = 1M: M can mean minutes or months"),
        (&["run", "--wait", "1M", "job", "--", "true"], "M can mean minutes or months"),
        (&["doctor", "--epoch", "x"], "--epoch = x: write a whole number"),
        (&["release", "job"], "--token"),
        (&["release", "job"], "--force"),
        (&["finish-resharding"], "REDLOCK_PREVIOUS"),
        (&["release", "job", "--token", &format!("{SECRET} {SECRET}")], "--token: the token has"),
    ] {
        let refused = ended(redlock(&fleet, arguments)).await;
        assert_eq!(refused.code, Some(64), "{arguments:?}: {refused:?}");
        assert!(refused.stderr.contains(part), "{arguments:?}: {refused:?}");
    }
}

/// Without quotes, the shell makes several arguments of a URL with a space.
#[tokio::test]
async fn no_error_repeats_a_part_of_a_url() {
    let fleet = Fleet::start(1).await;

    let part = format!("{SECRET}@127.0.0.1");
    let option = format!("--{part}");
    let short = format!("-{part}");

    for (arguments, hint) in [
        (&["doctor", "--servers", "redis://u:my", &part][..], "without spaces"),
        (&["--servers", "redis://u:my", &part, "doctor"], "without spaces"),
        (&["doctor", "--servers", "redis://u:my", &option], "without spaces"),
        (&["doctor", "--servers", "redis://u:my", &short], "without spaces"),
        (&["completions", "--servers", "redis://u:my", &part], "<SHELL>"),
        (&["man", "--servers", "redis://u:my", &part], "`redlock help`"),
        (&["ls", "--servers", "redis://u:my", "--limit", &part], "--limit"),
        (&["doctor", "--max-ttl", &format!("redis://:{part}")], "--max-ttl"),
        (&["doctor", "--epoch", &format!("redis://:{part}")], "--epoch"),
        (&["doctor", "--server-deadline", &format!("redis://:{part}")], "--server-deadline"),
        (&["run", "job", "--ttl", &format!("redis://:{part}"), "--", "true"], "--ttl"),
    ] {
        let refused = ended(redlock(&fleet, arguments)).await;
        assert_eq!(refused.code, Some(64), "{arguments:?}: {refused:?}");
        assert!(refused.stderr.contains(hint), "{arguments:?}: {refused:?}");
    }

    let misplaced = ended(redlock(&fleet, &["run", "job", "--", &format!("redis://:{part}")]));
    assert_eq!(misplaced.await.code, Some(127));
}

#[tokio::test]
async fn output_that_can_not_be_written_is_an_error_unless_its_reader_is_gone() {
    let fleet = Fleet::start(1).await;
    for arguments in
        [&["ls", "--json"][..], &["watch", "job"], &["man"], &["completions", "bash"], &["--help"]]
    {
        let full = || Stdio::from(File::create("/dev/full").unwrap());
        let without_reader = || Stdio::from(OwnedFd::from(UnixStream::pair().unwrap().0));
        for (output, expected) in [(&full as &dyn Fn() -> Stdio, 71), (&without_reader, 0)] {
            // On a busy machine, the server may answer too late.
            let code = eventually(HANG, "an answer of the server", async || {
                let ended = redlock(&fleet, arguments).stdout(output()).status().await.unwrap();
                ended.code().filter(|code| *code != 69).ok_or(ended)
            });
            assert_eq!(code.await, expected, "{arguments:?}");
        }
    }
}

#[tokio::test]
async fn options_replace_the_variables_of_the_services() {
    let fleet = Fleet::start(1).await;
    let key = async |arguments: &[&str]| {
        let mut command = redlock(&fleet, arguments);
        command.env("REDLOCK_KEY_PREFIX", "app:").env("REDLOCK_TTL", "9s").env("REDLOCK_EPOCH", "");
        let run = ended(command).await;
        assert_eq!(run.code, Some(0), "{run:?}");
        fleet[0].keys().await
    };
    let run = ["run", "--wait", WAIT, "--min-hold", "1h", "job", "--", "true"];

    assert_eq!(key(&run).await, ["app:job"]);
    assert_eq!(key(&[&["--key-prefix", "b:"], &run[..]].concat()).await, ["app:job", "b:job"]);

    let mut misspelled = redlock(&fleet, &["doctor"]);
    misspelled.env("REDLOCK_KEYPREFIX", "app:");
    let refused = ended(misspelled).await;
    assert_eq!(refused.code, Some(64), "{refused:?}");
    assert!(refused.stderr.contains("did you mean REDLOCK_KEY_PREFIX?"), "{refused:?}");
}

#[tokio::test]
async fn a_command_runs_only_if_a_majority_of_the_servers_votes() {
    let fleet = Fleet::start(3).await;
    for (running, wait, code, stdout) in [(2, WAIT, 0, "ran\n"), (1, "0s", 69, "")] {
        fleet.kill(running);
        let arguments = ["run", "--server-wait", wait, "job", "--", "echo", "ran"];
        let run = ended(redlock(&fleet, &arguments)).await;
        assert_eq!(run.code, Some(code), "{run:?}");
        assert_eq!(run.stdout, stdout, "{run:?}");
        assert_eq!(run.stderr.contains("redlock doctor"), code == 69, "{run:?}");
    }
}

#[tokio::test]
async fn the_command_has_the_key_the_fencing_token_the_slot_and_the_input() {
    let fleet = Fleet::start(3).await;
    let provisioned = answered(|| with_servers(&fleet, &["provision"])).await;
    assert!(provisioned.stdout.contains("the servers are new, and vote now"), "{provisioned:?}");

    let mut tokens = Vec::new();
    for _ in 0..2 {
        let script = "echo \"$REDLOCK_KEY,$REDLOCK_SLOT,$REDLOCK_FENCING_TOKEN\"";
        let arguments = ["run", "--wait", WAIT, "job", "--", "sh", "-c", script];
        let mut command = with_servers(&fleet, &arguments);
        command.env("REDLOCK_SLOT", "of an outer command");
        let run = ended(command).await;
        let token = run.stdout.strip_prefix("job,,").map(|token| token.trim().parse::<u64>());
        tokens.push(token.unwrap_or_else(|| panic!("{run:?}")).unwrap());
    }
    assert!(tokens[0] < tokens[1], "{tokens:?}");

    let script = "echo $REDLOCK_SLOT; cat";
    let arguments = ["run", "--wait", WAIT, "--permits", "1", "job", "--", "sh", "-c", script];
    let mut command = with_servers(&fleet, &arguments);
    command.stdin(Stdio::from(File::open("Cargo.toml").unwrap()));
    let run = ended(command).await;
    assert!(run.stdout.starts_with("0\n[package]\n"), "{run:?}");
}

#[tokio::test]
async fn the_exit_code_is_kept_if_the_caller_ignores_the_end_of_children() {
    let fleet = Fleet::start(3).await;
    let starter = ["env", "--ignore-signal=CHLD"];
    let arguments = ["--safety", "plain", "run", "--wait", WAIT, "job", "--", "sh", "-c", "exit 3"];
    let run = ended(started_by(&starter, &fleet, &arguments)).await;
    assert_eq!(run.code, Some(3), "{run:?}");
    assert_eq!(run.stderr, "", "{run:?}");
}

#[tokio::test]
async fn a_command_that_does_not_start_leaves_no_lock_although_min_hold_is_set() {
    let fleet = Fleet::start(3).await;
    let run = async |permits: &[&str], program: &str| {
        let options = ["run", "--wait", WAIT, "--min-hold", "1h"];
        let arguments = [&options[..], permits, &["job", "--", program]].concat();
        ended(redlock(&fleet, &arguments)).await
    };
    for (program, code) in [("/no/such/program", 127), ("no-such-program", 127), ("/", 126)] {
        assert_eq!(run(&[], program).await.code, Some(code), "{program}");
    }
    let commands = fleet.commands().await;
    assert!(!commands.contains_key("set"), "a key was locked: {commands:?}");

    // Only the system notices that the interpreter is missing.
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("script");
    fs::write(&script, "#!/no/such/interpreter\n").unwrap();
    fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
    for permits in [&[][..], &["--permits", "1"]] {
        let failed = run(permits, script.to_str().unwrap()).await;
        assert_eq!(failed.code, Some(127), "{failed:?}");
        eventually_released(&fleet).await;
    }
}

#[tokio::test]
async fn a_script_without_an_interpreter_line_runs_in_a_shell_as_under_cron() {
    let fleet = Fleet::start(3).await;
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("script");

    fs::write(&script, "echo \"$REDLOCK_KEY $*\"; exit 7\n").unwrap();
    fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
    for program in ["script", script.to_str().unwrap()] {
        let arguments = ["run", "--wait", WAIT, "job", "--", program, "a b", "c"];
        let mut run = redlock(&fleet, &arguments);
        run.env("PATH", format!("{}:/usr/bin:/bin", folder.path().display()));
        let run = ended(run).await;
        assert_eq!(run.code, Some(7), "{run:?}");
        assert_eq!(run.stdout, "job a b c\n", "{run:?}");
    }
}

#[tokio::test]
async fn a_command_runs_after_the_quarantine_of_restarted_servers() {
    let fleet = Fleet::start(3).await;
    let redlock =
        |arguments: &[&str]| with_servers(&fleet, &[&["--max-ttl", "10s"], arguments].concat());

    assert_eq!(answered(|| redlock(&["provision"])).await.code, Some(0));

    for wait in [&[][..], &["--wait", "0s"]] {
        fleet.restart(0).await;
        fleet.restart(1).await;
        let run = ended(redlock(&[&["run"], wait, &["job", "--", "echo", "ran"]].concat())).await;
        assert_eq!(run.code, Some(0), "{run:?}");
        assert_eq!(run.stdout, "ran\n", "{run:?}");
    }
}

#[tokio::test]
async fn a_locked_key_ends_with_the_conflict_exit_code_if_it_is_set() {
    let fleet = Fleet::start(3).await;
    let run = async |options: &[&str]| {
        let arguments = [&["run"], options, &["job", "--", "echo", "ran"]].concat();
        let run = answered(|| redlock(&fleet, &arguments)).await;
        assert_eq!(run.stdout, "", "{run:?}");
        (run.code.unwrap(), run.stderr)
    };

    for server in &fleet {
        server.set_foreign("job", "of another program", Duration::from_secs(600)).await;
    }

    for (options, code) in
        [(&[][..], 75), (&["-E", "0"], 0), (&["--conflict-exit-code", "9", "--min-hold", "9s"], 9)]
    {
        let (ended, stderr) = run(options).await;
        assert_eq!(ended, code, "{options:?}: {stderr}");
        assert!(stderr.contains("job: locked by another holder"), "{stderr}");
    }

    assert_eq!(run(&["-E", "0", "--quiet"]).await, (0, String::new()));
    assert_eq!(run(&["-E", "256"]).await.0, 64);

    // The command would never run, and a success would hide that.
    for server in &fleet {
        server.run(&["PERSIST", "job"]).await;
    }
    let (ended, stderr) = run(&["-E", "0", "--quiet"]).await;
    assert_eq!(ended, 75, "{stderr}");
    assert!(stderr.contains("never expires"), "{stderr}");
}

#[tokio::test]
async fn the_default_server_deadline_fits_a_short_ttl() {
    for (variable, time) in
        [("REDLOCK_TTL", "1s"), ("REDLOCK_TTL", "50ms"), ("REDLOCK_MAX_TTL", "500ms")]
    {
        let mut command = Command::from(clean_command(env!("CARGO_BIN_EXE_redlock")));
        // No server is contacted.
        command
            .args(["ring", "job"])
            .env("REDLOCK_KEY_PREFIX", "\"\"")
            .env("REDLOCK_SERVERS", "redis://a")
            .env(variable, time);
        let ring = ended(command).await;
        assert_eq!(ring.code, Some(0), "{variable}={time}: {ring:?}");
    }
    let fleet = Fleet::start(1).await;
    for ttl in ["1s", "50ms"] {
        let run = answered(|| {
            let mut command = Command::from(clean_command(env!("CARGO_BIN_EXE_redlock")));
            command.args(["--safety", "plain", "run", "--ttl", ttl, "--server-wait", "0s"]);
            command
                .args(["job", "--", "true"])
                .env("REDLOCK_KEY_PREFIX", "\"\"")
                .env("REDLOCK_SERVERS", fleet[0].url());
            command
        });
        let run = run.await;
        assert_ne!(run.code, Some(64), "{ttl}: {run:?}");
    }
}

#[tokio::test]
async fn a_time_that_no_clock_can_count_is_unlimited_or_refused() {
    let fleet = Fleet::start(1).await;
    for (option, code) in [
        ("--max-hold", 0),
        ("--wait", 0),
        ("--server-wait", 0),
        ("--kill-after", 0),
        ("--min-hold", 64),
        ("--ttl", 64),
    ] {
        let arguments = ["run", option, "500000000000y", &option[2..], "--", "sleep", "0.1"];
        let run = answered(|| redlock(&fleet, &arguments)).await;
        assert_eq!(run.code, Some(code), "{option}: {run:?}");
    }
}
