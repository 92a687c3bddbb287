//! The advice of `doctor` and the patience of `run` follow the kind of a failure, and not the words
//! in its message.

use std::process::Stdio;
use std::time::UNIX_EPOCH;

use redlock_tests::{
    FakeServer, HANG, Optional, Proxy, RedisCluster, RedisServer, Reply, Sentinels, clean_command,
    eventually, free_port, needs,
};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use super::{SECRET, ended};

fn redlock(servers: &str, fleet: &str, arguments: &[&str]) -> Command {
    let mut command = Command::from(clean_command(env!("CARGO_BIN_EXE_redlock")));
    command.args(["--server-deadline", "4s"]).args(arguments);
    command
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("REDLOCK_SERVERS", servers)
        .env("REDLOCK_FLEET", fleet);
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
    advises(&url, "shop", "Check that the Sentinels run").await;
}

/// A Sentinel answers nothing while it waits for a name server.
#[tokio::test]
async fn doctor_names_slow_lookups_of_host_names_for_a_sentinel_that_runs_and_is_silent() {
    let sentinel = RedisServer::start().await;
    sentinel.pause();
    let url = format!("redis+sentinel://127.0.0.1:{}/main", sentinel.port());
    says(&url, &["doctor"], 69, "`resolve-hostnames yes`").await;
}

#[tokio::test]
async fn run_does_not_wait_for_a_server_that_no_retry_can_reach() {
    needs(Optional::Redis7);
    let (cluster, server) = tokio::join!(
        RedisCluster::options().shards(1).start(),
        RedisServer::options().password(SECRET).start()
    );
    let address = format!("127.0.0.1:{}", server.port());

    let web = FakeServer::http();
    for (url, reason) in [
        (cluster.node_url(0), "use redis+cluster://"),
        (format!("redis+cluster://:{SECRET}@{address}"), "use redis://"),
        (format!("redis://:{SECRET}@{address}/99"), "database 99"),
        (web.url(), "Redis"),
    ] {
        let run =
            ended(redlock(&url, "shop", &["run", "--server-wait", "1h", "job", "--", "true"]))
                .await;
        assert_eq!(run.code, Some(69), "{run:?}");
        assert!(run.stderr.contains(reason), "{run:?}");
    }
}

