//! Lock servers from format 2 on, as released versions left them. Each sample is a snapshot in
//! `data/released-*`, and a list with one line of JSON for each lock. `released_data.rs` has format 1.

use std::collections::HashMap;
use std::time::Duration;

use redlock_core::locks::{Released, Token};
use redlock_core::{Config, Guard, LockError, Redlock};
use redlock_tests::{HANG, Optional, RedisServer, eventually, needs};
use serde::Deserialize;

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data");
const RECORD: &str = "app:{redlock}:node";

/// A lock that was left, as the released version printed it.
#[derive(Deserialize)]
struct Left {
    key: String,
    /// The key of the slot, if the token does not name it.
    slot_key: Option<String>,
    fencing_token: u64,
    token: String,
}

struct Sample {
    server: RedisServer,
    left: Vec<Left>,
    config: Config,
}

impl Sample {
    /// Starts a server from the snapshot, which is like a restart.
    async fn load(name: &str, fleet: Option<&str>, max_ttl: u64) -> Self {
        let options = RedisServer::options().maxmemory(50 << 20, "volatile-lru");
        let server = options.data(format!("{DATA}/{name}.rdb")).start().await;
        let list = std::fs::read_to_string(format!("{DATA}/{name}.jsonl")).unwrap();
        let left = list.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let mut config = Config::servers([server.url()])
            .key_prefix("app:")
            .max_ttl(Duration::from_secs(max_ttl))
            .server_deadline(Duration::from_secs(1));
        if let Some(fleet) = fleet {
            config = config.fleet(fleet);
        } else {
            // Without a fleet name, the server record has the address, and the port is another one.
            let stored: String = server.try_run(&format!("HGET {RECORD} config")).await.unwrap();
            let moved = stored.replace(":7829/", &format!(":{}/", server.port()));
            server.run(&["HSET", RECORD, "config", &moved]).await;
        }
        Self { server, left, config: config.build().unwrap() }
    }

    async fn record(&self) -> HashMap<String, String> {
        self.server.try_run(&format!("HGETALL {RECORD}")).await.unwrap()
    }

    /// Gives the server record the ids of this server process, as if that had written the sample.
    /// An upgrade meets such a server, and entries count only there.
    async fn hide_the_restart(&self) {
        let info: String = self.server.try_run("INFO").await.unwrap();
        let field = |name| info.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        let run = field("run_id:");
        let record = self.record().await;
        for (name, value) in &record {
            let value = match name.as_str() {
                "replid" => field("master_replid:").to_owned(),
                "evictions" => format!("{run} 0"),
                _ => value.replace(&record["run"], run),
            };
            self.server.run(&["HSET", RECORD, name, &value]).await;
        }
    }

    /// Returns a new handle, once it has got a larger fencing token than all in the sample.
    async fn connect(&self) -> Redlock {
        let redlock = Redlock::new(self.config.clone());
        let largest = self.left.iter().map(|lock| lock.fencing_token).max().unwrap();

        let next = eventually(HANG, "a lock", async || redlock.try_lock("counted").await).await;
        assert!(next.fencing_token().unwrap().get() > largest);
        next.release().await;
        redlock
    }
}

/// Tries the lock that the holders of this key have to keep out.
async fn rival(redlock: &Redlock, key: &str) -> Result<Vec<Guard>, LockError> {
    let request = redlock.try_lock(key);
    if key.starts_with("catalog:") {
        return Ok(request.write().await?.into_iter().collect());
    }
    if key == "provider:acme" {
        // The sample holds two of the three permits.
        let third = request.permits(3).await.expect("one permit is free");
        let fourth = redlock.try_lock(key).permits(3).await;
        third.release().await;
        return Ok(vec![fourth?]);
    }
    Ok(vec![request.await?])
}

/// Checks a sample on a server that kept running, and after a restart.
async fn opens_whole(name: &str, fleet: Option<&str>, max_ttl: u64) {
    let sample = Sample::load(name, fleet, max_ttl).await;
    sample.hide_the_restart().await;
    let incarnation = sample.record().await["id"].clone();
    let redlock = sample.connect().await;

    assert_eq!(sample.record().await["id"], incarnation, "the server had a quarantine");
    for Left { key, .. } in &sample.left {
        let error = rival(&redlock, key).await.unwrap_err();
        assert!(error.is_contended(), "{key}: {error}");
    }
    for Left { key, slot_key, token, .. } in &sample.left {
        let key = slot_key.as_ref().unwrap_or(key);
        let token: Token = token.parse().unwrap();
        assert!(redlock.is_held_by(key.as_str(), &token).await.unwrap(), "{key}");
        assert_eq!(redlock.unlock(key.as_str(), &token).await.unwrap(), Released::Released);
    }
    for Left { key, .. } in &sample.left {
        for guard in rival(&redlock, key).await.unwrap() {
            guard.release().await;
        }
    }

    Sample::load(name, fleet, max_ttl).await.connect().await;
}

#[tokio::test]
async fn format_2_opens_with_its_lock() {
    needs(Optional::Redis7); // Redis 6.2 can't load the snapshots
    opens_whole("released-0.2.1/locks", None, 3).await;
}

#[tokio::test]
async fn format_3_opens_with_its_count_of_evictions() {
    needs(Optional::Redis7);
    opens_whole("released-0.2.2/locks", Some("released"), 3).await;
}

#[tokio::test]
async fn format_4_opens_with_the_entries_of_evicted_locks() {
    needs(Optional::Redis7);
    opens_whole("released-0.2.3/locks", Some("released-evicted"), 5).await;
}

#[tokio::test]
async fn format_5_opens_with_a_hold_above_max_ttl() {
    needs(Optional::Redis7);
    opens_whole("released-0.2.4/locks", Some("released-0-2-4"), 5).await;
}

#[tokio::test]
async fn format_5_opens_in_the_middle_of_a_sweep() {
    needs(Optional::Redis7);
    opens_whole("released-0.2.4/evicted", Some("released-0-2-4"), 5).await;
}

#[tokio::test]
async fn format_6_opens_with_its_permits_and_readers() {
    needs(Optional::Redis7);
    opens_whole("released-0.2.8/locks", Some("released"), 3).await;
}

/// The writer of `catalog:9` waits for one reader. It has marked its token, and has taken the other
/// slots.
#[tokio::test]
async fn the_waiting_writer_of_format_6_keeps_new_readers_out() {
    needs(Optional::Redis7);
    let sample = Sample::load("released-0.2.8/locks", Some("released"), 3).await;
    let redlock = sample.connect().await;

    let error = redlock.try_lock("catalog:9").read().await.unwrap_err();

    assert!(error.to_string().contains("a writer holds the key"), "{error}");
    assert!(redlock.try_lock("catalog:7").read().await.is_ok());
}

#[tokio::test]
async fn the_aliases_and_the_writer_of_version_0_4_open() {
    needs(Optional::Redis7);
    opens_whole("released-0.4.0/aliases", Some("released"), 3).await;
}

/// The primary had many clients, and had lost its replica.
#[tokio::test]
async fn format_8_opens_with_the_mark_of_a_probe() {
    needs(Optional::Redis7);
    opens_whole("released-0.4.0/mark", Some("released"), 3).await;
}
