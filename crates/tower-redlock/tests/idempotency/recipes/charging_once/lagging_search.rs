//! The payment service of the guide on two instances, with a provider that has no idempotency keys
//! and whose search lags.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use futures_util::future::{join, join_all};
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, Postgres, RedisServer, eventually, provision};
use sqlx::{Connection, PgConnection};
use tempfile::TempDir;

use crate::recipes::process::{Process, serve_or_test};

/// What follows the first charge of a payment. The amount of the payment selects it.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    BadGateway,
    Panic,
    Timeout,
}

const FAULTS: [Fault; 4] = [Fault::Kill, Fault::BadGateway, Fault::Panic, Fault::Timeout];

/// The guide's program, with the times and the provider of this test.
#[expect(dead_code, reason = "this provider declines no charge")]
mod program {
    use crate::recipes::process::address;

    include!("program.rs");

    pub(super) fn run() {
        main().unwrap();
    }

    fn seconds_in(variable: &str) -> Duration {
        Duration::from_secs(std::env::var(variable).unwrap().parse().unwrap())
    }

    fn delay() -> Duration {
        seconds_in("SHOP_DELAY")
    }

    fn time_limit() -> Duration {
        seconds_in("SHOP_TIME_LIMIT")
    }

    /// Each call charges. The charges of a payment are the lines of a file that has its amount as
    /// the name. A line has the reference, and the time from which the search shows the charge.
    mod provider {
        use std::fs::{File, read_to_string};
        use std::future::{Ready, pending, ready};
        use std::io::Write;
        use std::time::SystemTime;

        use axum::http::StatusCode;

        use super::super::{FAULTS, Fault};
        use super::{Decision, seconds_in};

        fn now() -> u128 {
            SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis()
        }

        pub(super) async fn charge(reference: &str, cents: u64) -> Result<Decision, StatusCode> {
            let mut file =
                File::options().create(true).append(true).open(cents.to_string()).unwrap();
            let is_first = file.metadata().unwrap().len() == 0;
            let shown_at = now() + seconds_in("SHOP_LAG").as_millis();
            file.write_all(format!("{reference} {shown_at}\n").as_bytes()).unwrap();
            if !is_first {
                return Ok(Decision::Paid);
            }
            match FAULTS[usize::try_from(cents).unwrap()] {
                Fault::Kill | Fault::Timeout => pending().await,
                Fault::BadGateway => Err(StatusCode::BAD_GATEWAY),
                Fault::Panic => panic!("this panic is part of the test"),
            }
        }

