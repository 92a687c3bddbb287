//! Many instances of a service start together on one server with TLS, which then restarts.
//!
//! The instances are routers in this process, each with a `Redlock` of its own.

mod throttle;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use http::Request;
use http::request::Parts;
use redis::InfoDict;
use redlock_core::{Config, Redlock, Server};
use redlock_tests::{HANG, RedisServer, eventually, provision};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;
use tower_redlock::RedlockLayer;

use self::throttle::Throttle;
use crate::Options;

/// The time between two requests to one instance.
const INTERVAL: Duration = Duration::from_secs(2);

/// The result of a run.
#[derive(Debug, Serialize)]
pub struct Restart {
    start: Recovery,
    restart: Recovery,
}

#[derive(Debug, Serialize)]
struct Recovery {
    /// Until the latest request to every instance has succeeded. `None`: not within the run.
    seconds_until_all_serve: Option<f64>,
    /// Without those that an instance has abandoned before the server finished them.
    handshakes_per_instance: f64,
    slowest_answer_ms: u128,
}

#[derive(Default)]
struct Answers {
    /// Whether the latest request to each instance has succeeded.
    serve: Vec<bool>,
    slowest: Duration,
}

impl Restart {
    /// Starts this number of instances, and restarts their server.
    pub async fn run(options: &Options, instances: usize) -> Self {
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let (redis, server) = start_server(folder.path()).await;
        let config = || Config::servers([server.clone()]).max_ttl(options.max_ttl).build().unwrap();
        provision(&Redlock::new(config())).await;
        redis.config_resetstat().await;

        let throttle = Throttle::start(redis.pid(), options.cpu);
        let answers =
            watch::Sender::new(Answers { serve: vec![false; instances], ..Answers::default() });
        let _instances: JoinSet<()> =
            (0..instances).map(|number| instance(number, config(), answers.clone())).collect();
        let start = Recovery::measure(options, &redis, throttle, &answers).await;

        redis.kill();
        answers.subscribe().wait_for(|answers| !answers.serve.contains(&true)).await.unwrap();
        answers.send_modify(|answers| answers.slowest = Duration::ZERO);
        redis.restart().await;
        let throttle = Throttle::start(redis.pid(), options.cpu);
        Self { start, restart: Recovery::measure(options, &redis, throttle, &answers).await }
    }

    /// Whether all instances came to serve, both times.
    #[must_use]
    pub fn has_passed(&self) -> bool {
        [&self.start, &self.restart].iter().all(|one| one.seconds_until_all_serve.is_some())
    }
}

impl Recovery {
    async fn measure(
        options: &Options,
        redis: &RedisServer,
        throttle: Throttle,
        answers: &watch::Sender<Answers>,
    ) -> Self {
        let (began, mut changes) = (Instant::now(), answers.subscribe());
        let all_serve = changes.wait_for(|answers| !answers.serve.contains(&false));
        let all_serve = timeout(Duration::from_secs(options.seconds), all_serve).await.is_ok();
        let took = began.elapsed();
        drop(throttle);
        let stats: InfoDict =
            eventually(HANG, "the statistics", async || redis.try_run("INFO stats").await).await;
        let connections: f64 = stats.get("total_connections_received").unwrap();
        let (answers, tenths) = (answers.borrow(), |value: f64| (10.0 * value).round() / 10.0);
        Self {
            seconds_until_all_serve: all_serve.then(|| tenths(took.as_secs_f64())),
            handshakes_per_instance: tenths(connections / answers.serve.len() as f64),
            slowest_answer_ms: answers.slowest.as_millis(),
        }
    }
}

/// Starts a server with an RSA key, whose handshakes cost more than those of the test kit's keys.
async fn start_server(folder: &Path) -> (RedisServer, Server) {
    let arguments = "req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=locks \
                     -addext subjectAltName=IP:127.0.0.1,DNS:localhost \
                     -addext basicConstraints=CA:FALSE";
    let made = Command::new("openssl").args(arguments.split(' ')).current_dir(folder).output();
    assert!(made.as_ref().is_ok_and(|made| made.status.success()), "openssl: {made:?}");
    let path = |name| format!("{:?}", folder.join(name));
    let options = RedisServer::options().tls_and_plain().config("tls-key-file", &path("key"));
    let redis = options.config("tls-cert-file", &path("cert")).start().await;
    let server = Server::from(redis.tls_url()).tls_ca_file(folder.join("cert"));
    (redis, server)
}

async fn instance(number: usize, config: Config, answers: watch::Sender<Answers>) {
    let layer = RedlockLayer::new(config, move |_: &Parts| format!("account:{number}"));
    let service = Router::new().route("/", get(async || ())).layer(layer);
    sleep(INTERVAL.mul_f64(fastrand::f64())).await;
    loop {
        let sent_at = Instant::now();
        let Ok(response) = service.clone().oneshot(Request::new(Body::empty())).await;
        answers.send_modify(|answers| {
            answers.serve[number] = response.status().is_success();
            answers.slowest = answers.slowest.max(sent_at.elapsed());
        });
        drop(response);
        sleep(INTERVAL).await;
    }
}
