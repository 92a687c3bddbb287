//! Options that are empty, as in a script whose variable is not set. `missing_prefix.rs` has
//! `--key-prefix`.

use redlock_tests::Fleet;
use tokio::process::Command;

use super::{SECRET, answered, ended, redlock};

const JOB: [&str; 5] = ["run", "job", "--", "echo", "ran"];

/// Each option with its variable, and a valid value.
const SETTINGS: [(&str, &str, &str); 3] = [
    ("--max-ttl", "REDLOCK_MAX_TTL", "60s"),
    ("--fleet", "REDLOCK_FLEET", "shop"),
    ("--epoch", "REDLOCK_EPOCH", "3"),
];

fn job(fleet: &Fleet, option: [&str; 2], variable: &str, value: &str) -> Command {
    let mut command = redlock(fleet, &[&option[..], &JOB].concat());
    command.env(variable, value);
    command
}

#[tokio::test]
async fn an_empty_option_that_would_hide_its_variable_is_refused() {
    let fleet = Fleet::start(1).await;
    for (option, variable, value) in SETTINGS {
        for empty in ["", " ", "\"\"", "' '", "\n"] {
            let refused = ended(job(&fleet, [option, empty], variable, value)).await;

            assert_eq!(refused.code, Some(64), "{option} {empty:?}: {refused:?}");
            assert_eq!(refused.stdout, "");
            let fact = format!("{option} is empty, but {variable} is \"{value}\"");
            assert!(refused.stderr.contains(&fact), "{refused:?}");
        }
    }
}

#[tokio::test]
async fn an_option_runs_the_job_if_it_has_a_value_or_its_variable_has_none() {
    let fleet = Fleet::start(1).await;
    for (option, variable, value) in SETTINGS {
        for (of_option, of_variable) in [("", ""), ("", "\"\""), (value, "$UNEXPANDED")] {
            let run = answered(|| job(&fleet, [option, of_option], variable, of_variable)).await;

            assert_eq!(run.stdout, "ran\n", "{option} {of_option:?}: {run:?}");
        }
    }
}

#[tokio::test]
async fn an_empty_store_is_refused_without_showing_the_url_of_its_variable() {
    let fleet = Fleet::start(1).await;
    let mut list = redlock(&fleet, &["records", "list", "--store", ""]);
    list.env("IDEMPOTENCY_STORE", format!("redis://:{SECRET}@127.0.0.1:{}", fleet[0].port()));

    let refused = ended(list).await;

    assert_eq!(refused.code, Some(64), "{refused:?}");
    assert!(refused.stderr.contains("--store is empty, but IDEMPOTENCY_STORE"), "{refused:?}");
}
