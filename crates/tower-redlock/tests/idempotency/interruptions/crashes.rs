//! Processes that are killed at every step of a request.
//!
//! A test starts its own binary again as the process to kill. That process handles requests until
//! each of them has reached the step in its key.

use std::error::Error;
use std::future::pending;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use futures_util::{StreamExt, stream};
use http::{Request, StatusCode};
use redlock_core::{Config, FencingToken, Redlock};
use redlock_tests::{Fleet, HANG, Postgres, clean_command, eventually, provision};
use sqlx::AnyPool;
use sqlx::any::AnyPoolOptions;
use tokio::sync::watch;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::layer::Lost;
use tower_redlock::records::{
    Attempt, Entry, Existing, Record, RecordId, RecordStore, SqlRecords, WriteResult,
};
#[cfg(feature = "bb8-redis")]
use tower_redlock::records::{Persistence, RedisRecords};

use crate::policy::{Policy, WithPolicy};
use crate::send;

type BoxError = Box<dyn Error + Send + Sync>;

/// The steps at which a process is killed. The store needs no step of its own between the begin and
/// the charge, because it has the same content as before the charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    BeforeCharge,
    AfterCharge,
    BeforeSave,
    AfterSave,
}

const STEPS: [Step; 4] = [Step::BeforeCharge, Step::AfterCharge, Step::BeforeSave, Step::AfterSave];

const KEYS_PER_STEP: usize = 25;

/// The number of requests that are sent together. More could wait longer for the one connection to
/// SQLite than the layer does.
const TOGETHER: usize = 10;

/// The variables of a process to kill: the lock server, the database, and the keys of its requests.
const VARIABLES: [&str; 3] = ["CRASH_LOCKS", "CRASH_DATABASE", "CRASH_KEYS"];

/// The store of the records, which is in the database of the charges or on the lock server.
trait Records: RecordStore + Clone {
    /// Whether a handler can save its record in the transaction of its charge.
    const IS_IN_DATABASE: bool;

    async fn open(locks: &str, database: &AnyPool) -> Self;
}

impl Records for SqlRecords {
    const IS_IN_DATABASE: bool = true;

    async fn open(_: &str, database: &AnyPool) -> Self {
        let records = Self::new(database.clone());
        records.create_table().await.unwrap();
        records
    }
}

#[cfg(feature = "bb8-redis")]
impl Records for RedisRecords {
    const IS_IN_DATABASE: bool = false;

    async fn open(locks: &str, _: &AnyPool) -> Self {
        eventually(HANG, "a connection", async || {
            Self::connect(locks, Persistence::NotRequired).await
        })
        .await
    }
}

const ALL_STOPPED: &str = "all requests have reached their step";

/// Stops requests at a step until their process is killed.
#[derive(Clone, Default)]
struct Stop {
    at: Option<Step>,
    /// A flag and not a count, because the layer repeats a save that hangs, which then reaches the
    /// step again.
    reached: watch::Sender<bool>,
}

impl Stop {
    async fn reach(&self, step: Step) {
        if self.at == Some(step) {
            self.reached.send_replace(true);
            pending::<()>().await;
        }
    }
}

#[derive(Clone)]
struct Service<T> {
    database: AnyPool,
    records: T,
    redlock: Redlock,
    stop: Stop,
}

impl<T: Records> Service<T> {
    async fn connect(locks: &str, database: &str) -> Self {
        sqlx::any::install_default_drivers();
        // SQLite has a single writer. A queue for one connection is fair, and its locks are not.
        let connections = if database.starts_with("sqlite") { 1 } else { 10 };
        let database = AnyPoolOptions::new().max_connections(connections).connect(database).await;
        let config = Config::servers([locks])
            .key_prefix("")
            .ttl(Duration::from_secs(3))
            .server_deadline(Duration::from_millis(400));
        let database = database.unwrap();
        let redlock = Redlock::new(config.build().unwrap());
        let records = T::open(locks, &database).await;
        Self { database, records, redlock, stop: Stop::default() }
    }

    fn layer(&self, policy: Policy) -> IdempotencyLayer {
        let store = StoppingStore { records: self.records.clone(), stop: self.stop.clone() };
        let layer = IdempotencyLayer::new(self.redlock.clone(), store)
            .shared_between_callers()
            .with_policy(policy);
        // A request that has stopped stays there, even if a busy machine renews its lock too late.
        layer.lock(|lock| Ok(lock.wait(HANG).on_lost(Lost::Continue))).unwrap()
    }

    fn app(&self) -> Router {
        Router::new()
            .route("/refuse", post(charge::<T>).layer(self.layer(Policy::Refuse)))
            .route("/tell", post(charge::<T>).layer(self.layer(Policy::RerunAtOnce)))
            .route("/transaction", post(charge_once::<T>).layer(self.layer(Policy::SafeToRepeat)))
            .with_state(self.clone())
    }

