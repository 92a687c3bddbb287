//! Server checks: the default policies, and the effect of a failed check.

use redlock_core::Redlock;
use redlock_core::config::{CheckPolicy, ServerCheck};
use redlock_tests::{Fleet, HANG, LONG_TTL, RedisServer, ServerOptions, eventually};

use super::settings;

/// Whether servers with these options can be used, or the reason reason not.
async fn verdict(
    options: ServerOptions,
    policies: &[(ServerCheck, CheckPolicy)],
) -> Result<(), String> {
    let fleet = Fleet::start_with(3, options).await;
    let settings = settings(&fleet.urls(), LONG_TTL);
    let settings =
        policies.iter().fold(settings, |all, (check, policy)| all.check(*check, *policy));
    let redlock = Redlock::new(settings.build().unwrap());
    // On a busy machine, an answer of a server that can be used may be late.
    let mut verdict = Ok(());
    for _ in 0..3 {
        verdict = redlock.provision().await.map(drop).map_err(|error| error.to_string());
        if verdict.is_ok() {
            redlock.try_lock("order").await.map_err(|error| error.to_string())?.release().await;
            break;
        }
    }
    verdict
}

#[tokio::test]
async fn a_server_without_an_append_only_file_votes_by_default() {
    verdict(RedisServer::options(), &[]).await.unwrap();
    let required = [(ServerCheck::Persistence, CheckPolicy::Refuse)];
    let reason = verdict(RedisServer::options(), &required).await.unwrap_err();
    assert!(reason.contains("set appendonly yes"), "{reason}");
    verdict(RedisServer::options().config("appendonly", "yes"), &required).await.unwrap();
}

#[tokio::test]
async fn one_server_under_two_names_has_one_vote_in_the_guarded_mode() {
    let fleet = Fleet::start(2).await;
    let duplicate = format!("redis://localhost:{}/", fleet[0].port());
    let urls = [fleet[0].url(), duplicate, fleet[1].url()];
    let redlock = Redlock::new(settings(&urls, LONG_TTL).build().unwrap());

    let refused = eventually(HANG, "the second name to be refused", async || {
        let error = redlock.provision().await.err()?.to_string();
        error.contains("it is the same server as").then_some(error)
    })
    .await;

    assert!(refused.contains("name independent servers"), "{refused}");
}
