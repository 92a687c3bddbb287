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
async fn provision_refuses_beside_a_held_lock_and_doctor_does_not_mention_it() {
    let fleet = Fleet::start(1).await;
    let service = service(&fleet[0].url(), "depot:").await;
    let token = service.lock("job").wait(HANG).await.unwrap().into_token();
    let redlock =
        |command| with_servers(&fleet, &[command, "--key-prefix", "depot:", "--max-ttl", "10m"]);
    assert_eq!(answered(|| redlock("provision")).await.code, Some(0));

    service.close(DEADLINE).await;
    fleet.restart(0).await;
    // As its holder does.
    fleet[0].set_foreign("depot:job", token.as_str(), 10 * HANG).await;
    let refused = answered(|| redlock("provision")).await;
    assert!(
        refused.code == Some(75) && refused.stderr.contains("depot:job is locked"),
        "{refused:?}"
    );
    let report = ended(redlock("doctor")).await;
    assert!(report.code == Some(69) && !report.stdout.contains("provision"), "{report:?}");

    let of_others = answered(|| with_servers(&fleet, &["provision", "--json"])).await;
    assert_eq!(of_others.json()["provisioned"], true, "{of_others:?}");
}
