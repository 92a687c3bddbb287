//! `redlock doctor` before a move of keys, after a restart, and beside a prefix in quotes.

use std::time::Duration;

use redlock_core::__private::ConfigExt;
use redlock_core::config::ConfigBuilder;
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, Optional, all_vote, clean_command, eventually, needs, provision};
use tokio::process::Command;

use super::{Ended, ended};

/// Short, so that quarantines are. No test relies on a lock that lasts.
const MAX_TTL: Duration = Duration::from_secs(2);

const STEP: &str = "run `redlock run first-contact -- true`";

fn settings(fleet: &Fleet) -> ConfigBuilder {
    Config::servers(fleet.urls()).key_prefix("").max_ttl(MAX_TTL).server_deadline(MAX_TTL / 4)
}

/// Lets the servers vote, and leaves no process connected to them.
async fn used_with(settings: ConfigBuilder) {
    let service = Redlock::new(settings.build().unwrap());
    provision(&service).await;
    all_vote(&service).await;
    service.shutdown(HANG).await;
}

async fn redlock(fleet: &Fleet, variables: &[(&str, &str)], arguments: &[&str]) -> Ended {
    let mut command = Command::from(clean_command(env!("CARGO_BIN_EXE_redlock")));
    command
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("REDLOCK_SERVERS", fleet.urls().join(","))
        .env("REDLOCK_MAX_TTL", "2s");
    command.envs(variables.iter().copied()).args(arguments).kill_on_drop(true);
    ended(command).await
}

/// Repeats `doctor` until its report has this text for each server. It has to fail each time.
async fn doctor_fails(fleet: &Fleet, variables: &[(&str, &str)], text: &str) -> Ended {
    eventually(HANG, text, async || {
        let report = redlock(fleet, variables, &["doctor"]).await;
        assert_eq!(report.code, Some(69), "{report:?}");
        if report.stdout.matches(text).count() == fleet.len() {
            Ok(report)
        } else {
            Err(report.stdout)
        }
    })
    .await
}

/// Takes the step that `doctor` names, until `doctor` succeeds.
async fn first_contact(fleet: &Fleet, variables: &[(&str, &str)]) {
    eventually(HANG, "the votes of all servers", async || {
        redlock(fleet, variables, &["run", "first-contact", "--", "true"]).await;
        let report = redlock(fleet, variables, &["doctor"]).await;
        if report.code == Some(0) { Ok(()) } else { Err(report.stdout) }
    })
    .await;
}

#[tokio::test]
async fn doctor_fails_before_a_move_until_the_new_servers_refuse_a_process_without_previous() {
    needs(Optional::Redis7); // Redis 6.2 quarantines unused servers too
    let old = Fleet::start(1).await;
    let new = Fleet::start(3).await;
    used_with(settings(&old)).await;
    // The new servers are old enough to vote for the first process that connects.
    let looking = settings(&new).previous([old.urls()]).epoch(1).build().unwrap().read_only();
    all_vote(&Redlock::new(looking)).await;

    let previous = old[0].url();
    let moving = [("REDLOCK_EPOCH", "1"), ("REDLOCK_PREVIOUS", &previous)];
    let report = doctor_fails(&new, &moving, STEP).await;
    assert!(report.stdout.contains("do not deploy these settings yet"), "{report:?}");
    first_contact(&new, &moving).await;
    doctor_fails(&new, &moving[..1], "Set `previous` (REDLOCK_PREVIOUS) as in your services.")
        .await;
}

#[tokio::test]
async fn a_move_that_began_with_wrong_servers_continues_with_a_larger_epoch() {
    let old = Fleet::start(1).await;
    let new = Fleet::start(3).await;
    used_with(settings(&old)).await;
    let wrong = Fleet::start(2).await;
    let mistaken =
        Config::servers([new.urls(), wrong.urls()].concat()).key_prefix("").max_ttl(MAX_TTL);
    used_with(mistaken.previous([old.urls()]).epoch(1)).await;
    let previous = old[0].url();
    let moving = |epoch| [("REDLOCK_EPOCH", epoch), ("REDLOCK_PREVIOUS", &*previous)];

    let report = doctor_fails(&new, &moving("1"), "RESHARDING").await;

    assert!(report.stdout.contains("the move began with other settings"), "{report:?}");
    assert!(report.stdout.contains("If it is set already"), "{report:?}");
    first_contact(&new, &moving("2")).await;
}

#[tokio::test]
async fn doctor_fails_before_a_group_is_removed_until_the_other_one_knows_of_it() {
    let eu = Fleet::start(1).await;
    let us = Fleet::start(1).await;
    used_with(Config::cluster([eu.urls(), us.urls()]).key_prefix("").max_ttl(MAX_TTL)).await;
    let previous = format!("{};{}", eu[0].url(), us[0].url());
    let moving = [("REDLOCK_EPOCH", "1"), ("REDLOCK_PREVIOUS", &previous)];

    doctor_fails(&eu, &moving, STEP).await;
    first_contact(&eu, &moving).await;
}

#[tokio::test]
async fn doctor_fails_if_a_process_without_previous_has_reached_the_new_servers_first() {
    let old = Fleet::start(1).await;
    let new = Fleet::start(3).await;
    used_with(settings(&old)).await;
    used_with(settings(&new).epoch(1)).await;
    let previous = old[0].url();
    let moving = |epoch| [("REDLOCK_EPOCH", epoch), ("REDLOCK_PREVIOUS", &*previous)];

    doctor_fails(&new, &moving("1"), "Then raise the epoch").await;
    first_contact(&new, &moving("2")).await;
}

#[tokio::test]
async fn repeating_doctor_ends_the_quarantine_of_a_restarted_server_beside_a_majority() {
    let fleet = Fleet::start(3).await;
    used_with(settings(&fleet)).await;
    fleet.restart(0).await;
    eventually(HANG, "the votes of all servers", async || {
        let report = redlock(&fleet, &[], &["doctor"]).await;
        if report.code == Some(0) { Ok(()) } else { Err(report.stdout) }
    })
    .await;
}

#[tokio::test]
async fn doctor_with_other_settings_writes_nothing_to_a_restarted_server() {
    let fleet = Fleet::start(3).await;
    used_with(settings(&fleet)).await;
    fleet.restart(0).await;
    for other in [("REDLOCK_EPOCH", "1"), ("REDLOCK_FLEET", "other")] {
        assert_eq!(redlock(&fleet, &[other], &["doctor"]).await.code, Some(69));
    }
    assert_eq!(fleet[0].try_run::<Vec<String>>("KEYS *").await.unwrap(), [""; 0]);
}

#[tokio::test]
async fn doctor_fails_while_services_have_the_quotes_in_their_prefix() {
    let fleet = Fleet::start(1).await;
    used_with(settings(&fleet).key_prefix("\"shop:\"")).await;
    doctor_fails(&fleet, &[("REDLOCK_KEY_PREFIX", "\"shop:\"")], "Keep the quotes in the prefix")
        .await;
}
