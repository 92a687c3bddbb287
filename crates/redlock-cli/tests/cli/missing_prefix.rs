//! Settings that choose no key prefix.

use redlock_core::Redlock;
use redlock_tests::{Fleet, HANG, eventually, guarded_config, provision};
use tokio::process::Command;

use super::config_file::Folder;
use super::{WAIT, answered, ended, redlock, with_servers};

const JOB: [&str; 5] = ["run", "job", "--", "echo", "ran"];

fn without_variable(mut command: Command) -> Command {
    command.env_remove("REDLOCK_KEY_PREFIX");
    command
}

#[tokio::test]
async fn a_command_without_a_prefix_says_what_a_new_and_a_running_job_write() {
    let fleet = Fleet::start(1).await;
    let mut commands = Vec::new();
    for arguments in [&JOB[..], &["ls"], &["provision"], &["doctor", "--wait"]] {
        commands.push(without_variable(redlock(&fleet, arguments)));
    }
    for blank in ["", " "] {
        let mut command = redlock(&fleet, &JOB);
        command.env("REDLOCK_KEY_PREFIX", blank);
        commands.push(command);
    }

    for command in commands {
        let refused = ended(command).await;

        assert_eq!(refused.code, Some(64), "{refused:?}");
        assert_eq!(refused.stdout, "");
        assert!(refused.stderr.contains("For a new job or service"), "{refused:?}");
        assert!(refused.stderr.contains("pass --key-prefix ''"), "{refused:?}");
    }
    assert_eq!(fleet.total_keys().await, 0);
}

#[tokio::test]
async fn both_choices_of_the_error_run_the_job() {
    let fleet = Fleet::start(1).await;
    for prefix in ["", "locks:"] {
        let arguments = [&["--key-prefix", prefix][..], &JOB].concat();

        let run = answered(|| without_variable(redlock(&fleet, &arguments))).await;

        assert_eq!(run.stdout, "ran\n", "{run:?}");
    }
}

#[tokio::test]
async fn doctor_runs_without_a_prefix_and_names_those_in_use() {
    let fleet = Fleet::start(1).await;
    let folder = Folder::new(&format!("servers = {:?}", fleet.urls()));

    for (prefix, code, named) in [("depot:", 69, r#""depot:""#), ("", 0, r#""", "depot:""#)] {
        let config = guarded_config(fleet.urls()).key_prefix(prefix);
        provision(&Redlock::new(config.build().unwrap())).await;
        let named = format!("Key prefixes in use: {named}. ");

        for has_file in [false, true] {
            eventually(HANG, "the prefixes", async || {
                let doctor = if has_file {
                    folder.configured("--server-deadline 4s doctor")
                } else {
                    without_variable(with_servers(&fleet, &["doctor"]))
                };
                let told = ended(doctor).await;
                assert_ne!(told.code, Some(64), "{told:?}");
                let is_named = told.code == Some(code) && told.stderr.contains(&named);
                if is_named { Ok(()) } else { Err(told.stdout + &told.stderr) }
            })
            .await;
        }
    }

    let refused = ended(folder.configured("ls")).await;
    assert_eq!(refused.code, Some(64), "{refused:?}");
    assert!(refused.stderr.contains("key_prefix"), "{refused:?}");
}

#[tokio::test]
async fn an_empty_option_does_not_override_the_prefix_of_the_variable() {
    let fleet = Fleet::start(1).await;
    for arguments in [&JOB[..], &["ls"], &["provision"], &["doctor"]] {
        for empty in ["", "\"\""] {
            let mut command = redlock(&fleet, &[&["--key-prefix", empty][..], arguments].concat());
            command.env("REDLOCK_KEY_PREFIX", "app:");

            let refused = ended(command).await;

            assert_eq!(refused.code, Some(64), "{refused:?}");
            assert_eq!(refused.stdout, "");
            assert!(refused.stderr.contains(r#"REDLOCK_KEY_PREFIX is "app:""#), "{refused:?}");
            assert!(refused.stderr.contains("remove the option"), "{refused:?}");
        }
    }
    assert_eq!(fleet.total_keys().await, 0);
}

#[tokio::test]
async fn an_empty_option_runs_the_job_if_the_variable_has_no_prefix() {
    let fleet = Fleet::start(1).await;
    for variable in ["", " ", "\"\"", "''"] {
        let job = || {
            let arguments = ["--key-prefix", "", "run", "--wait", WAIT, "job", "--", "echo", "ran"];
            let mut command = redlock(&fleet, &arguments);
            command.env("REDLOCK_KEY_PREFIX", variable);
            command
        };

        let run = answered(job).await;

        assert_eq!(run.stdout, "ran\n", "{variable:?}: {run:?}");
    }
}