        pub(super) fn find(
            reference: &str,
            cents: u64,
        ) -> Ready<Result<Option<Decision>, StatusCode>> {
            let charges = read_to_string(cents.to_string()).unwrap_or_default();
            let mut charges = charges.lines().filter_map(|line| line.split_once(' '));
            let is_shown = charges.any(|(charged, shown_at)| {
                charged == reference && shown_at.parse::<u128>().unwrap() <= now()
            });
            ready(Ok(is_shown.then_some(Decision::Paid)))
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Store {
    Postgres,
    Sqlite,
    Redis,
}

/// The settings of a service and its provider. The times are in seconds.
#[derive(Clone, Copy, Debug)]
struct Setup {
    store: Store,
    safety: &'static str,
    delay: &'static str,
    lag: &'static str,
}

#[derive(Debug)]
struct Outcome {
    fault: Fault,
    charges: usize,
    /// Whether a retry got a 409 of the type `outcome-pending`, with `Retry-After`.
    was_pending: bool,
}

fn charges(folder: &Path, fault: Fault) -> usize {
    let file = folder.join((fault as u8).to_string());
    fs::read_to_string(file).unwrap_or_default().lines().count()
}

async fn pay(instance: SocketAddr, fault: Fault) -> reqwest::Result<reqwest::Response> {
    let client = reqwest::Client::builder().no_proxy().build()?;
    let request = client.post(format!("http://{instance}/payments")).bearer_auth("demo");
    let request = request.header("idempotency-key", format!("{fault:?}"));
    request.body((fault as u8).to_string()).send().await
}

/// Sends the payment until the provider has charged it. It does not wait for the response.
async fn begin(instance: SocketAddr, folder: &Path, fault: Fault) {
    let mut request = tokio::spawn(pay(instance, fault));
    eventually(HANG, "the first charge", async || {
        let has_ended = request.is_finished();
        let is_charged = charges(folder, fault) > 0;
        if has_ended && !is_charged {
            request = tokio::spawn(pay(instance, fault));
        }
        is_charged
    })
    .await;
}

/// Retries the payment on both instances, without regard for `Retry-After`, until both confirm it.
async fn retry(instances: [SocketAddr; 2], folder: &Path, fault: Fault) -> Outcome {
    let mut was_pending = false;
    eventually(HANG, "a 201 from both instances", async || {
        let mut are_paid = true;
        for response in join_all(instances.map(|instance| pay(instance, fault))).await {
            let response = response.unwrap();
            are_paid &= response.status() == 201;
            if response.status() == 409 && response.headers().contains_key("retry-after") {
                was_pending |= response.text().await.unwrap().contains("outcome-pending");
            }
        }
        are_paid
    })
    .await;
    Outcome { fault, charges: charges(folder, fault), was_pending }
}

/// The servers and the folder that the instances of a service share.
struct Servers {
    folder: TempDir,
    redis: RedisServer,
    _postgres: Option<Postgres>,
    store_url: String,
}

impl Servers {
    async fn start(setup: Setup) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let redis = RedisServer::options().config("appendonly", "yes").start().await;
        if setup.safety == "guarded" {
            let config = Config::servers([redis.url()]).key_prefix("").build().unwrap();
            provision(&Redlock::new(config)).await;
        }
        let mut postgres = None;
        let store_url = match setup.store {
            Store::Postgres => {
                let url = postgres.insert(Postgres::start()).url("postgres");
                let connect = async || PgConnection::connect(&url).await;
                eventually(HANG, "PostgreSQL accepts connections", connect).await;
                url
            }
            Store::Sqlite => {
                fs::write(folder.path().join("payments.db"), "").unwrap();
                "sqlite://payments.db".into()
            }
            Store::Redis => redis.url(),
        };
        Self { folder, redis, _postgres: postgres, store_url }
    }

    async fn instance(&self, setup: Setup, time_limit: &str) -> Process {
        let servers = self.redis.url();
        let settings = [
            ("REDLOCK_SERVERS", servers.as_str()),
            ("REDLOCK_SAFETY", setup.safety),
            ("IDEMPOTENCY_STORE", &self.store_url),
            ("SHOP_DELAY", setup.delay),
            ("SHOP_LAG", setup.lag),
            ("SHOP_TIME_LIMIT", time_limit),
        ];
        Process::start(self.folder.path(), &settings).await
    }
}

/// Makes one payment for each fault, and retries it until it is paid.
async fn outcomes(setup: Setup) -> Vec<Outcome> {
    let servers = Servers::start(setup).await;
    let folder = servers.folder.path();
    let impatient = servers.instance(setup, "3").await;
    let killed = servers.instance(setup, "3600").await;
    let spare = servers.instance(setup, "60").await;

    let [kill, others @ ..] = FAULTS;
    let others = join_all(others.map(|fault| begin(impatient.address, folder, fault)));
    join(begin(killed.address, folder, kill), others).await;
    drop(killed);

    let instances = [impatient.address, spare.address];
    join_all(FAULTS.map(|fault| retry(instances, folder, fault))).await
}

/// The lag outlasts the timeout and the TTL of 10 seconds, so the first retry that gets the lock
/// comes before the search shows the charge.
#[test]
fn each_payment_is_charged_once_after_a_kill_a_502_a_panic_and_a_timeout() {
    serve_or_test(program::run, async {
        let setups = [Store::Postgres, Store::Sqlite, Store::Redis].map(|store| {
            ["guarded", "plain"].map(|safety| Setup { store, safety, delay: "15", lag: "14" })
        });
        let setups = setups.as_flattened();

        let results = join_all(setups.iter().copied().map(outcomes)).await;

        for (setup, outcomes) in setups.iter().zip(results) {
            for Outcome { fault, charges, was_pending } in outcomes {
                assert_eq!(charges, 1, "{setup:?}, {fault:?}");
                assert!(was_pending, "{setup:?}, {fault:?}");
            }
        }
    });
}

/// The guide warns of this. The lag outlasts the test, however slow the machine is.
#[test]
fn a_delay_of_zero_charges_each_of_these_payments_again() {
    serve_or_test(program::run, async {
        let setup = Setup { store: Store::Sqlite, safety: "guarded", delay: "0", lag: "3600" };

        for Outcome { fault, charges, was_pending } in outcomes(setup).await {
            assert!(charges > 1, "{fault:?}");
            assert!(!was_pending, "{fault:?}");
        }
    });
}

/// The guide's reader takes these steps.
#[test]
fn a_retry_has_to_wait_70_minutes_until_the_service_restarts_with_a_shorter_delay() {
    serve_or_test(program::run, async {
        let setup = Setup { store: Store::Sqlite, safety: "guarded", delay: "4200", lag: "0" };
        let servers = Servers::start(setup).await;
        let folder = servers.folder.path();
        let killed = servers.instance(setup, "3600").await;
        begin(killed.address, folder, Fault::Kill).await;
        drop(killed);

        let restarted = servers.instance(setup, "60").await;
        let pending = eventually(HANG, "a 409", async || {
            let response = pay(restarted.address, Fault::Kill).await.unwrap();
            Some(response).filter(|response| response.status() == 409)
        });
        let retry_after = pending.await.headers()["retry-after"].clone();
        let seconds: u64 = retry_after.to_str().unwrap().parse().unwrap();
        assert!((4200 - HANG.as_secs()..=4201).contains(&seconds), "{seconds}");
        drop(restarted);

        let hurried = servers.instance(Setup { delay: "5", ..setup }, "60").await;
        let outcome = retry([hurried.address; 2], folder, Fault::Kill).await;

        assert_eq!(outcome.charges, 1);
    });
}
