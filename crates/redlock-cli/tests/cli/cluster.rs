//! Every command on a Redis Cluster.

use std::process::Stdio;

use redlock_tests::{HANG, Optional, RedisCluster, clean_command, eventually, needs};
use tokio::process::Command;

use super::{Ended, Running, SECRET, WAIT, answered, ended};

fn redlock(servers: &str, arguments: &[&str]) -> Command {
    let mut command = Command::from(clean_command(env!("CARGO_BIN_EXE_redlock")));
    command
        .args(["--server-deadline", "4s"])
        .args(arguments)
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("REDLOCK_SERVERS", servers);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

async fn succeeds(command: impl Fn() -> Command) -> Ended {
    let ended = answered(command).await;
    assert_eq!(ended.code, Some(0), "{ended:?}");
    ended
}

#[tokio::test]
async fn locks_on_a_cluster_are_run_listed_inspected_watched_and_released() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::options().password(SECRET).start().await;
    let url = cluster.url();
    let owner = cluster.owner("{locks}:").await;
    let output = async |arguments: &[&str]| succeeds(|| redlock(&url, arguments)).await.stdout;

    output(&["provision"]).await;
    let doctor = output(&["doctor"]).await;

    assert!(doctor.contains(&format!("owner {}", cluster.address(owner))), "{doctor}");
    let warnings: Vec<_> = doctor.lines().filter(|line| line.contains("Warning")).collect();
    let is_warned = matches!(&*warnings, [one] if one.contains("Shards without a replica: 3."));
    assert!(doctor.contains("shards 3"), "{doctor}");
    assert!(is_warned, "{doctor}");

    let mut job = redlock(&url, &["run", "--wait", WAIT, "job", "--", "sh", "-c", "echo on; cat"]);
    job.env("REDLOCK_LABEL", "web-1").stdin(Stdio::piped());
    let mut job = Running::start(job);
    assert_eq!(job.line().await, "on");
    assert!(output(&["ls"]).await.starts_with("job  web-1  "));
    let inspected = answered(|| redlock(&url, &["inspect", "job"])).await;
    assert!(inspected.stdout.contains("web-1"), "{inspected:?}");
    let mut watch = Running::start(redlock(&url, &["watch", "job"]));
    assert_eq!(watch.line().await, "job is locked by web-1");
    output(&["release", "job", "--force", "--yes"]).await;
    assert_eq!(watch.line().await, "job is free");

    // One node has only a part of the keys, so an empty list would mislead.
    let single = cluster.node_url((owner + 1) % 3);
    let fix = format!("use redis+cluster://{}", cluster.address((owner + 1) % 3));
    for command in ["ls", "doctor"] {
        eventually(HANG, "the URL of the cluster", async || {
            let Ended { code, stdout, stderr } = ended(redlock(&single, &[command])).await;
            let text = stdout + &stderr;
            if code == Some(69) && text.contains(&fix) { Ok(()) } else { Err(text) }
        })
        .await;
    }
    let untagged = ended(redlock(&url, &["ls", "--key-prefix", "app:"])).await;

    assert_eq!(untagged.code, Some(64), "{untagged:?}");
    assert!(untagged.stderr.contains("write \"{app}:\""), "{untagged:?}");
}

#[tokio::test]
async fn keys_move_from_one_cluster_to_a_ring_of_two() {
    needs(Optional::Redis7);
    let one_shard = || RedisCluster::options().shards(1);
    let (eu, us) = tokio::join!(one_shard().replicas(1).start(), one_shard().start());
    let old = eu.url();
    let ring = format!("eu={};us={}", eu.url(), us.url());
    let with = |servers: &str, epoch: &str, previous: &str, arguments: &[&str]| {
        let mut command = redlock(servers, arguments);
        command.envs([("REDLOCK_MAX_TTL", "10s"), ("REDLOCK_EPOCH", epoch)]);
        command.env("REDLOCK_PREVIOUS", previous);
        command
    };

    succeeds(|| with(&old, "0", "", &["provision"])).await;
    let doctor = succeeds(|| with(&old, "0", "", &["doctor"])).await.stdout;

    assert_eq!(doctor.matches("Warning: The cluster has one shard").count(), 1, "{doctor}");
    assert_eq!(succeeds(|| redlock(&ring, &["ring", "order:44"])).await.stdout, "order:44: us\n");

    let job = ["run", "--wait", WAIT, "order:44", "--", "true"];
    succeeds(|| with(&ring, "1", &old, &job)).await;
    succeeds(|| with(&ring, "1", &old, &["finish-resharding"])).await;
    succeeds(|| with(&ring, "1", "", &job)).await;
    eventually(HANG, "the previous configuration to be refused", async || {
        let job = ["run", "--server-wait", "2s", "order:44", "--", "true"];
        let late = ended(with(&old, "0", "", &job)).await;
        assert_eq!(late.code, Some(69), "{late:?}");
        if late.stderr.contains("out of date") { Ok(()) } else { Err(late.stderr) }
    })
    .await;
}
