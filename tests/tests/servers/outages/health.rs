//! The health report for a readiness endpoint: whether a majority of each group votes, and which
//! servers do not.

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::status::GroupHealth;
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, eventually, provision};

fn config(fleet: &Fleet) -> redlock_core::config::ConfigBuilder {
    Config::servers(fleet.urls()).key_prefix("").server_deadline(Duration::from_secs(2))
}

/// Waits until this many servers of the only group vote.
async fn voting(redlock: &Redlock, servers: usize) -> GroupHealth {
    eventually(HANG, "the expected number of votes", async || {
        let group = redlock.health().await.unwrap().remove(0);
        if group.voting() == servers { Ok(group) } else { Err(format!("{group:?}")) }
    })
    .await
}

#[tokio::test]
async fn health_reports_a_majority_with_one_of_three_servers_down_but_not_with_two() {
    let fleet = Fleet::start(3).await;
    let redlock = Redlock::new(config(&fleet).safety(Safety::Plain).build().unwrap());
    let all = voting(&redlock, 3).await;
    assert!(all.has_majority());

    for (stop, restart) in [(Fleet::kill as fn(&Fleet, usize), true), (Fleet::pause, false)] {
        stop(&fleet, 0);
        let two = voting(&redlock, 2).await;
        assert!(two.has_majority(), "{two:?}");
        assert!(redlock.ready().await.is_ok(), "{two:?}");
        // The report lists each server with its address and its problem.
        for (report, url) in two.servers.iter().zip(fleet.urls()) {
            assert!(url.contains(report.server.split('/').next().unwrap()), "{url}: {report:?}");
        }
        assert!(!two.servers[0].answer.to_string().starts_with("not held"), "{two:?}");

        stop(&fleet, 1);
        let one = voting(&redlock, 1).await;
        assert!(!one.has_majority(), "{one:?}");
        assert!(redlock.ready().await.is_err(), "{one:?}");

        for server in [0, 1] {
            if restart { fleet.restart(server).await } else { fleet.resume(server) }
        }
        assert!(voting(&redlock, 3).await.has_majority());
    }
    redlock.shutdown(Duration::ZERO).await;
    assert_eq!(redlock.health().await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn health_reports_each_group_separately() {
    let here = Fleet::start(1).await;
    let there = Fleet::start(1).await;
    let config = Config::cluster([here.urls(), there.urls()]).key_prefix("").safety(Safety::Plain);
    let redlock = Redlock::new(config.build().unwrap());

    eventually(HANG, "both groups to vote", async || {
        redlock.health().await.unwrap().iter().all(GroupHealth::has_majority)
    })
    .await;
    there.kill(0);

    eventually(HANG, "the second group to be gone", async || {
        let groups = redlock.health().await.unwrap();
        groups[0].has_majority() && !groups[1].has_majority()
    })
    .await;
}

#[tokio::test]
async fn health_reports_servers_in_quarantine_as_not_voting() {
    let fleet = Fleet::start(3).await;
    let redlock = Redlock::new(config(&fleet).ttl(LONG_TTL).max_ttl(LONG_TTL).build().unwrap());
    eventually(HANG, "the servers to be quarantined", async || {
        let group = redlock.health().await.unwrap().remove(0);
        let quarantined = |report: &redlock_core::status::ServerReport| {
            matches!(report.answer, redlock_core::status::ServerAnswer::Quarantined { .. })
        };
        !group.has_majority() && group.voting() == 0 && group.servers.iter().all(quarantined)
    })
    .await;
}

/// Servers that answer but refuse all writes cannot lock.
#[tokio::test]
async fn ready_fails_if_a_majority_is_full() {
    for safety in [Safety::Plain, Safety::Guarded] {
        let fleet = Fleet::start(3).await;
        let redlock = Redlock::new(config(&fleet).safety(safety).build().unwrap());
        provision(&redlock).await;
        eventually(HANG, "the service to be ready", async || redlock.ready().await).await;

        for server in [&fleet[0], &fleet[1]] {
            server.config_set("maxmemory", "1").await;
        }
        let error = redlock.ready().await.unwrap_err();
        assert!(error.is_unavailable() && error.to_string().contains("OOM"), "{error}");
        let group = redlock.health().await.unwrap().remove(0);
        assert!(group.voting() == 1 && !group.has_majority(), "{group:?}");
        for server in [&fleet[0], &fleet[1]] {
            server.config_set("maxmemory", "0").await;
        }
        eventually(HANG, "the service to be ready again", async || redlock.ready().await).await;
        assert_eq!(fleet.total_keys().await, 0, "a probe leaves nothing");
    }
}
