//! Several processes, their lock servers, their settings and their end.

use std::os::unix::fs::symlink;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::{Config, Redlock};
use redlock_tests::{
    HANG, LONG_TTL, Optional, RedisServer, clean_command, crowd_out_locks, eventually, keep_copies,
    needs, provision,
};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::{Database, Provider, Service, answer, command, fleet};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forty_payments_are_charged_once_while_processes_and_a_lock_server_are_killed() {
    let fleet = fleet().await;
    let database = Database::postgres().await;
    let mut provider = clean_command(env!("CARGO_BIN_EXE_payments"));
    provider.args(["provider", "--address", "127.0.0.1:0"]);
    let provider = Service::start(provider.args(["--fail-before", "0.1", "--fail-after", "0.1"]));
    let mut command = command(&database);
    command
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("REDLOCK_SERVERS", fleet.urls().join(","))
        .env("REDLOCK_SERVER_DEADLINE", "4s");
    command.env("PAYMENTS_PROVIDER", &provider.url).env("PAYMENTS_RECOVERY", "500ms");
    let services = [0, 1, 2].map(|_| RwLock::new(Arc::new(Service::start(&mut command))));

    let pay = async |number: usize| {
        let key = format!("key-{number}");
        let account = ["alice", "bob"][number % 2];
        eventually(HANG, "the payment is charged", async || {
            let service = Arc::clone(&services[fastrand::usize(..3)].read().unwrap());
            let answer = service.pay(&key, account, 100).await;
            // Only these statuses, and a lost connection, allow a retry.
            assert!([0, 201, 409, 423, 502, 503].contains(&answer.status), "{answer:?}");
            if answer.status != 201 {
                tokio::time::sleep(Duration::from_millis(fastrand::u64(100..500))).await;
            }
            (answer.status == 201).then_some(answer.body)
        })
        .await
    };
    let kill = async {
        fleet.kill(0);
        for charges in [5, 10, 15] {
            eventually(HANG, "some payments are charged", async || {
                let charged = provider.get("/charges").await.body;
                charged["charges"].as_object().is_some_and(|charged| charged.len() >= charges)
            })
            .await;
            services[charges % 3].read().unwrap().kill();
            *services[charges % 3].write().unwrap() = Arc::new(Service::start(&mut command));
        }
    };
    let (answers, ()) = tokio::join!(join_all((0..400).map(|request| pay(request % 40))), kill);

    for (request, answer) in answers.iter().enumerate() {
        assert_eq!(*answer, answers[request % 40], "all requests with one key get one answer");
    }
    let service = services[0].read().unwrap().clone();
    assert_eq!(service.balance().await, (98_000, 20));
    assert_eq!(provider.get("/charges").await.body["charges"].as_object().unwrap().len(), 40);
}

#[tokio::test]
async fn without_a_majority_of_the_lock_servers_no_account_is_charged() {
    let fleet = fleet().await;
    let database = Database::sqlite();
    let mut command = command(&database);
    command
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("REDLOCK_SERVERS", fleet.urls().join(","))
        .env("REDLOCK_SERVER_DEADLINE", "4s");
    let service = Service::start(&mut command);

    assert!(service.locks.contains("REDLOCK_SERVERS"), "{}", service.locks);
    assert_eq!(service.pay("k", "alice", 1).await.status, 201);

    fleet.kill(0);
    fleet.kill(1);
    let servers = json!(["unreachable", "unreachable", "votes"]);
    let groups = json!([{ "majority": false, "servers": servers }]);
    let unready = json!({ "ready": false, "database": true, "groups": groups });
    eventually(HANG, "two servers are unreachable", async || {
        let ready = service.get("/ready").await;
        ready.status == 503 && ready.body == unready
    })
    .await;
    let refused = service.pay("later", "alice", 1).await;

    assert_eq!(refused.status, 503);
    assert!(refused.headers.contains_key("retry-after"));
    assert_eq!(service.get("/healthz").await.status, 200);
    assert_eq!(service.balance().await, (99_999, 1));

    fleet.restart(0).await;
    fleet.restart(1).await;
    eventually(HANG, "payments work again", async || {
        service.pay("later", "alice", 1).await.status == 201
    })
    .await;
}

/// Valkey stands in for a current Redis, because older versions accept any locale.
#[tokio::test]
async fn lock_servers_of_the_service_start_under_a_locale_that_is_not_installed() {
    needs(Optional::Valkey);
    let programs = tempfile::tempdir().unwrap();

    let path = std::env::var("PATH").unwrap();
    let mut valkey = std::env::split_paths(&path).map(|folder| folder.join("valkey-server"));
    symlink(valkey.find(|file| file.exists()).unwrap(), programs.path().join("redis-server"))
        .unwrap();
    let path = format!("{}:{path}", programs.path().display());

    for variable in ["LANG", "LC_COLLATE", "LC_ALL"] {
        let database = Database::sqlite();
        let mut command = command(&database);
        command.env("PATH", &path).env(variable, "xx_XX.UTF-8").args(["--with-redis", "1"]);
        let service = Service::start(&mut command);
        assert_eq!(service.pay("k", "alice", 1).await.status, 201, "{variable}");
    }
}

