//! Under a `fleet` name, a server remembers its group.

use std::time::Duration;

use redlock_core::config::{ConfigBuilder, Group};
use redlock_core::status::CauseKind;
use redlock_core::{Config, Redlock};
use redlock_tests::{
    Fleet, HANG, LONG_TTL, Optional, Proxy, RedisServer, all_vote, eventually, needs, provision,
};

/// The server of the group `eu`, with a lock of `web-1` whose end was moved to the year 2100.
const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/released-0.3.0/fleet-group.rdb");

/// The fencing counters of the sample. No clock reaches this value before the year 2100.
const STORED_COUNTER: u64 = 4_102_444_800_000_000;

/// The first of the keys `NAME:0`, `NAME:1` and so on that belongs to this group.
fn key_of(group: &str, name: &str) -> String {
    let config = settings("redis://eu", "redis://us").build().unwrap();
    let mut keys = (0..).map(|number| format!("{name}:{number}"));
    keys.find(|key| config.group_of(key.as_str()).unwrap() == group).unwrap()
}

fn groups(eu: &str, us: &str) -> [Group; 2] {
    [Group::named("eu", [eu]), Group::named("us", [us])]
}

fn settings(eu: &str, us: &str) -> ConfigBuilder {
    let config = Config::cluster(groups(eu, us)).key_prefix("app:").fleet("locks");
    config.ttl(LONG_TTL).max_ttl(LONG_TTL).server_deadline(Duration::from_secs(1))
}

fn redlock(config: ConfigBuilder) -> Redlock {
    Redlock::new(config.build().unwrap())
}

/// Returns the error with which a server refuses the settings of the process.
async fn refusal(process: &Redlock, key: &str) -> String {
    eventually(HANG, "a refusal", async || {
        let error = process.try_lock(key).await.expect_err("a second holder");
        let mut causes = error.servers().iter().map(|server| server.cause());
        causes.any(|cause| cause == Some(CauseKind::OtherSettings)).then(|| error.to_string())
    })
    .await
}

#[tokio::test]
async fn a_process_with_swapped_groups_is_refused() {
    let fleet = Fleet::start(2).await;
    let holder = redlock(settings(&fleet[0].url(), &fleet[1].url()));
    provision(&holder).await;
    let _held = holder.lock(key_of("eu", "order")).wait(HANG).await.unwrap();

    let swapped = redlock(settings(&fleet[1].url(), &fleet[0].url()));
    let error = refusal(&swapped, &key_of("eu", "order")).await;

    assert!(error.contains(r#"its group is "eu" here and "us" on the server"#), "{error}");
}

#[tokio::test]
async fn a_process_with_other_addresses_and_another_order_of_the_groups_shares_the_locks() {
    let fleet = Fleet::start(2).await;
    let holder = redlock(settings(&fleet[0].url(), &fleet[1].url()));
    provision(&holder).await;
    let _held = holder.lock(key_of("eu", "order")).wait(HANG).await.unwrap();

    let tunnel = Proxy::in_front_of(&fleet[0]).await;
    let [eu, us] = groups(&tunnel.url(), &fleet[1].url());
    let config = Config::cluster([us, eu]).key_prefix("app:").fleet("locks").max_ttl(LONG_TTL);
    let other = redlock(config);
    all_vote(&other).await;

    let is_held = async || other.try_lock(key_of("eu", "order")).await.unwrap_err().is_contended();
    eventually(HANG, "the key to be held", is_held).await;
}

#[tokio::test]
async fn a_move_whose_previous_groups_are_swapped_is_refused() {
    let fleet = Fleet::start(4).await;
    let holder = redlock(settings(&fleet[0].url(), &fleet[1].url()));
    provision(&holder).await;
    let _held = holder.lock(key_of("eu", "order")).wait(HANG).await.unwrap();

    let next = [Group::named("north", [fleet[2].url()]), Group::named("south", [fleet[3].url()])];
    let config = Config::cluster(next).key_prefix("app:").fleet("locks").epoch(1);
    let moving = redlock(config.previous(groups(&fleet[1].url(), &fleet[0].url())));
    let error = refusal(&moving, &key_of("eu", "order")).await;

    assert!(error.contains(r#"its group is "eu" here and "us" on the server"#), "{error}");
}

#[tokio::test]
async fn the_stored_sample_keeps_its_group_its_lock_and_its_counters() {
    needs(Optional::Redis7); // Redis 6.2 can't load the snapshot
    let stored = RedisServer::options().data(SAMPLE).start().await;
    let empty = RedisServer::start().await;
    let ttl = Duration::from_secs(3);

    let swapped = redlock(settings(&empty.url(), &stored.url()).ttl(ttl).max_ttl(ttl));
    let error = refusal(&swapped, &key_of("us", "next")).await;
    assert!(error.contains(r#"its group is "us" here and "eu" on the server"#), "{error}");

    let other_empty = RedisServer::start().await;
    let process = redlock(settings(&stored.url(), &other_empty.url()).ttl(ttl).max_ttl(ttl));
    let next = process.lock(key_of("eu", "next")).wait(HANG).await.unwrap();
    assert!(next.fencing_token().unwrap().get() > STORED_COUNTER);

    let error = process.try_lock(key_of("eu", "order")).await.unwrap_err();
    assert_eq!(error.holder(), Some("web-1"), "{error}");
}
