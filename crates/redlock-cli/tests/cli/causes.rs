//! The advice of `doctor` and the patience of `run` follow the kind of a failure, and not the words in its message.

use std::process::Stdio;

use redlock_tests::{
    FakeServer, HANG, Proxy, RedisCluster, RedisServer, Reply, Sentinels, eventually, free_port,
};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use super::{SECRET, ended};

fn redlock(servers: &str, fleet: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redlock"));
    command.args(["--server-deadline", "4s"]).args(arguments);
    command.env("REDLOCK_SERVERS", servers).env("REDLOCK_FLEET", fleet);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

async fn advises(servers: &str, fleet: &str, advice: &str) {
    eventually(HANG, advice, async || {
        let report = ended(redlock(servers, fleet, &["doctor", "--json"])).await.json();
        let given = report["servers"][0]["advice"].as_str().unwrap_or_default();
        if given.starts_with(advice) { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
}

/// Runs a command until it ends with `code` and prints `part`. Returns all that it has printed.
async fn says(servers: &str, arguments: &[&str], code: i32, part: &str) -> String {
    eventually(HANG, part, async || {
        let told = ended(redlock(servers, "shop", arguments)).await;
        let text = told.stdout + &told.stderr;
        if told.code == Some(code) && text.contains(part) { Ok(text) } else { Err(text) }
    })
    .await
}

#[tokio::test]
async fn the_advice_of_doctor_does_not_depend_on_the_name_of_a_fleet() {
    let server = RedisServer::start().await;
    eventually(HANG, "the first use", async || {
        ended(redlock(&server.url(), "BOOKING", &["provision"])).await.code == Some(0)
    })
    .await;
    for fleet in ["ROOMS", "NOAUTH", "DENIED"] {
        advises(&server.url(), fleet, "Use the same servers and settings").await;
    }
}

#[tokio::test]
async fn doctor_tells_sentinels_that_need_a_password_from_sentinels_that_are_down() {
    // The login comes before the first command that only a Sentinel has.
    let sentinel = RedisServer::options().password(SECRET).start().await;
    let url = format!("redis+sentinel://127.0.0.1:{}/main", sentinel.port());
    advises(&url, "shop", "Set sentinel_password").await;
    let wrong = format!("{url}?sentinel_password=wrong");
    let text = says(&wrong, &["doctor"], 69, "it rejects the user or the password").await;
    assert!(!text.contains("Add") && !text.contains("colon"), "{text}");
    sentinel.kill();
    advises(&url, "shop", "Start the Sentinels").await;
}

#[tokio::test]
async fn run_does_not_wait_for_a_server_that_no_retry_can_reach() {
    let (cluster, server) = tokio::join!(
        RedisCluster::options().shards(1).start(),
        RedisServer::options().password(SECRET).start()
    );
    let address = format!("127.0.0.1:{}", server.port());
    for (url, reason) in [
        (cluster.node_url(0), "use redis+cluster://"),
        (format!("redis+cluster://:{SECRET}@{address}"), "use redis://"),
        (format!("redis://{address}"), "NOAUTH"),
        (format!("redis://:wrong@{address}"), "WRONGPASS"),
        (format!("redis://:{SECRET}@{address}/99"), "database 99"),
        (format!("redis+sentinel://{address}/main"), "sentinel_password"),
    ] {
        let run =
            ended(redlock(&url, "shop", &["run", "--server-wait", "1h", "job", "--", "true"]))
                .await;
        assert!(run.code == Some(69) && run.stderr.contains(reason), "{run:?}");
    }
}

#[tokio::test]
async fn doctor_does_not_wait_for_a_permanent_cause_and_has_the_next_step() {
    let (server, sentinels) = tokio::join!(RedisServer::start(), Sentinels::start());
    for (url, step) in [
        (format!("redis://127.0.0.1:{}/99", server.port()), "Correct or remove the database"),
        (sentinels.urls().remove(0), "use redis+sentinel://"),
    ] {
        let text = says(&url, &["doctor", "--wait", "--max-ttl", "1h"], 69, step).await;
        assert!(!text.contains("REDLOCK_CHECKS"), "{text}");
    }
}

#[tokio::test]
async fn redis_6_0_is_refused_in_the_default_mode_only() {
    let server = RedisServer::start().await;
    let old = FakeServer::in_front_of(&server, |command| {
        let is_asked = command.name() == "INFO" && command.args() == ["server"];
        is_asked.then(|| Reply::Bulk("redis_version:6.0.16".into()))
    });
    says(&old.url(), &["doctor"], 69, "use 6.2 or later, or the plain mode").await;
    says(&old.url(), &["doctor", "--safety", "plain"], 0, "keys can be locked").await;
}

#[tokio::test]
async fn a_script_that_fails_to_end_the_quarantine_is_the_reason() {
    let server = RedisServer::start().await;
    let failing = FakeServer::in_front_of(&server, |command| {
        let opens = command.args().windows(2).any(|pair| pair == ["command", "open"]);
        opens.then(|| Reply::Error("ERR attempt to compare number with string".into()))
    });
    says(&failing.url(), &["provision"], 69, "ERR attempt to compare").await;
}

#[tokio::test]
async fn doctor_is_never_green_for_an_address_of_a_primary_and_its_replica() {
    let (primary, replica) = tokio::join!(RedisServer::start(), RedisServer::start());
    replica.follow(primary.port()).await;
    let balancer = Proxy::in_front_of(&primary).await;
    let mut servers = vec![&primary; 7];
    servers.push(&replica);
    balancer.lead_new_connections_to(&servers);
    for _ in 0..3 {
        let report =
            ended(redlock(&balancer.url(), "shop", &["doctor", "--safety", "plain"])).await;
        assert_eq!(report.code, Some(69), "{report:?}");
    }
    says(&balancer.url(), &["doctor"], 69, "leads only to the primary").await;
}

#[tokio::test]
async fn doctor_names_a_server_that_refuses_writes_before_any_service_has_used_it() {
    let server = RedisServer::start().await;
    server.config_set("min-replicas-to-write", "1").await;
    advises(&server.url(), "shop", "Start the server's replicas").await;
    server.config_set("min-replicas-to-write", "0").await;
    server.config_set("maxmemory", "1").await;
    advises(&server.url(), "shop", "Free memory").await;
    server.config_set("maxmemory", "0").await;
    assert_eq!(server.try_run("DBSIZE").await, Ok(0));
}

#[tokio::test]
async fn doctor_says_for_what_it_waits() {
    let url = format!("redis://127.0.0.1:{}", free_port().unwrap());
    let mut doctor =
        redlock(&url, "shop", &["doctor", "--wait", "--max-ttl", "1h"]).spawn().unwrap();
    let mut lines = BufReader::new(doctor.stderr.take().unwrap()).lines();
    let line = timeout(HANG, lines.next_line()).await.unwrap().unwrap().unwrap();
    assert!(line.contains("waiting for at most 3630s") && line.contains("refused"), "{line}");
}

#[tokio::test]
async fn doctor_names_announced_addresses_that_it_can_not_reach() {
    let cluster = RedisCluster::options().shards(1).replicas(0).password(SECRET).start().await;
    let (url, closed) = (cluster.url(), free_port().unwrap().to_string());
    let text = says(&url.replace(SECRET, "wrong"), &["doctor"], 69, "WRONGPASS").await;
    assert!(!text.contains("list several nodes"), "{text}");
    for node in cluster.iter() {
        node.config_set("cluster-announce-ip", "127.0.0.1").await;
        node.config_set("cluster-announce-port", &closed).await;
    }
    let warning = format!("can't reach 127.0.0.1:{closed}, which the cluster announces");
    says(&url, &["doctor", "--safety", "plain"], 0, &warning).await;
}

#[tokio::test]
async fn doctor_counts_idempotency_records_and_warns_if_they_may_be_evicted() {
    let server = RedisServer::start().await;
    server.run(&["ZADD", "{redlock}:records:expiry", "1", "a", "1", "b"]).await;
    server.run(&["ZADD", "{redlock}:records:unfinished", "1", "b"]).await;
    says(&server.url(), &["provision"], 0, "the servers").await;
    let counts = "idempotency records 2, unfinished records 1";
    let text = says(&server.url(), &["doctor"], 0, counts).await;
    assert!(!text.contains("Warning"), "{text}");
    server.config_set("maxmemory", "1gb").await;
    server.config_set("maxmemory-policy", "allkeys-lru").await;
    says(&server.url(), &["doctor"], 0, "Warning: Its policy may evict idempotency records").await;
}

#[tokio::test]
async fn control_characters_of_servers_and_settings_do_not_reach_the_terminal() {
    let server = FakeServer::scripted(|_| Some(Reply::Error("ERR \u{1b}[2J".into())));
    let named = format!("\u{1b}[2J={}", server.url());
    for (arguments, code) in [
        (&["doctor"][..], 69),
        (&["ls"], 69),
        (&["run", "--server-wait", "1s", "job", "--", "true"], 69),
        (&["ring", "job"], 0),
    ] {
        let text = says(&named, arguments, code, "\\u001b[2J").await;
        assert!(!text.contains('\u{1b}'), "{text:?}");
    }
}