    async fn charges(&self, id: RecordId) -> i64 {
        let count = sqlx::query_scalar("SELECT count(*) FROM charges WHERE id = $1");
        count.bind(id.to_string()).fetch_one(&self.database).await.unwrap()
    }

    /// Returns the number of charged requests. Panics if one was charged twice.
    async fn charged(&self) -> usize {
        let charged = sqlx::query_scalar("SELECT count(*) FROM charges GROUP BY id");
        let charged: Vec<i64> = charged.fetch_all(&self.database).await.unwrap();
        assert!(charged.iter().all(|times| *times == 1), "{charged:?}");
        charged.len()
    }
}

const CHARGE: &str = "INSERT INTO charges (id) VALUES ($1)";

/// Charges with a separate statement, like a payment provider.
async fn charge<T: Records>(
    State(service): State<Service<T>>,
    record: PendingRecord,
) -> StatusCode {
    service.stop.reach(Step::BeforeCharge).await;
    if record.unfinished_since().is_none() || service.charges(record.id()).await == 0 {
        let charge = sqlx::query(CHARGE).bind(record.id().to_string());
        charge.execute(&service.database).await.unwrap();
    }
    service.stop.reach(Step::AfterCharge).await;
    StatusCode::CREATED
}

/// Charges in the transaction that saves the record.
async fn charge_once<T>(State(service): State<Service<T>>, record: PendingRecord) -> Response {
    service.stop.reach(Step::BeforeCharge).await;
    let mut transaction = service.database.begin().await.unwrap();
    let charge = sqlx::query(CHARGE).bind(record.id().to_string());
    charge.execute(&mut *transaction).await.unwrap();
    service.stop.reach(Step::AfterCharge).await;
    let response = StatusCode::CREATED.into_response();
    let response = record.save_in(&mut transaction, response).await.unwrap();
    service.stop.reach(Step::BeforeSave).await;
    transaction.commit().await.unwrap();
    service.stop.reach(Step::AfterSave).await;
    response
}

struct StoppingStore<T> {
    records: T,
    stop: Stop,
}

impl<T: RecordStore> RecordStore for StoppingStore<T> {
    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        self.records.find(id).await
    }

    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.records.begin(id, attempt, existing, token).await
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.stop.reach(Step::BeforeSave).await;
        let saved = self.records.save(id, record, token).await;
        self.stop.reach(Step::AfterSave).await;
        saved
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.records.abort(id, token).await
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        self.records.unfinished(limit).await
    }
}

/// A key has the path of its request, the number of the step at which the process is killed, and a
/// number.
fn key(path: &str, step: usize, number: usize) -> String {
    format!("{path}/{step}/{number}")
}

fn path_and_step(key: &str) -> (&str, Step) {
    let (path, rest) = key.split_once('/').unwrap();
    let (step, _) = rest.split_once('/').unwrap();
    (path, STEPS[step.parse::<usize>().unwrap()])
}

/// Repeats a request while the lock service or the store is too busy. Nothing was done then.
async fn pay(app: &Router, key: &str) -> u16 {
    loop {
        let request = Request::post(format!("/{}", path_and_step(key).0));
        let response = send(app, request.header("idempotency-key", key), "").await;
        if response.status() != StatusCode::SERVICE_UNAVAILABLE {
            return response.status().as_u16();
        }
    }
}

async fn pay_all(app: &Router, keys: &[String]) -> Vec<u16> {
    stream::iter(keys).map(|key| pay(app, key)).buffered(TOGETHER).collect().await
}

/// Handles requests until the process is killed. Returns at once if this is not the process to
/// kill.
async fn handle_until_killed<T: Records>() {
    let [Ok(locks), Ok(database), Ok(keys)] = VARIABLES.map(std::env::var) else { return };
    let service = Service::<T>::connect(&locks, &database).await;
    let keys: Vec<_> = keys.split(',').map(str::to_owned).collect();
    for keys in keys.chunks(TOGETHER) {
        let mut stops = Vec::new();
        for key in keys {
            let stop = Stop { at: Some(path_and_step(key).1), ..Stop::default() };
            stops.push(stop.reached.subscribe());
            let app = Service { stop, ..service.clone() }.app();
            let key = key.clone();
            tokio::spawn(async move {
                pay(&app, &key).await;
                // A response does not wait for a store that hangs.
                let step = path_and_step(&key).1;
                assert!([Step::BeforeSave, Step::AfterSave].contains(&step), "{key} did not stop");
            });
        }
        for mut stop in stops {
            stop.wait_for(|reached| *reached).await.unwrap();
        }
    }
    println!("{ALL_STOPPED}");
    pending().await
}