#[tokio::test]
async fn lock_servers_of_the_service_can_be_stopped_and_end_with_it() {
    let database = Database::sqlite();
    let temporary = tempfile::tempdir().unwrap();
    let mut command = command(&database);
    command.env("TMPDIR", temporary.path()).args(["--with-redis", "3"]);
    let service = Service::start(&mut command);

    assert!(service.locks.contains("3 new Redis servers"), "{}", service.locks);
    assert_eq!(service.pay("k", "alice", 1).await.status, 201, "the servers vote at once");

    let control = async |path: &str| {
        answer(service.request(Method::POST, &format!("/demo/servers/{path}"))).await.status
    };
    for (stop, status) in [("0/stop", 204), ("1/stop", 204), ("3/stop", 404)] {
        assert_eq!(control(stop).await, status, "{stop}");
    }

    eventually(HANG, "no majority", async || service.pay("one", "alice", 1).await.status == 503)
        .await;
    assert_eq!(control("0/start").await, 204);
    assert_eq!(control("1/start").await, 204);

    eventually(HANG, "a server is in quarantine", async || {
        let servers = service.get("/demo/servers").await.body["servers"].take();
        servers[0]["state"] == "quarantined" && servers[0]["votes_in_ms"].is_u64()
    })
    .await;
    // The servers work in the folder for temporary files.
    let running = || {
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let folders = processes.filter_map(|process| process.path().join("cwd").read_link().ok());
        folders.filter(|folder| folder == temporary.path()).count()
    };
    eventually(HANG, "all servers run", async || running() >= 3).await;
    service.kill();
    eventually(HANG, "the servers end", async || running() == 0).await;
}

#[tokio::test]
async fn a_stopped_service_finishes_a_charge_and_leaves_no_lock() {
    let fleet = fleet().await;
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let mut command = command(&database);
    command
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("REDLOCK_SERVERS", fleet.urls().join(","))
        .env("REDLOCK_SERVER_DEADLINE", "4s");
    command.env("PAYMENTS_PROVIDER", &provider.url).env("PAYMENTS_GRACE", "1h");
    let service = Service::start(&mut command);

    tokio::select! {
        answer = service.pay("k", "alice", 1999) => panic!("{answer:?} before the charge"),
        _ = provider.requests(1) => {} // the client disconnects
    }
    service.terminate();
    provider.answer(201);

    assert!(service.ended().await.success());
    // This deadline is the claim: sooner than the TTL.
    fleet.eventually_empty(Duration::from_secs(5)).await;

    let next = Service::start(&mut command);
    assert_eq!(next.balance().await, (98_001, 1));
    assert!(next.pay("k", "alice", 1999).await.replayed);
}

#[tokio::test]
async fn a_request_whose_body_arrives_after_the_signal_is_charged() {
    let database = Database::sqlite();
    let service = Service::start(&mut command(&database));
    let address = service.url.strip_prefix("http://").unwrap();
    let mut connection = TcpStream::connect(address).await.unwrap();
    let body = r#"{"account":"alice","amount_cents":1999}"#;
    let head = format!(
        "POST /payments HTTP/1.1\r\nhost: {address}\r\nidempotency-key: k\r\ncontent-type: application/json\r\n\
         content-length: {}\r\nexpect: 100-continue\r\n\r\n",
        body.len()
    );
    connection.write_all(head.as_bytes()).await.unwrap();
    let mut asked = [0; 25];

    connection.read_exact(&mut asked).await.unwrap();
    assert_eq!(&asked, b"HTTP/1.1 100 Continue\r\n\r\n");

    service.terminate();
    eventually(HANG, "the service to stop listening", async || {
        TcpStream::connect(address).await.is_err()
    })
    .await;
    connection.write_all(body.as_bytes()).await.unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 201"), "{response}");
}

#[tokio::test]
async fn the_grace_period_ends_the_wait_for_a_charge() {
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let mut command = command(&database);
    command.env("PAYMENTS_PROVIDER", &provider.url).env("PAYMENTS_PROVIDER_TIMEOUT", "1h");
    let service = Service::start(command.env("PAYMENTS_GRACE", "200ms"));

    tokio::join!(service.pay("k", "alice", 1), async {
        provider.requests(1).await;
        service.terminate();
        assert!(service.ended().await.success());
    });
}

