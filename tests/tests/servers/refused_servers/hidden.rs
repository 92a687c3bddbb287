//! Managed services and other servers that lack what the guarded mode needs. The mocks follow the
//! documentation or the source code of the vendors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlock_core::__private::KeyReader;
use redlock_core::locks::Released;
use redlock_core::{Config, Redlock};
use redlock_tests::{
    Command, FakeServer, HANG, LONG_TTL, Log, Proxy, RedisServer, Reply, all_answer, eventually,
    own_process,
};
use tracing::Level;

use super::{no_lock, redlock};

const RUN_ID: &str = "run_id:2b1f3a5c7e9d0b2f4a6c8e0d1f3b5a7c9e0d2f4a";

/// The reply to `INFO` with one of these sections. Spaces separate their fields.
fn info(command: &Command, sections: &[(&str, &str)]) -> Reply {
    let fields = sections.iter().find(|(name, _)| command.args() == [*name]);
    Reply::Bulk(fields.map_or(String::new(), |(_, fields)| fields.replace(' ', "\r\n") + "\r\n"))
}

/// Like Redis Cloud: no `SELECT`, and neither a replication id nor an eviction policy.
fn like_redis_cloud(command: &Command) -> Option<Reply> {
    let server = format!("redis_version:7.4.0 redis_mode:standalone {RUN_ID}");
    match &*command.name() {
        "INFO" => Some(info(command, &[("server", &server), ("replication", "role:master")])),
        "SELECT" => Some(Reply::Error("ERR DB index is out of range".into())),
        _ => None,
    }
}

/// A server whose `INFO server` has these fields. It reports the replication id of a real Redis.
fn describing_itself(server: &RedisServer, fields: String) -> FakeServer {
    FakeServer::in_front_of(server, move |command| {
        let is_asked = command.name() == "INFO" && command.args() == ["server"];
        is_asked.then(|| info(command, &[("server", &fields)]))
    })
}

/// The server behind [`like_redis_cloud`], whose scripts can't read `INFO`.
async fn without_info_in_scripts() -> RedisServer {
    RedisServer::options().acl("user default on nopass ~* &* +@all -info").start().await
}

type Variables = BTreeMap<String, String>;

fn variables(url: &str, prefix: &str) -> Variables {
    let all = [("SERVERS", url), ("KEY_PREFIX", prefix), ("SERVER_DEADLINE", "4s")];
    all.map(|(name, value)| (format!("REDLOCK_{name}"), value.to_owned())).into()
}

fn process(variables: &Variables) -> Redlock {
    Redlock::new(Config::from_vars(variables).unwrap().build().unwrap())
}

/// Returns the first error of the default mode, and adds the variables that it names.
async fn follow_advice(variables: &mut Variables) -> String {
    let error = no_lock(&process(variables)).await.to_string();
    assert!(error.contains("no fencing tokens") && error.contains("second holder"), "{error}");
    let named = error.split(' ').filter(|word| word.starts_with("REDLOCK_"));
    let named = named.filter_map(|word| word.split_once('='));
    variables.extend(named.map(|(name, value)| (name.to_owned(), value.to_owned())));
    error
}

async fn locks_work(variables: &Variables) {
    let holder = process(variables);
    let rival = process(variables);
    let (first, second) = tokio::join!(holder.lock("a").wait(HANG), holder.lock("b").wait(HANG));
    let first = first.unwrap();
    let second = second.unwrap();
    all_answer(&rival).await;
    assert!(rival.try_lock("a").await.unwrap_err().is_contended());
    first.extend(LONG_TTL).await.unwrap();
    let released = tokio::join!(first.release(), second.release());
    assert_eq!(released, (Released::Released, Released::Released));
    rival.lock("a").wait(HANG).await.unwrap().release().await;
}

/// A server that hides its replication id does not vote. The error has the settings of the plain
/// mode.
#[tokio::test]
async fn the_first_error_has_all_settings_for_a_server_without_info_in_scripts_and_databases() {
    let server = without_info_in_scripts().await;
    let cloud = FakeServer::in_front_of(&server, like_redis_cloud);
    for database in ["", "3"] {
        let mut variables = variables(&format!("{}{database}", cloud.url()), "app:");
        let error = follow_advice(&mut variables).await;
        assert!(error.contains("set REDLOCK_SAFETY=plain in all processes"), "{error}");
        assert_eq!(error.contains("remove the database"), !database.is_empty(), "{error}");
        variables.insert("REDLOCK_SERVERS".into(), cloud.url());
        locks_work(&variables).await;
    }
}

