//! The queries of the Grafana dashboard, on a real Prometheus that scrapes the service.

use std::fs;
use std::process::Child;

use futures_util::future::join_all;
use redlock_tests::{HANG, clean_command, eventually, free_port};
use reqwest::{Client, Url};
use serde_json::{Value, json};
use tempfile::TempDir;
use tower_redlock::records::{Attempt, Existing, Fingerprint, RecordStore, SqlRecords};

use crate::support::{Database, Provider, Service, answer, command, fleet};

fn panels() -> Vec<Value> {
    let dashboard = include_str!("../../../../docs/grafana/redlock.json");
    serde_json::from_str::<Value>(dashboard).unwrap()["panels"].as_array().unwrap().clone()
}

/// A Prometheus server. It is killed when dropped.
struct Prometheus {
    process: Child,
    address: String,
    client: Client,
    _folder: TempDir,
}

impl Prometheus {
    async fn scraping(services: &[Service]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let targets: Vec<_> =
            services.iter().map(|service| service.url.trim_start_matches("http://")).collect();
        let config = json!({
            "global": { "scrape_interval": "1s" },
            "scrape_configs": [{ "job_name": "demo", "static_configs": [{ "targets": targets }] }],
        });
        fs::write(folder.path().join("config.yml"), config.to_string()).unwrap();
        let address = format!("127.0.0.1:{}", free_port().unwrap());
        let process = clean_command("prometheus")
            .current_dir(&folder)
            .args(["--config.file=config.yml", "--storage.tsdb.path=data", "--log.level=warn"])
            .args(["--web.listen-address", &address])
            .spawn()
            .expect("Prometheus is installed");
        let ready = format!("http://{address}/-/ready");
        let client = Client::builder().no_proxy().timeout(HANG).build().unwrap();
        let prometheus = Self { process, address, client, _folder: folder };
        let is_ready = async || answer(prometheus.client.get(&ready)).await.status == 200;
        eventually(HANG, "Prometheus to start", is_ready).await;
        prometheus
    }

    /// Returns the current value of each series.
    async fn query(&self, query: &str) -> Vec<f64> {
        let url = format!("http://{}/api/v1/query", self.address);
        let url = Url::parse_with_params(&url, [("query", query)]).unwrap();
        let answer = answer(self.client.get(url)).await;
        assert_eq!(answer.status, 200, "{query}: {}", answer.body);
        let series = answer.body["data"]["result"].as_array().unwrap().iter();
        series.map(|series| series["value"][1].as_str().unwrap().parse().unwrap()).collect()
    }

    async fn wait_for(&self, query: &str) {
        eventually(HANG, query, async || !self.query(query).await.is_empty()).await;
    }

    /// Returns the values that a panel shows for all jobs and locks.
    async fn panel(&self, title: &str) -> Vec<f64> {
        let panel = panels().into_iter().find(|panel| panel["title"] == title).expect(title);
        let mut values = Vec::new();
        for target in panel["targets"].as_array().unwrap() {
            let query = target["expr"].as_str().unwrap().replace("$__rate_interval", "1h");
            values.extend(self.query(&query.replace("$job", ".*").replace("$lock", ".*")).await);
        }
        values
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        self.process.kill().unwrap_or_default();
        self.process.wait().map(drop).unwrap_or_default();
    }
}

/// Without thresholds, Grafana shows each number in green below 80, and in red from there on.
#[test]
fn a_number_on_the_dashboard_is_green_unless_it_shows_a_fault() {
    for panel in panels().iter().filter(|panel| panel["type"] == "stat") {
        let title = panel["title"].as_str().unwrap();
        let field = &panel["fieldConfig"]["defaults"];
        let steps = field["thresholds"]["steps"].as_array().expect(title);
        let is_green = |value: f64| {
            let step = steps.iter().rfind(|step| step["value"].as_f64().unwrap_or(0.0) <= value);
            step.unwrap()["color"] == "green"
        };

        let few = if field["unit"] == "percentunit" { 1e-6 } else { 1.0 };

        let is_healthy = title == "Held locks";
        assert_eq!([0.0, few, 1e6].map(is_green), [true, is_healthy, is_healthy], "{title}");
    }
}

/// After a range query, Grafana shows the last value that it finds. If the processes have stopped
/// reporting, that value can be as old as the dashboard's time range.
#[test]
fn a_number_on_the_dashboard_is_the_present_value() {
    for panel in panels().iter().filter(|panel| panel["type"] == "stat") {
        for target in panel["targets"].as_array().unwrap() {
            assert!(target["instant"] == true && target["range"] == false, "{}", panel["title"]);
        }
    }
}

#[tokio::test]
#[ignore = "needs Prometheus: run by .ci/full"]
async fn the_dashboard_shows_the_first_crash_of_the_lock_servers() {
    let fleet = fleet().await;
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let mut command = command(&database);
    command
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("REDLOCK_SERVERS", fleet.urls().join(","))
        .env("REDLOCK_SERVER_DEADLINE", "4s");
    command.env("PAYMENTS_PROVIDER", &provider.url).env("PAYMENTS_PROVIDER_TIMEOUT", "600s");
    let services = [0, 1].map(|_| Service::start(&mut command));

    let prometheus = Prometheus::scraping(&services).await;
    prometheus.wait_for("sum(up) == 2").await;
    let zeros = prometheus.query(r#"redlock_lost_total{reason="expired"}"#).await;
    assert_eq!(zeros, [0.0; 2], "the first scrape has the zeros");

    for panel in panels() {
        let shown = prometheus.panel(panel["title"].as_str().unwrap()).await;
        assert!(!shown.iter().any(|value| *value > 0.0), "{}: {shown:?}", panel["title"]);
    }

    let records = SqlRecords::new(database.pool().await);
    let interrupted = Attempt::new(Fingerprint::from_bytes([0; 32]), 1, u32::MAX.into());
    let id = "0".repeat(64).parse().unwrap();
    records.begin(&id, interrupted, Existing::Keep, None).await.unwrap();

    // The provider never answers, so each payment holds its lock until that is lost.
    let pay = async |number: usize| {
        services[number % 2].pay(&format!("key-{number}"), "alice", 1).await.status
    };
    let crash = async {
        provider.requests(10).await;
        (0..3).for_each(|server| fleet.kill(server));
    };
    let (statuses, ()) = tokio::join!(join_all((0..10).map(pay)), crash);

    assert_eq!(statuses, vec![500; 10]);
    assert_eq!(pay(10).await, 503);

    prometheus.wait_for("sum(redlock_lost_total) == 10").await;
    prometheus.wait_for(r#"increase(redlock_acquire_total{outcome="unavailable"}[1h]) > 0"#).await;
    prometheus.wait_for(r#"redlock_idempotency_total{outcome="unavailable"} > 0"#).await;

    for title in [
        "Lost locks",
        "Lost locks by reason",
        "Acquisitions",
        "Acquisitions without a majority",
        "Extensions",
        "Server errors",
        "Server errors by server",
        "Requests with an idempotency key",
    ] {
        // No exact value is expected, because `increase` and `rate` extrapolate.
        let shown = prometheus.panel(title).await;
        assert!(shown.iter().any(|value| *value > 0.0), "{title}: {shown:?}");
    }

    for title in ["Time to acquire", "Hold time"] {
        assert_eq!(prometheus.panel(title).await.len(), 6, "{title}: 3 quantiles of 2 instances");
    }

    prometheus.wait_for("count(redlock_idempotency_unfinished > 0) == 2").await;
    assert_eq!(prometheus.panel("Unfinished requests").await, [1.0], "both count the old request");
}
