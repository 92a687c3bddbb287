//! Locks and records with the same URL.

use std::io::ErrorKind;
use std::time::Duration;

use axum::Router;
use futures_util::future::{FutureExt, join_all};
use redlock_core::{Config, Redlock};
use redlock_tests::{
    HANG, Optional, Proxy, RedisCluster, RedisServer, Sentinels, eventually, needs, plain_config,
};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{Persistence, RecordStore, RedisRecords};

use super::clusters::replicate;
use super::{attempt, begin, id, pay, records};
use crate::Work;

/// Two instances of a service, one with each constructor. Their locks and their records have the
/// same URL.
struct Service {
    url: String,
    work: Work,
    instances: [Router; 2],
}

impl Service {
    async fn start(url: &str) -> Self {
        let locks = || Redlock::new(plain_config([url]).build().unwrap());
        let work = Work::ungated();
        let first = locks();
        let of_locks = RedisRecords::from_redlock(&first, Persistence::NotRequired).await.unwrap();
        let connected = RedisRecords::connect(url, Persistence::NotRequired).await.unwrap();
        let instances = [(first, of_locks), (locks(), connected)].map(|(redlock, records)| {
            work.app(IdempotencyLayer::new(redlock, records).shared_between_callers())
        });
        Self { url: url.into(), work, instances }
    }

    /// Each instance handles one payment, and replays that of the other.
    async fn pays(&self, name: &str) {
        for (first, second) in [(0, 1), (1, 0)] {
            let key = format!("{name}-{first}");
            let before = self.work.times();
            let what = format!("the payment {key} with {}", self.url);
            for (instance, is_replayed) in [(first, false), (second, true)] {
                let paid =
                    async || pay(&self.instances[instance], &key).await == (201, is_replayed);
                eventually(HANG, &what, paid).await;
            }
            assert_eq!(self.work.times(), before + 1, "{what}");
        }
    }

    /// Both instances replay the earlier payments.
    async fn replays(&self, name: &str) {
        let before = self.work.times();
        for instance in &self.instances {
            eventually(HANG, &self.url, async || {
                pay(instance, &format!("{name}-0")).await == (201, true)
            })
            .await;
        }
        assert_eq!(self.work.times(), before, "{}", self.url);
    }
}

async fn database() {
    let server = RedisServer::options().unix_socket().start().await;
    let tcp = server.url();
    let unix = server.unix_url();
    for url in [format!("{tcp}2"), format!("{tcp}3"), format!("{unix}?db=4")] {
        Service::start(&url).await.pays("a").await;
    }
    let keyspace: String = server.try_run("INFO keyspace").await.unwrap();
    let used: Vec<_> = keyspace.lines().filter_map(|line| Some(line.split_once(':')?.0)).collect();
    assert_eq!(used, ["db2", "db3", "db4"]);
}

async fn password_file_that_rotates() {
    let server = RedisServer::options().acl("user app on >old ~* +@all").start().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "old\n").unwrap();
    let url =
        format!("redis://app@127.0.0.1:{}?password_file={}", server.port(), file.path().display());
    let service = Service::start(&url).await;
    service.pays("a").await;
    std::fs::write(&file, "new\n").unwrap();
    server.run(&["ACL", "SETUSER", "app", "resetpass", ">new"]).await;
    server.run(&["CLIENT", "KILL", "USER", "app"]).await;
    service.replays("a").await;
    service.pays("b").await;
}

async fn tls() {
    let server = RedisServer::options().tls_and_plain().start().await;
    let url = format!("{}?ca={}", server.tls_url(), server.ca_path().display());
    Service::start(&url).await.pays("a").await;

    server.config_set("tls-auth-clients", "yes").await;
    let refused =
        RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap_err().to_string();
    assert!(refused.contains("can't connect"), "{refused}");
    let cert = server.certificates().cert_path();
    let key = server.certificates().key_path();
    let url = format!("{url}&cert={}&key={}", cert.display(), key.display());
    Service::start(&url).await.pays("b").await;
}

async fn cluster_whose_certificate_has_only_the_name_of_the_seed() {
    let options = RedisCluster::options().tls().shards(1);
    let cluster = options.server(|node| node.config("bind", "127.0.0.1 127.0.0.2")).start().await;
    // The certificate has `localhost` and 127.0.0.1.
    cluster[0].config_set("cluster-announce-ip", "127.0.0.2").await;
    let port = cluster[0].port();
    let ca = cluster.ca_path().display();
    Service::start(&format!("rediss+cluster://localhost:{port}?ca={ca}")).await.pays("a").await;
}

