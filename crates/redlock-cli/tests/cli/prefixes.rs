//! Answers name their key prefix, and standard error names the other prefixes of the servers.

use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, Optional, RedisCluster, eventually, needs, provision};

use super::{DEADLINE, answered, ended, with_servers};

async fn service(url: &str, prefix: &str) -> Redlock {
    let config = Config::servers([url]).key_prefix(prefix).server_deadline(DEADLINE);
    let service = Redlock::new(config.build().unwrap());
    provision(&service).await;
    service
}

#[tokio::test]
async fn a_command_with_an_unused_prefix_names_the_others_on_standard_error() {
    let fleet = Fleet::start(1).await;
    let _service = service(&fleet[0].url(), "depot:").await;
    let notice = "redlock: this command has no key prefix, but the servers know of no process that runs without one. \
                  Other processes have used \"depot:\"\n";

    for command in [&["inspect", "job"][..], &["ls"], &["doctor"]] {
        eventually(HANG, "the notice", async || {
            let told = ended(with_servers(&fleet, command)).await;
            assert!(!told.stdout.contains("depot"), "{told:?}");
            if told.stderr.starts_with(notice) { Ok(()) } else { Err(told.stderr) }
        })
        .await;
        let arguments = [command, &["--key-prefix", "depot:"]].concat();

        let told = answered(|| with_servers(&fleet, &arguments)).await;

        assert!(told.stdout.contains(" (key prefix \"depot:\")\n"), "{told:?}");
        assert_eq!(told.stderr, "");
    }

    let json = answered(|| with_servers(&fleet, &["ls", "--json"])).await.json();
    assert!(json["key_prefix"] == "" && json["key_prefix_used"] == false, "{json}");
    assert_eq!(json["other_key_prefixes"][0], "depot:");
}

#[tokio::test]
async fn the_commands_that_prepare_new_servers_warn_of_their_prefix_only_if_another_is_in_use() {
    const NOTICE: &str = "this command has";
    for command in [&["provision"][..], &["doctor", "--wait", "--max-ttl", "10s"]] {
        let fleet = Fleet::start(1).await;
        eventually(HANG, "the notice of a command that only reads", async || {
            ended(with_servers(&fleet, &["ls"])).await.stderr.contains(NOTICE)
        })
        .await;

        let first = ended(with_servers(&fleet, command)).await;
        assert!(!first.stderr.contains(NOTICE), "{first:?}");
    }

    let fleet = Fleet::start(1).await;
    let _service = service(&fleet[0].url(), "depot:").await;
    eventually(HANG, "the notice", async || {
        let unused = format!("{}:", fastrand::u64(..));
        let told = ended(with_servers(&fleet, &["provision", "--key-prefix", &unused])).await;
        told.stderr.contains(NOTICE) && told.stderr.contains("\"depot:\"")
    })
    .await;
}

#[tokio::test]
async fn prefixes_are_found_on_other_shards() {
    needs(Optional::Redis7);
    let (cluster, fleet) =
        tokio::join!(RedisCluster::options().replicas(0).start(), Fleet::start(1));
    let url = cluster.url();
    // In the first, the second and the last third of the slots.
    let _services =
        [service(&url, "{b}:").await, service(&url, "{c}:").await, service(&url, "{a}:").await];

    eventually(HANG, "all prefixes", async || {
        let text = ended(with_servers(&fleet, &["doctor", "--servers", &url])).await.stderr;
        if text.contains("have used \"{a}:\", \"{b}:\", \"{c}:\"") { Ok(()) } else { Err(text) }
    })
    .await;
}

#[tokio::test]
async fn a_command_with_a_wrong_prefix_does_not_silence_the_notice() {
    let fleet = Fleet::start(1).await;
    let _service = service(&fleet[0].url(), "depot:").await;
    let release = ["release", "job", "--force", "--yes"];

    for (prefix, command) in [("depot", &release[..]), ("", &release)] {
        let redlock =
            |command: &[&str]| with_servers(&fleet, &[command, &["--key-prefix", prefix]].concat());
        answered(|| redlock(command)).await;
        eventually(HANG, "the notice", async || {
            let text = ended(redlock(&["inspect", "job"])).await.stderr;
            let is_named = text.lines().next().is_some_and(|line| line.contains("\"depot:\""));
            if is_named { Ok(()) } else { Err(text) }
        })
        .await;
    }
}

#[tokio::test]
async fn the_output_has_only_the_answer_if_another_application_shares_the_server() {
    let fleet = Fleet::start(1).await;

    let _other = service(&fleet[0].url(), "depot:").await;
    let jobs = service(&fleet[0].url(), "").await;
    let _held = jobs.lock("report").wait(HANG).await.unwrap();

    for command in [&["ls"][..], &["inspect", "report"]] {
        let told = answered(|| with_servers(&fleet, command)).await;

        assert!(told.stdout.starts_with("report"), "{told:?}");
        assert_eq!(told.stderr, "");
    }
}

/// After a restart without data, the first application to connect is the only one that the server
/// knows.
#[tokio::test]
async fn doctor_advises_neither_another_prefix_nor_provision_on_a_server_that_is_in_use() {
    let fleet = Fleet::start(1).await;
    let _service = service(&fleet[0].url(), "depot:").await;

    let told = eventually(HANG, "the other prefix", async || {
        let told =
            ended(with_servers(&fleet, &["doctor", "--key-prefix", "jobs:", "--max-ttl", "1h"]))
                .await;
        let text = told.stdout + &told.stderr;
        if text.contains("depot:") && text.contains("quarantine") { Ok(text) } else { Err(text) }
    })
    .await;

    assert!(
        told.contains("run `redlock doctor --wait`. Each key prefix has a quarantine"),
        "{told}"
    );
    for advice in ["REDLOCK_KEY_PREFIX", "unlike", "provision"] {
        assert!(!told.contains(advice), "{told}");
    }
}