#[test]
fn an_invalid_setting_is_reported_with_an_example_and_without_passwords() {
    let database = Database::sqlite();
    for (variable, value, example) in [
        ("PAYMENTS_ADDR", "localhost", "127.0.0.1:3000"),
        ("PAYMENTS_PROVIDER_DELAY", "fast", "50ms"),
        ("PAYMENTS_PROVIDER_TIMEOUT", "0s", "30s"),
        ("PAYMENTS_HOSTS", "https://pay.example", "pay.example"),
        ("PAYMENTS_PROVIDER", "nowhere", "http://127.0.0.1:4000"),
        ("DATABASE_URL", "mysql://pay:s3cret@db/pay", "sqlite://payments.db"),
        ("DATABASE_URL", "postgres://pay:s3/cr@s3cret@db.example:port/pay", "sqlite://payments.db"),
        ("DATABASE_URL", "sqlite:///no/such/directory.db", "can be written"),
        ("DATABASE_URL", "sqlite://missing.db", "has the payments so far"),
        ("REDLOCK_SERVERS", "redis://:s3cret@a,redis://:s3cret@b", "name 1 or 3"),
        ("REDLOCK_SERVER", "redis://a", "REDLOCK_SERVERS"),
    ] {
        let output = command(&database).env(variable, value).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(error.contains(variable) && error.contains(example), "{error}");
        assert!(!error.contains("s3cret"), "{error}");
    }
}

#[tokio::test]
async fn the_simulated_provider_can_be_told_to_fail() {
    let mut provider = clean_command(env!("CARGO_BIN_EXE_payments"));
    let provider = Service::start(provider.args(["provider", "--address", "127.0.0.1:0"]));
    let charge = json!({ "account": "alice", "amount_cents": 5 });
    let set = async |behavior: Value| {
        answer(provider.request(Method::PUT, "/behavior").json(&behavior)).await.status
    };

    assert_eq!(set(json!({ "fail_before": 1.5 })).await, 422);
    assert_eq!(set(json!({ "latency_ms": 3_600_000 })).await, 422);

    for (behavior, status, charges) in [
        (json!({ "fail_before": 1.0 }), 503, 0),
        (json!({ "fail_after": 1.0 }), 500, 1),
        (json!({}), 201, 1),
    ] {
        assert_eq!(set(behavior).await, 200);
        assert_eq!(provider.post("/charges", "k", &charge).await.status, status);
        let charged = provider.get("/charges").await.body["charges"].take();
        assert_eq!(charged.as_object().unwrap().len(), charges);
    }

    let other = json!({ "account": "bob", "amount_cents": 5 });
    assert_eq!(provider.post("/charges", "k", &other).await.status, 422);
}

const UNIT: &str = include_str!("../../../../deploy/systemd/payments.service");

/// The service needs 5 seconds for its locks after the grace period.
#[test]
fn the_systemd_unit_waits_for_the_grace_period_and_the_release_of_locks() {
    let value = |name: &str| UNIT.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    let seconds = |text: &str| text.trim_end_matches('s').parse::<u32>().unwrap();

    assert!(seconds(value("TimeoutStopSec=")) > seconds(value("Environment=PAYMENTS_GRACE=")) + 5);
}

#[test]
fn the_systemd_unit_has_valid_settings_only_when_its_prefix_is_filled_in() {
    let config = |unit: &str| {
        let variables =
            unit.lines().filter_map(|line| line.strip_prefix("Environment=")?.split_once('='));
        Config::from_vars(variables.chain([("REDLOCK_SERVERS", "redis://locks")]))?.build()
    };

    assert_eq!(config(UNIT).unwrap_err().field(), "REDLOCK_KEY_PREFIX");
    assert!(config(&UNIT.replace("{{prefix}}", "locks:")).is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payments_are_charged_once_with_their_locks_on_a_cache_that_is_always_full() {
    let server = RedisServer::options().maxmemory(4 << 20, "volatile-ttl").start().await;
    let operator = Redlock::new(Config::servers([server.url()]).key_prefix("").build().unwrap());
    provision(&operator).await;
    keep_copies([&server], &operator).await;
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let mut command = command(&database);
    command
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("REDLOCK_SERVERS", server.url())
        .env("REDLOCK_SERVER_DEADLINE", "4s");
    command.env("PAYMENTS_PROVIDER", &provider.url);
    let services = [0, 1].map(|_| Service::start(&mut command));

    let cached = "x".repeat(100_000);
    let cache = async || {
        server.set_foreign(&format!("cache:{}", fastrand::u64(..)), &cached, LONG_TTL).await
    };
    let duplicate = async {
        provider.requests(1).await;
        crowd_out_locks(&server).await;
        assert_eq!(services[1].pay("first", "alice", 100).await.status, 423);
        provider.answer(201);
    };
    let (first, ()) = tokio::join!(services[0].pay("first", "alice", 100), duplicate);
    assert_eq!(first.status, 201, "{first:?}");

    for number in 0..10 {
        cache().await;
        assert_eq!(services[number % 2].pay(&number.to_string(), "alice", 100).await.status, 201);
    }
    assert_eq!(provider.requests(11).await.len(), 11);
}
