//! What the commands say after a server has lost the key of a holder that still works.

use std::time::Duration;

use redlock_core::{Config, Guard, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, RedisServer, eventually, provision};
use tokio::process::Command;

use super::{DEADLINE, Ended, Running, answered, ended, with_servers};

const USERS: &str = include_str!("../../../../deploy/docker/users.acl");

/// A server with the shipped users, which has lost the key `job`. The service is connected again.
struct Loss {
    fleet: Fleet,
    url: String,
    max_ttl: Duration,
    service: Redlock,
    _held: Guard,
}

impl Loss {
    async fn of_lock(users: &str, ttl: Duration, max_ttl: Duration) -> Self {
        let fleet = Fleet::start_with(1, RedisServer::options().acl_file(users)).await;
        let url = format!("redis://locker:change-me@127.0.0.1:{}", fleet[0].port());
        let config = Config::servers([&url]).key_prefix("locks:").ttl(ttl).max_ttl(max_ttl);
        let service = Redlock::new(config.server_deadline(DEADLINE).build().unwrap());
        provision(&service).await;
        let _held = service.lock("job").wait(HANG).await.unwrap();
        fleet.restart(0).await;
        let loss = Self { fleet, url, max_ttl, service, _held };
        eventually(HANG, "the service's record", async || {
            let _quarantined = loss.service.ready().await;
            loss.fleet[0].try_run("EXISTS locks:{redlock}:node").await == Ok(1)
        })
        .await;
        loss
    }

    fn redlock(&self, arguments: &[&str]) -> Command {
        let mut command = with_servers(&self.fleet, arguments);
        command.env("REDLOCK_SERVERS", &self.url).env("REDLOCK_KEY_PREFIX", "locks:");
        command.env("REDLOCK_MAX_TTL", format!("{}s", self.max_ttl.as_secs()));
        command
    }

    async fn answer(&self, arguments: &[&str]) -> Ended {
        answered(|| self.redlock(arguments)).await
    }
}

#[tokio::test]
async fn provision_waits_for_the_next_renewal_and_refuses() {
    let loss = Loss::of_lock(USERS, Duration::from_secs(30), LONG_TTL).await;
    let refused = loss.answer(&["provision"]).await;
    assert_eq!(refused.code, Some(75), "{refused:?}");
    assert!(refused.stderr.contains("locks:job is locked"), "{refused:?}");

    let report = ended(loss.redlock(&["doctor"])).await;
    assert_eq!(report.code, Some(69), "{report:?}");
    assert!(!report.stdout.contains("provision"), "{report:?}");
    let listed = loss.answer(&["ls"]).await;
    assert!(listed.stdout.starts_with("job  "), "{listed:?}");
}

#[tokio::test]
async fn provision_skips_no_quarantine_of_a_service_if_it_may_not_look_for_locks() {
    let [ttl, max_ttl] = [10, 20].map(Duration::from_secs);
    let loss = Loss::of_lock(&USERS.replace(" +scan", ""), ttl, max_ttl).await;
    let answer = loss.answer(&["provision", "--json"]).await;
    assert_eq!(answer.code, Some(0), "{answer:?}");
    assert_eq!(answer.json()["provisioned"], false, "{answer:?}");
}

#[tokio::test]
async fn a_key_that_may_be_forgotten_is_not_called_free_without_a_warning() {
    let loss = Loss::of_lock(USERS, LONG_TTL, LONG_TTL).await;
    for command in [&["inspect", "job"][..], &["ls"], &["release", "job", "--force", "--yes"]] {
        eventually(HANG, "the warning", async || {
            let told = ended(loss.redlock(command)).await;
            if told.stderr.contains("may have forgotten") {
                Ok(())
            } else {
                Err(format!("{told:?}"))
            }
        })
        .await;
    }
    let mut watch = Running::start(loss.redlock(&["watch", "job"]));

    while !watch.line().await.starts_with("job is free, unless the servers have forgotten") {
        assert!(watch.child.try_wait().unwrap().is_none());
    }
}

#[tokio::test]
async fn provision_takes_no_value_of_a_cache_for_a_lock() {
    let fleet = Fleet::start(1).await;
    fleet[0].set_foreign("etag:home", "md5:d41d8cd98f00b204e9800998ecf8427e", LONG_TTL).await;
    let answer = answered(|| with_servers(&fleet, &["provision", "--json"])).await;
    assert_eq!(answer.code, Some(0), "{answer:?}");
    assert_eq!(answer.json()["provisioned"], true, "{answer:?}");
}

#[tokio::test]
async fn provision_opens_new_servers_beside_a_service_that_waits_for_them() {
    let fleet = Fleet::start(1).await;
    let config =
        Config::servers(fleet.urls()).key_prefix("").max_ttl(LONG_TTL).server_deadline(DEADLINE);
    let service = Redlock::new(config.build().unwrap());

    eventually(HANG, "the service's record", async || {
        let _quarantined = service.ready().await;
        fleet[0].try_run("EXISTS {redlock}:node").await == Ok(1)
    })
    .await;
    let answer = answered(|| with_servers(&fleet, &["provision", "--json"])).await;

    assert_eq!(answer.json()["provisioned"], true, "{answer:?}");
}
