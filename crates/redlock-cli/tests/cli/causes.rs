//! The advice of `doctor` and the patience of `run` follow the kind of a failure, and not the words in its message.

use std::process::Stdio;

use redlock_tests::{HANG, RedisCluster, RedisServer, eventually};
use tokio::process::Command;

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
    advises(&url, "shop", "Add the password of the Sentinels").await;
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