#[tokio::test]
async fn run_names_a_cause_that_an_operator_can_repair_and_waits_for_the_repair() {
    let server = RedisServer::options().password(SECRET).start().await;

    server.run(&["ACL", "SETUSER", "limited", "on", ">pw", "~other", "+@all"]).await;
    server.run(&["ACL", "SETUSER", "bare", "on", ">pw"]).await;
    server.run(&["RPUSH", "list", "item"]).await;
    let admin = format!(":{SECRET}@");

    for (login, key, cause, repair) in [
        ("late:pw@", "a", "WRONGPASS", "ACL SETUSER late on >pw ~* +@all"),
        ("limited:pw@", "b", "NOPERM", "ACL SETUSER limited ~*"),
        ("bare:pw@", "d", "NOPERM", "ACL SETUSER bare ~* +@all"),
        (&admin, "list", "another type", "DEL list"),
        ("", "c", "NOAUTH", "ACL SETUSER default nopass"),
    ] {
        let url = format!("redis://{login}127.0.0.1:{}/{}", server.port(), u8::from(key == "d"));
        let arguments = ["--safety", "plain", "run", "--server-wait", "1h", key, "--", "true"];
        let mut run = redlock(&url, "shop", &arguments).spawn().unwrap();
        let mut lines = BufReader::new(run.stderr.take().unwrap()).lines();

        let named =
            async { while !lines.next_line().await.unwrap().expect(cause).contains(cause) {} };
        timeout(HANG, named).await.expect(cause);
        server.run(&repair.split(' ').collect::<Vec<_>>()).await;

        assert_eq!(timeout(HANG, run.wait()).await.unwrap().unwrap().code(), Some(0), "{cause}");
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

/// With this `max_ttl`, a `doctor` that waited for the quarantine would outlast the test.
#[tokio::test]
async fn doctor_advises_the_plain_mode_for_dragonfly_and_garnet_without_waiting() {
    for field in ["dragonfly_version:df-v1.40.0", "garnet_version:2.1.0"] {
        let server = RedisServer::start().await;
        let other = FakeServer::in_front_of(&server, move |command| {
            let is_asked = command.name() == "INFO" && command.args() == ["server"];
            is_asked.then(|| Reply::Bulk(format!("redis_version:7.4.0\r\n{field}")))
        });

        let waiting = ["doctor", "--wait", "--max-ttl", "1h"];
        says(&other.url(), &waiting, 69, "set REDLOCK_SAFETY=plain in all processes").await;
        says(&other.url(), &["doctor", "--safety", "plain"], 0, "keys can be locked").await;
    }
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
    needs(Optional::Redis7);
    let cluster = RedisCluster::options().shards(1).replicas(0).password(SECRET).start().await;
    let url = cluster.url();
    let closed = free_port().unwrap().to_string();

    let text = says(&url.replace(SECRET, "wrong"), &["doctor"], 69, "WRONGPASS").await;
    assert!(!text.contains("list several nodes"), "{text}");

    for node in cluster.iter() {
        node.config_set("cluster-announce-ip", "127.0.0.1").await;
        node.config_set("cluster-announce-port", &closed).await;
    }
    let warning = format!("can't reach 127.0.0.1:{closed}, which the cluster announces");
    says(&url, &["doctor", "--safety", "plain"], 0, &warning).await;
}

/// Stores an attempt as `RedisRecords` does.
async fn store_attempt(server: &RedisServer, number: u8, started_at: u64) {
    let id = format!("{number:064x}");
    let start = started_at.to_string();
    let end = "99999999999";
    let key = format!("{{redlock}}:records:{id}");
    let fingerprint = "f".repeat(32);
    server.run(&["HSET", &key, "version", "1", "state", "attempt", "token", "0"]).await;
    server
        .run(&["HSET", &key, "fingerprint", &fingerprint, "started_at", &start, "expires_at", end])
        .await;
    server.run(&["ZADD", "{redlock}:records:expiry", end, &id]).await;
    server.run(&["ZADD", "{redlock}:records:unfinished", &start, &id]).await;
}

#[tokio::test]
async fn doctor_has_a_line_for_unfinished_requests_and_counts_no_alias() {
    let server = RedisServer::options().acl("user locks on >word ~* +@all -hgetall").start().await;

    says(&server.url(), &["provision"], 0, "the servers").await;

    store_attempt(&server, 1, 253_402_300_799).await;
    let text = says(&server.url(), &["doctor"], 0, "idempotency records 1").await;
    assert!(!text.to_lowercase().contains("unfinished"), "{text}");

    store_attempt(&server, 2, 1).await;
    store_attempt(&server, 3, UNIX_EPOCH.elapsed().unwrap().as_secs()).await;
    let line = "\n  Unfinished records: 2, of which 1 began more than 15 minutes ago. `redlock records list`";
    says(&server.url(), &["doctor"], 0, line).await;

    let restricted = server.url().replace("://", "://locks:word@");
    says(&restricted, &["doctor"], 0, "\n  Unfinished records: at most 3.").await;
}

#[tokio::test]
async fn doctor_warns_of_a_missing_append_only_file_only_if_the_server_has_records() {
    needs(Optional::Redis7); // Redis 6.2 can't tell CONFIG SET from CONFIG RESETSTAT
    let server = RedisServer::start().await;

    says(&server.url(), &["provision"], 0, "the servers").await;

    let text = says(&server.url(), &["doctor"], 0, "votes").await;
    assert!(!text.contains("Warning"), "{text}");

    store_attempt(&server, 1, 1).await;
    says(&server.url(), &["doctor"], 0, "reports no append-only file").await;

    server.config_set("appendonly", "yes").await;
    let text = says(&server.url(), &["doctor"], 0, "Unfinished records: 1").await;
    assert!(!text.contains("Warning"), "{text}");
}

#[tokio::test]
async fn doctor_warns_of_exactly_the_policies_that_the_store_refuses() {
    let server = RedisServer::start().await;
    store_attempt(&server, 1, 1).await;
    for (policy, limit, is_refused) in [
        ("optimistic-volatile", 0, true),
        ("allkeys-lru", 1 << 30, true),
        ("allkeys-lru", 0, false),
        ("volatile-lru", 1 << 30, false),
    ] {
        let info = format!(
            "# Memory\r\nused_memory:1\r\nmaxmemory:{limit}\r\nmaxmemory_policy:{policy}\r\n"
        );
        let vendor = FakeServer::in_front_of(&server, move |command| {
            let has_memory = command.args().first().is_none_or(|section| section == "memory");
            (command.name() == "INFO" && has_memory).then(|| Reply::Bulk(info.clone()))
        });
        eventually(HANG, policy, async || {
            let doctor = redlock(&vendor.url(), "shop", &["doctor", "--json", "--safety", "plain"]);
            let facts = ended(doctor).await.json()["servers"][0]["facts"].take();
            let warning = facts["evictable records"].as_str().unwrap_or_default();
            let is_right =
                facts["maxmemory_policy"] == policy && warning.contains(policy) == is_refused;
            if is_right { Ok(()) } else { Err(facts.to_string()) }
        })
        .await;
    }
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

#[tokio::test]
async fn the_error_of_a_system_without_root_certificates_has_no_empty_parentheses() {
    let server = RedisServer::start().await;
    let url = format!("rediss://127.0.0.1:{}", server.port());
    let empty = tempfile::NamedTempFile::new().unwrap();

    let error = eventually(HANG, "the error about the certificates", async || {
        let mut command = redlock(&url, "", &["ls"]);
        command.env("SSL_CERT_FILE", empty.path()).env_remove("SSL_CERT_DIR");
        let error = ended(command).await.stderr;
        if error.contains("trusts no certificate authority") { Ok(error) } else { Err(error) }
    })
    .await;

    assert!(!error.contains("()"), "{error}");
}
