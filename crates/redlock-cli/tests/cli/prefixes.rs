//! Answers name their key prefix, and say so if the services have another one.

use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, RedisCluster, eventually, provision};

use super::{DEADLINE, answered, ended, with_servers};

async fn service(url: &str, prefix: &str) -> Redlock {
    let config = Config::servers([url]).key_prefix(prefix).server_deadline(DEADLINE);
    let service = Redlock::new(config.build().unwrap());
    provision(&service).await;
    service
}

#[tokio::test]
async fn an_answer_begins_with_the_prefixes_of_the_server_if_its_own_is_unused() {
    let fleet = Fleet::start(1).await;
    let _service = service(&fleet[0].url(), "depot:").await;
    let notice = "No service has used these servers without a key prefix. They have \"depot:\": set REDLOCK_KEY_PREFIX";
    for command in [&["inspect", "job"][..], &["ls"], &["doctor"]] {
        eventually(HANG, "the notice", async || {
            let told = ended(with_servers(&fleet, command)).await;
            let text = told.stdout + told.stderr.trim_start_matches("redlock: ");
            if text.starts_with(notice) { Ok(()) } else { Err(text) }
        })
        .await;
        let arguments = [command, &["--key-prefix", "depot:"]].concat();
        let text = answered(|| with_servers(&fleet, &arguments)).await.stdout;
        assert!(
            text.contains(" (key prefix \"depot:\")\n") && !text.contains("No service"),
            "{text}"
        );
    }
    let json = answered(|| with_servers(&fleet, &["ls", "--json"])).await.json();
    assert!(json["key_prefix"] == "" && json["key_prefix_used"] == false, "{json}");
    assert_eq!(json["other_key_prefixes"][0], "depot:");
}

#[tokio::test]
async fn prefixes_are_found_on_other_shards() {
    let (cluster, fleet) =
        tokio::join!(RedisCluster::options().replicas(0).start(), Fleet::start(1));
    let url = cluster.url();
    // In the first, the second and the last third of the slots.
    let _services =
        [service(&url, "{b}:").await, service(&url, "{c}:").await, service(&url, "{a}:").await];
    eventually(HANG, "all prefixes", async || {
        let text = ended(with_servers(&fleet, &["doctor", "--servers", &url])).await.stdout;
        if text.contains("They have \"{a}:\", \"{b}:\", \"{c}:\"") { Ok(()) } else { Err(text) }
    })
    .await;
}

#[tokio::test]
async fn a_command_with_a_wrong_prefix_does_not_silence_the_notice() {
    let fleet = Fleet::start(1).await;
    let _service = service(&fleet[0].url(), "depot:").await;
    let release = ["release", "job", "--force", "--yes"];
    for (prefix, command) in [("depot", &release[..]), ("", &release), ("", &["provision"])] {
        let redlock =
            |command: &[&str]| with_servers(&fleet, &[command, &["--key-prefix", prefix]].concat());
        answered(|| redlock(command)).await;
        eventually(HANG, "the notice", async || {
            let text = ended(redlock(&["inspect", "job"])).await.stdout;
            let is_named = text.lines().next().is_some_and(|line| line.contains("\"depot:\""));
            if is_named { Ok(()) } else { Err(text) }
        })
        .await;
    }
}

#[tokio::test]
async fn doctor_advises_the_prefix_of_the_services_instead_of_ending_a_quarantine() {
    let fleet = Fleet::start(1).await;
    let _service = service(&fleet[0].url(), "depot:").await;
    eventually(HANG, "the advice", async || {
        let text = ended(with_servers(&fleet, &["doctor", "--max-ttl", "1h"])).await.stdout;
        let is_advised = text.contains("\n  Set REDLOCK_KEY_PREFIX")
            && text.ends_with("(no key prefix, unlike the services)\n");
        if is_advised && !text.contains("provision") { Ok(()) } else { Err(text) }
    })
    .await;
}