#[tokio::test]
async fn the_first_error_has_all_settings_for_an_evicting_cluster_behind_a_proxy() {
    let server = RedisServer::options().config("cluster-enabled", "yes").start().await;
    let slots: Vec<String> = (0..16_384).map(|slot| slot.to_string()).collect();
    server.try_run::<()>(&format!("CLUSTER ADDSLOTS {}", slots.join(" "))).await.unwrap();
    eventually(HANG, "the cluster", async || server.try_run::<()>("DEL a").await).await;
    // Like ElastiCache Serverless.
    let serverless = FakeServer::in_front_of(&server, |command| {
        let sections = [
            ("server", "redis_version:7.1 redis_mode:cluster run_id:0"),
            ("replication", "role:master connected_slaves:1"),
            ("memory", "maxmemory:1000000000 maxmemory_policy:volatile-lru"),
        ];
        match &*command.name() {
            "INFO" => Some(info(command, &sections)),
            "CLIENT" => Some(Reply::Error("ERR unknown subcommand".into())),
            _ => None,
        }
    });

    for (prefix, advised) in [("\"\"", "{locks}:"), ("app:", "{app}:"), ("{app}:", "{app}:")] {
        let mut variables = variables(&serverless.url(), prefix);
        let error = follow_advice(&mut variables).await;
        assert_eq!(variables["REDLOCK_KEY_PREFIX"], advised, "{error}");
        locks_work(&variables).await;
    }
}

#[tokio::test]
async fn the_first_error_has_all_settings_for_a_server_without_a_replication_section() {
    let server = RedisServer::start().await;
    // Like Upstash.
    let upstash = FakeServer::in_front_of(&server, |command| {
        (command.name() == "INFO" && command.args() == ["replication"]).then(|| info(command, &[]))
    });
    let mut variables = variables(&upstash.url(), "app:");

    let error = follow_advice(&mut variables).await;

    assert!(error.contains("it reports no replication id"), "{error}");
    locks_work(&variables).await;
}

/// Both report a replication id, which can stay the same although data is lost.
#[tokio::test]
async fn dragonfly_and_garnet_are_refused_at_once_and_work_in_the_plain_mode() {
    for (fields, reason) in [
        ("dragonfly_version:df-v1.40.0".to_owned(), "it is Dragonfly, which can keep its"),
        (format!("garnet_version:2.1.0 {RUN_ID}"), "it is Garnet, which can keep its"),
    ] {
        let server = RedisServer::start().await;
        let other = describing_itself(&server, format!("redis_version:7.4.0 {fields}"));
        let mut variables = variables(&other.url(), "app:");

        let error = follow_advice(&mut variables).await;

        assert!(error.contains(reason), "{error}");
        assert!(error.contains("set REDLOCK_SAFETY=plain in all processes"), "{error}");
        locks_work(&variables).await;
    }
}

/// Neither a refused section of `INFO` nor a failure of the diagnosis lets such a server vote.
#[tokio::test]
async fn garnet_is_refused_also_if_it_does_not_answer_each_question() {
    for refused in ["memory", "return type(redis.pcall('INFO'"] {
        let server = RedisServer::start().await;
        let garnet = FakeServer::in_front_of(&server, move |command| {
            if command.args().first()?.starts_with(refused) {
                return Some(Reply::Error("NOPERM not now".into()));
            }
            let sections = [("server", "redis_version:7.4.0 garnet_version:2.1.0")];
            (command.args() == ["server"]).then(|| info(command, &sections))
        });

        let error = follow_advice(&mut variables(&garnet.url(), "app:")).await;

        assert!(error.contains("it is Garnet"), "{refused}: {error}");
    }
}

