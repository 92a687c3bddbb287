//! Servers with and without an append-only file.

use std::io;

use bb8_redis::redis::cmd;
use redlock_core::Redlock;
use redlock_tests::{
    HANG, Log, Optional, RedisServer, eventually, needs, own_process, plain_config,
};
use tower_redlock::records::{Persistence, RedisRecords};
use tracing::Level;

use super::vendors::{NO_INFO_IN_SCRIPTS, relay};
use super::{layer, pay, pool, refusal, skip_a_minute};
use crate::Work;
use crate::policy::{Policy, WithPolicy};

fn locks(url: &str) -> Redlock {
    Redlock::new(plain_config([url]).build().unwrap())
}

async fn each_constructor(url: &str, persistence: Persistence) -> [io::Result<RedisRecords>; 3] {
    [
        RedisRecords::from_redlock(&locks(url), persistence).await,
        RedisRecords::connect(url, persistence).await,
        RedisRecords::new(pool(url), persistence).await,
    ]
}

async fn assert_each_store_pays(url: &str, persistence: Persistence) {
    for (number, records) in each_constructor(url, persistence).await.into_iter().enumerate() {
        let app = Work::ungated().app(layer(&records.unwrap()));

        assert_eq!(pay(&app, &number.to_string()).await, (201, false));
    }
}

#[tokio::test]
async fn each_constructor_refuses_a_server_without_a_required_file() {
    let server = RedisServer::start().await;

    for records in each_constructor(&server.url(), Persistence::Required).await {
        let error = records.unwrap_err().to_string();

        assert!(error.contains("docs/operate/servers.md#persistence"), "{error}");
        assert!(error.contains("`Persistence::NotRequired`"), "{error}");
        assert!(!error.contains("appendonly"), "the bare setting deletes data: {error}");
    }
}

#[tokio::test]
async fn a_server_that_fits_the_choice_is_accepted_without_a_warning() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let with_file = RedisServer::options().config("appendonly", "yes").start().await;
    let without_file = RedisServer::start().await;

    assert_each_store_pays(&with_file.url(), Persistence::Required).await;
    assert_each_store_pays(&without_file.url(), Persistence::NotRequired).await;

    assert!(log.lines("append-only").is_empty(), "{}", log.text());
}

#[tokio::test]
async fn a_server_that_hides_its_file_is_accepted_with_one_warning_for_each_store() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let server = RedisServer::start().await;
    let (url, _relay) = relay(&server, &[("aof_enabled", "aof_unknown")]).await;

    assert_each_store_pays(&url, Persistence::Required).await;

    assert_eq!(log.lines("reports no append-only file").len(), 3, "{}", log.text());
}

#[tokio::test]
async fn a_server_that_was_down_at_the_start_is_checked_before_the_first_handler() {
    let server = RedisServer::start().await;
    server.kill();
    let records = RedisRecords::from_redlock(&locks(&server.url()), Persistence::Required).await;
    let records = records.unwrap().key_prefix("other:");
    let work = Work::ungated();
    let app = work.app(layer(&records));

    server.restart().await;
    let is_refused = async || refusal(&records).await.contains("no append-only file");
    eventually(HANG, "the refusal", is_refused).await;

    assert_eq!(pay(&app, "k").await, (503, false));
    assert_eq!(work.times(), 0);
}

#[tokio::test]
async fn a_server_that_stops_writing_its_file_only_replays_until_it_writes_it_again() {
    for changes in [&[][..], &[NO_INFO_IN_SCRIPTS]] {
        for policy in [Policy::Refuse, Policy::SafeToRepeat] {
            let server = RedisServer::options().config("appendonly", "yes").start().await;
            let (url, _relay) = relay(&server, changes).await;
            let records = RedisRecords::connect(&url, Persistence::Required).await.unwrap();
            let work = Work::ungated();
            let app = work.app(layer(&records).with_policy(policy));
            assert_eq!(pay(&app, "early").await, (201, false));

            server.config_set("appendonly", "no").await;
            skip_a_minute().await;
            assert_eq!(pay(&app, "late").await, (503, false), "{changes:?}, {policy:?}");
            assert_eq!(pay(&app, "early").await, (201, true), "{changes:?}, {policy:?}");

            server.config_set("appendonly", "yes").await;
            assert_eq!(pay(&app, "late").await, (201, false), "{changes:?}, {policy:?}");
            assert_eq!(work.times(), 2);
        }
    }
}

#[tokio::test]
async fn a_service_starts_while_its_server_loads_the_file() {
    needs(Optional::Redis7); // Redis 6.2 does not know `enable-debug-command`
    let options = RedisServer::options().config("enable-debug-command", "yes");
    let server = options.config("appendonly", "yes").start().await;
    let fill = "for key = 1, 100000 do redis.call('SET', key, '') end";
    server.run(&["EVAL", fill, "0"]).await;
    server.config_set("key-load-delay", "200").await;
    let persistence = async || server.try_run::<String>("INFO persistence").await.unwrap();
    let mut connection = server.connection().await;
    let load = async { cmd("DEBUG").arg("LOADAOF").exec_async(&mut connection).await };

    let start = async {
        eventually(HANG, "the loading", async || persistence().await.contains("\nloading:1")).await;
        let records = RedisRecords::new(pool(&server.url()), Persistence::Required).await;
        let meanwhile = persistence().await;
        server.kill();
        (records, meanwhile)
    };
    let (_killed, (records, meanwhile)) = tokio::join!(load, start);

    assert!(meanwhile.contains("\nloading:1"), "{meanwhile}");
    assert!(records.is_ok(), "{records:?}");
}
