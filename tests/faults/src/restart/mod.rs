//! Many instances of a service start together on one server with TLS, which then restarts.
//!
//! The instances are routers in this process, each with its own `Redlock`.

mod throttle;

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use http::request::Parts;
use http::{Request, Uri};
use parking_lot::Mutex;
use redis::InfoDict;
use redlock_core::config::Server;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, RedisServer, eventually, provision};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tower_redlock::RedlockLayer;

use self::throttle::Throttle;
use crate::Options;

/// The time between two requests to one instance.
const INTERVAL: Duration = Duration::from_secs(2);

/// How long after the first connection that of a standby may follow.
const WATCHDOG_DELAY: Duration = Duration::from_secs(310);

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
    /// The requests that failed from then until all standbys had connected. `None`: they never did.
    later_refusals: Option<usize>,
    /// Without those that an instance has abandoned before the server finished them.
    handshakes_per_instance: f64,
    slowest_answer_ms: u128,
}

#[derive(Default)]
struct Answers {
    /// Whether the latest request to each instance has succeeded.
    serve: Vec<bool>,
    all_served_at: Option<Instant>,
    later_refusals: usize,
    slowest: Duration,
}

impl Restart {
    /// Starts this number of instances, and restarts their server.
    pub async fn run(options: &Options, instances: usize) -> Self {
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let (redis, server) = start_server(folder.path()).await;
        let config = || {
            Config::servers([server.clone()])
                .key_prefix("")
                .max_ttl(options.max_ttl)
                .build()
                .unwrap()
        };
        provision(&Redlock::new(config())).await;
        redis.config_resetstat().await;

        let throttle = Throttle::start(redis.pid(), options.cpu);
        let none_yet = || Answers { serve: vec![false; instances], ..Answers::default() };
        let answers = Arc::new(Mutex::new(none_yet()));
        let _instances: JoinSet<()> =
            (0..instances).map(|number| instance(number, config(), Arc::clone(&answers))).collect();
        let start = Recovery::measure(options, &redis, throttle, &answers).await;

        redis.kill();
        let none_serves = async || !answers.lock().serve.contains(&true);
        eventually(HANG, "the outage", none_serves).await;
        *answers.lock() = none_yet();
        redis.restart().await;
        let throttle = Throttle::start(redis.pid(), options.cpu);
        accept_tls(&redis).await;
        Self { start, restart: Recovery::measure(options, &redis, throttle, &answers).await }
    }

    /// Whether all instances came to serve and have their standbys, both times.
    #[must_use]
    pub fn has_passed(&self) -> bool {
        [&self.start, &self.restart].iter().all(|one| one.later_refusals.is_some())
    }
}

impl Recovery {
    async fn measure(
        options: &Options,
        redis: &RedisServer,
        throttle: Throttle,
        answers: &Mutex<Answers>,
    ) -> Self {
        let began = Instant::now();
        let limit = Duration::from_secs(options.seconds);
        let instances = answers.lock().serve.len() as f64;
        let took = || Some(answers.lock().all_served_at? - began).filter(|took| *took <= limit);
        let all_serve = || took().is_some() && !answers.lock().serve.contains(&false);
        // In a row, because a single count may include probes.
        let mut full_counts = 0;
        while full_counts < 2
            && began.elapsed() < limit + took().map_or(Duration::ZERO, |_| WATCHDOG_DELAY)
        {
            sleep(INTERVAL).await;
            let is_full = all_serve() && info(redis, "connected_clients").await > 2.0 * instances;
            full_counts = if is_full { full_counts + 1 } else { 0 };
        }
        let took = took();
        let later_refusals = answers.lock().later_refusals;
        drop(throttle);
        let connections = info(redis, "total_connections_received").await;
        let tenths = |value: f64| (10.0 * value).round() / 10.0;
        Self {
            seconds_until_all_serve: took.map(|took| tenths(took.as_secs_f64())),
            later_refusals: (full_counts == 2).then_some(later_refusals),
            handshakes_per_instance: tenths(connections / instances),
            slowest_answer_ms: answers.lock().slowest.as_millis(),
        }
    }
}

impl Answers {
    fn note(&mut self, instance: usize, serves: bool, took: Duration) {
        self.serve[instance] = serves;
        if self.all_served_at.is_some() {
            self.later_refusals += usize::from(!serves);
        } else if !self.serve.contains(&false) {
            self.all_served_at = Some(Instant::now());
        }
        self.slowest = self.slowest.max(took);
    }
}

async fn info(redis: &RedisServer, field: &str) -> f64 {
    let info: InfoDict = eventually(HANG, field, async || redis.try_run("INFO").await).await;
    info.get(field).unwrap()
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
    let redis =
        options.config("tls-cert-file", &path("cert")).config("tls-port", "0").start().await;
    accept_tls(&redis).await;
    let server = Server::from(redis.tls_url()).tls_ca_file(folder.join("cert"));
    (redis, server)
}

/// Opens the port only now, so that no handshake escapes the throttle and the clock.
async fn accept_tls(redis: &RedisServer) {
    let url: Uri = redis.tls_url().parse().unwrap();
    redis.config_set("tls-port", url.port().unwrap().as_str()).await;
}

async fn instance(number: usize, config: Config, answers: Arc<Mutex<Answers>>) {
    let layer = RedlockLayer::new(config, move |_: &Parts| format!("account:{number}"));
    let service = Router::new().route("/", get(async || ())).layer(layer);
    sleep(INTERVAL.mul_f64(fastrand::f64())).await;
    loop {
        let sent_at = Instant::now();
        let Ok(response) = service.clone().oneshot(Request::new(Body::empty())).await;
        answers.lock().note(number, response.status().is_success(), sent_at.elapsed());
        drop(response);
        sleep(INTERVAL).await;
    }
}