#[tokio::test]
async fn a_redis_whose_paths_mention_another_server_votes_in_the_default_mode() {
    let server = RedisServer::start().await;
    let paths = "executable:/opt/dragonfly_version:1/redis config_file:/etc/garnet_version:2";
    let redis = describing_itself(&server, format!("redis_version:7.4.0 {RUN_ID} {paths}"));
    let config = Config::servers([redis.url()]).key_prefix("").max_ttl(Duration::from_secs(3));
    let redlock = Redlock::new(config.build().unwrap());

    let guard = redlock.lock("order").wait(HANG).await.unwrap();

    assert!(guard.fencing_token().is_some());
}

/// The server votes all the same. Both the log and `redlock doctor` warn.
#[tokio::test]
async fn a_check_whose_field_is_missing_is_warned_of_once_until_it_is_ignored() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let server = without_info_in_scripts().await;
    let cloud = FakeServer::in_front_of(&server, like_redis_cloud);
    let mut variables = variables(&cloud.url(), "app:");

    variables.insert("REDLOCK_SAFETY".into(), "plain".into());
    variables.insert("REDLOCK_POOL_SIZE".into(), "3".into());
    for is_ignored in [false, true] {
        let redlock = process(&variables);

        for key in 0..30 {
            redlock.lock(format!("each lane {key}")).wait(HANG).await.unwrap().release().await;
        }
        let warnings = log.lines("server checks are skipped");
        assert_eq!(warnings.len(), 1, "{}", log.text());
        assert!(warnings[0].contains("set REDLOCK_CHECKS_EVICTION=ignore."), "{warnings:?}");

        let mut reader = KeyReader::connect(redlock.config()).await.remove(0).remove(0).unwrap();
        let facts = reader.facts(redlock.config()).await.unwrap();
        assert_eq!(facts.iter().all(|(name, _)| *name != "skipped checks"), is_ignored);
        variables.insert("REDLOCK_CHECKS_EVICTION".into(), "ignore".into());
    }
}

#[tokio::test]
async fn no_other_client_is_killed_after_a_restart_that_keeps_the_run_id() {
    let spares = async |script: fn(&Command) -> Option<Reply>| {
        let server = RedisServer::start().await;
        let proxy = FakeServer::in_front_of(&server, script);
        let redlock = redlock(&[proxy.url()]);
        all_answer(&redlock).await;
        let last_id = highest_id(&server.try_run::<String>("CLIENT LIST").await.unwrap());
        // The proxy notices the restart with the next command. Until then, other clients get the
        // same ids.
        server.restart().await;
        let mut strangers = Vec::new();
        for _ in 0..last_id {
            strangers.push(server.connection().await);
        }
        all_answer(&redlock).await;
        for mut stranger in strangers {
            redis::cmd("PING").exec_async(&mut stranger).await.unwrap();
        }
    };

    spares(like_redis_cloud).await;
    spares(|command| {
        if command.args() == ["INFO"] {
            Some(Reply::Error("NOPERM no permission for client|info".into()))
        } else {
            like_redis_cloud(command)
        }
    })
    .await;
    // Only the run id is constant.
    spares(|command| like_redis_cloud(command).filter(|_| command.args() == ["server"])).await;
}

fn highest_id(clients: &str) -> u64 {
    let ids =
        clients.split_whitespace().filter_map(|field| field.strip_prefix("id=")?.parse().ok());
    ids.max().unwrap()
}

#[tokio::test]
async fn a_lost_connection_is_killed_by_its_address_behind_a_proxy_with_a_constant_run_id() {
    let server = RedisServer::start().await;
    let killed = Arc::new(Mutex::new(None));
    let seen = Arc::clone(&killed);
    let cloud = FakeServer::in_front_of(&server, move |command| {
        if let [kill, _, id, filter, _] = command.args()
            && (kill.as_str(), filter.as_str()) == ("KILL", "ADDR")
        {
            seen.lock().get_or_insert_with(|| id.clone());
        }
        like_redis_cloud(command)
    });
    let network = Proxy::start(cloud.port()).await;
    let redlock = redlock(&[network.url()]);
    all_answer(&redlock).await;

    // The server sees an open connection until the network delivers the held bytes.
    network.hold_open_connections();
    redlock.lock("order").wait(HANG).await.unwrap().release().await;
    let id = killed.lock().clone().expect("a kill by id and address");

    assert_eq!(server.try_run::<String>(&format!("CLIENT LIST ID {id}")).await.unwrap(), "");
}