/// A process that is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).map(drop).unwrap_or_default();
    }
}

/// Starts the test with this name as a new process, and kills it when all requests have reached
/// their step.
fn run_and_kill(test: &str, locks: &str, database: &str, keys: &[String]) {
    let mut command = clean_command(std::env::current_exe().unwrap());
    command.args([test, "--exact", "--nocapture"]).stdout(Stdio::piped());
    command.envs(VARIABLES.into_iter().zip([locks, database, &keys.join(",")]));
    let mut process = Process(command.spawn().unwrap());
    let output = BufReader::new(process.0.stdout.take().unwrap()).lines();
    let stopped = output.map_while(Result::ok).any(|line| line.contains(ALL_STOPPED));
    assert!(stopped, "the process ended before it was killed");
}

/// Sends the same requests to a new process after each step of them was interrupted.
async fn is_charged_exactly_once<T: Records>(test: &'static str, database: String) {
    let fleet = Fleet::start(1).await;
    let locks = fleet.urls().remove(0);
    let service = Service::<T>::connect(&locks, &database).await;
    provision(&service.redlock).await;
    let table = sqlx::raw_sql("CREATE TABLE charges (id TEXT NOT NULL)");
    table.execute(&service.database).await.unwrap();

    let mut keys = Vec::new();
    for step in 0..STEPS.len() {
        for number in 0..KEYS_PER_STEP {
            keys.extend(["refuse", "tell"].map(|path| key(path, step, number)));
        }
    }
    let mut runs = vec![keys];
    if T::IS_IN_DATABASE {
        // These hold no transaction at their step. Each of the others does, and SQLite allows only
        // one.
        runs[0].extend([0, 3].map(|step| key("transaction", step, 0)));
        runs.extend([1, 2].map(|step| vec![key("transaction", step, 0)]));
    }
    let keys = runs.concat();
    let killed = tokio::task::spawn_blocking(move || {
        runs.iter().for_each(|keys| run_and_kill(test, &locks, &database, keys));
    });
    killed.await.unwrap();

    let app = service.app();
    let interrupted = |key: &str| {
        let (path, step) = path_and_step(key);
        path == "refuse" && step != Step::AfterSave
    };
    let retries = pay_all(&app, &keys).await;
    for (key, status) in keys.iter().zip(retries) {
        assert_eq!(status, if interrupted(key) { 409 } else { 201 }, "{key}");
    }
    service.charged().await;

    let recovery = service.layer(Policy::Refuse).recovery();
    let unfinished = recovery.unfinished(keys.len()).await.unwrap();
    assert_eq!(unfinished.len(), keys.iter().filter(|key| interrupted(key)).count());
    for (id, _) in unfinished {
        let attempt = eventually(HANG, "the lock of a request that nobody handles", async || {
            recovery.lock(&id).await.ok().flatten()
        })
        .await;
        let written = match service.charges(id).await {
            0 => attempt.abort().await,
            _ => {
                let mut response = http::Response::new("");
                *response.status_mut() = StatusCode::CREATED;
                attempt.complete(response).await
            }
        };
        assert_eq!(written.unwrap(), WriteResult::Stored);
    }
    let retries = pay_all(&app, &keys).await;
    assert!(retries.iter().all(|status| *status == 201), "{retries:?}");
    assert_eq!(service.charged().await, keys.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_killed_processes_are_charged_once_with_sqlite() {
    handle_until_killed::<SqlRecords>().await;
    let directory = tempfile::tempdir().unwrap();
    let database = format!("sqlite://{}/payments.db?mode=rwc", directory.path().display());
    let test = "interruptions::crashes::requests_of_killed_processes_are_charged_once_with_sqlite";
    is_charged_exactly_once::<SqlRecords>(test, database).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_killed_processes_are_charged_once_with_postgresql() {
    handle_until_killed::<SqlRecords>().await;
    let server = Postgres::start();
    sqlx::any::install_default_drivers();
    let database = server.url("postgres");
    eventually(HANG, "PostgreSQL accepts connections", async || AnyPool::connect(&database).await)
        .await;
    let test =
        "interruptions::crashes::requests_of_killed_processes_are_charged_once_with_postgresql";

    is_charged_exactly_once::<SqlRecords>(test, database).await;
}

#[cfg(feature = "bb8-redis")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_killed_processes_are_charged_once_with_redis() {
    handle_until_killed::<RedisRecords>().await;
    let directory = tempfile::tempdir().unwrap();
    let database = format!("sqlite://{}/payments.db?mode=rwc", directory.path().display());
    let test = "interruptions::crashes::requests_of_killed_processes_are_charged_once_with_redis";
    is_charged_exactly_once::<RedisRecords>(test, database).await;
}