async fn sentinels_through_a_failover() {
    let sentinels = Sentinels::start().await;
    let service = Service::start(&sentinels.url()).await;
    service.pays("a").await;
    let old = sentinels.primary().await.port();
    sentinels.fail_over().await;
    let new = sentinels.primary().await;
    assert_ne!(new.port(), old);
    service.replays("a").await;
    // The old primary accepts writes until the Sentinels have made it a replica.
    for instance in &service.instances {
        let before = records_on(new).await;
        let mut number = 0;
        eventually(HANG, "a record on the new primary", async || {
            number += 1;
            pay(instance, &format!("{before}-{number}")).await;
            records_on(new).await > before
        })
        .await;
    }
}

async fn records_on(server: &RedisServer) -> usize {
    server.try_run("ZCARD {redlock}:records:expiry").await.unwrap()
}

async fn cluster_whose_only_seed_crashes() {
    let cluster = RedisCluster::options().replicas(1).start().await;
    let old = cluster.owner("{locks}:").await;
    let new = cluster.replica_of(old).await;
    let service = Service::start(&cluster.url_with_seeds([old])).await;
    service.pays("a").await;
    replicate(&cluster, old, new).await;
    cluster.kill(old);
    cluster.take_over(new).await;
    service.replays("a").await;
    service.pays("b").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_work_with_every_url_that_locks_take() {
    needs(Optional::Redis7);
    join_all([
        database().boxed_local(),
        password_file_that_rotates().boxed_local(),
        tls().boxed_local(),
        cluster_whose_certificate_has_only_the_name_of_the_seed().boxed_local(),
        sentinels_through_a_failover().boxed_local(),
        cluster_whose_only_seed_crashes().boxed_local(),
    ])
    .await;
}

#[tokio::test]
async fn a_service_starts_while_redis_is_down_and_pays_when_it_is_back() {
    let server = RedisServer::start().await;
    server.kill();
    let config = plain_config([server.url()]).server_deadline(Duration::from_secs(1));
    let redlock = Redlock::new(config.build().unwrap());
    let records = RedisRecords::from_redlock(&redlock, Persistence::NotRequired).await.unwrap();
    let app = Work::ungated().app(IdempotencyLayer::new(redlock, records).shared_between_callers());

    assert_eq!(pay(&app, "k").await, (503, false));

    server.restart().await;
    eventually(HANG, "the payment", async || pay(&app, "k").await == (201, false)).await;
}

#[tokio::test]
async fn locks_without_a_single_server_do_not_choose_one_for_the_records() {
    let fleet = redlock_tests::Fleet::start(3).await;
    for config in [Config::servers(fleet.urls()).key_prefix(""), Config::memory()] {
        let error = RedisRecords::from_redlock(
            &Redlock::new(config.build().unwrap()),
            Persistence::NotRequired,
        )
        .await
        .unwrap_err();
        assert!(error.to_string().contains("`RedisRecords::connect`"), "{error}");
    }
}

#[tokio::test]
async fn a_plain_url_with_a_parameter_that_asks_for_tls_is_refused_before_any_connection() {
    let server = RedisServer::start().await;
    let proxy = Proxy::in_front_of(&server).await;
    let port = proxy.port();

    for (scheme, end) in [
        ("redis", "?ssl=True"),
        ("redis", "/2?timeout=5&TLS=1"),
        ("redis", "?useSsl=yes#insecure"),
        ("redis", "?secure"),
        ("redis", "?ssl=false&ssl=hunter2"),
        ("redis", "?%73sl=true"),
        ("REDIS", "?useTLS="),
        ("valkey", "?ssl=required"),
        ("redis+cluster", "?ssl=true"),
        ("redis+sentinel", "/main?ssl=true"),
        ("redis+sentinel", "/main?sentinel_ssl=true"),
        ("redis", "?use_ssl=true"),
        ("redis", "?sslmode=require"),
        ("redis", "?ssl-mode=REQUIRED"),
        ("redis", "?ssl_cert_reqs=required"),
        ("redis", "?sslEnabled=true"),
        ("redis", "?enable_tls=1"),
        ("redis", "?verify_peer=1"),
        ("redis", "?isSecure=true"),
        ("redis", "?ca=/ca.pem"),
        ("redis", "?cert=/a.pem&key=/b.pem"),
        ("redis+cluster", "?cacert=/ca.pem"),
        ("redis", "?hunter2tls=hunter2"),
        ("redis", "?scheme=tls"),
        ("redis", "/2?timeout=5&Scheme=TLS#insecure"),
        ("valkey", "?SCHEME=Rediss"),
        ("redis", "?scheme=tcp&scheme=%74ls"),
        ("redis", "?ssl=false&scheme=rediss"),
        ("redis+cluster", "?scheme=tls"),
        ("redis+sentinel", "/main?scheme=tls"),
    ] {
        let url = format!("{scheme}://:hunter2@127.0.0.1:{port}{end}");

        let error = RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap_err();

        let text = error.to_string();
        assert_eq!(proxy.accepted(), 0, "{url}");
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{url}");
        assert!(text.contains("rediss://"), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
    }
}

#[tokio::test]
async fn no_error_shows_a_password_whose_start_looks_like_an_address() {
    let port = redlock_tests::free_port().unwrap();
    for scheme in ["redis", "redis+cluster"] {
        for name in ["x", "protocol", "tls", "cert", "db"] {
            let url = format!("{scheme}://:a@127.0.0.1:{port}?{name}=b@127.0.0.1:1");
            let error = RedisRecords::connect(&url, Persistence::NotRequired)
                .await
                .unwrap_err()
                .to_string();
            assert!(error.contains("URL"), "{error}");
            assert!(!error.contains(&port.to_string()), "{error}");
        }
    }
}

async fn refusal_of(url: &str) -> String {
    let error = RedisRecords::connect(url, Persistence::NotRequired).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{url}: {error}");
    error.to_string()
}

/// The advice for an unknown parameter is to leave it out, which could move the records to the
/// database of `db`. So the error about `db` comes first.
#[tokio::test]
async fn a_database_in_a_parameter_is_refused_with_the_way_to_find_the_records() {
    let server = RedisServer::start().await;
    let tcp = server.url();

    for end in [
        "?db=3&timeout=5",
        "?timeout=5&db=3",
        "?db=3",
        "2?db=3",
        "?db=3#insecure",
        "?protocol=resp3&db=3",
        "?%64b=3&timeout=5",
        "?db=0&db=3",
    ] {
        let error = refusal_of(&format!("{tcp}{end}")).await;

        assert!(error.contains("the API docs of `RedisRecords::connect`"), "{end}: {error}");
    }
}

#[tokio::test]
async fn a_url_that_locks_refuse_is_refused_with_their_advice() {
    let server = RedisServer::options().unix_socket().start().await;
    let tcp = server.url();
    let unix = server.unix_url();

    for url in [
        format!("{tcp}1?timeout=5&secret=hunter2"),
        format!("{tcp}?DB=3"),
        format!("{tcp}?KEY=/b.pem"),
        format!("{tcp}?database=3"),
        format!("{tcp}4/"),
        format!("{tcp}5#insecure"),
        format!("{tcp}6?key_prefix=a"),
        format!("{tcp}?ssl=false"),
        format!("{unix}?db=7&timeout=5"),
    ] {
        let of_locks = plain_config([&url]).build().unwrap_err();

        let error = refusal_of(&url).await;

        assert!(error.contains(of_locks.fix()), "{url}: {error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[tokio::test]
async fn a_url_with_one_meaning_stores_in_the_database_that_it_names() {
    let server = RedisServer::options().unix_socket().start().await;
    let sentinels = Sentinels::start().await;
    let tcp = server.url();
    let unix = server.unix_url();
    let primary = sentinels.primary().await.url();
    let urls = [
        (format!("{tcp}?db=0"), tcp.clone()),
        (format!("\"{tcp}1?protocol=resp3\""), format!("{tcp}1")),
        (format!(" '{tcp}2'\n"), format!("{tcp}2")),
        (format!("{unix}?protocol=3&db=3"), format!("{tcp}3")),
        (format!("{}&db=4", sentinels.url()), format!("{primary}4")),
    ];

    for (number, (url, meaning)) in (0..).zip(urls) {
        let connect = async || RedisRecords::connect(&url, Persistence::NotRequired).await;
        begin(&eventually(HANG, &url, connect).await, number, attempt(1, u64::MAX)).await;

        let same = RedisRecords::connect(&meaning, Persistence::NotRequired).await.unwrap();
        assert!(same.find(&id(number)).await.unwrap().is_some(), "{url}");
    }
}

#[tokio::test]
async fn a_server_without_hello_needs_a_pool_and_the_error_says_so() {
    let server = RedisServer::options().config("rename-command", "HELLO HI").start().await;

    let error = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap_err();

    assert!(error.to_string().contains("`RedisRecords::new`"), "{error}");
    begin(&records(&server).await, 1, attempt(1, u64::MAX)).await;
}
