//! The service as a process, with the databases and the provider that it uses.
#![allow(dead_code, unreachable_pub, reason = "each test file uses a part of this")]

use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, Postgres, eventually, provision};
use reqwest::{Client, Method, RequestBuilder};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use sqlx::AnyPool;
use tempfile::{NamedTempFile, TempDir};
use tokio::net::TcpListener;
use tokio::sync::watch;

/// A new, empty database.
pub struct Database {
    pub url: String,
    _directory: Option<TempDir>,
    _server: Option<Postgres>,
}

impl Database {
    pub fn sqlite() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("payments.db");
        std::fs::File::create(&file).unwrap();
        let url = format!("sqlite://{}", file.display());
        Self { _directory: Some(directory), ..Self::at(url) }
    }

    /// Starts a server, which stops when the database is dropped.
    pub async fn postgres() -> Self {
        let server = Postgres::start();
        let database = Self::at(server.url("postgres"));
        database.pool().await.close().await;
        Self { _server: Some(server), ..database }
    }

    pub fn at(url: String) -> Self {
        Self { url, _directory: None, _server: None }
    }

    pub async fn both() -> [Self; 2] {
        [Self::sqlite(), Self::postgres().await]
    }

    /// Connects as soon as the database accepts connections.
    pub async fn pool(&self) -> AnyPool {
        sqlx::any::install_default_drivers();
        let connect = async || AnyPool::connect(&self.url).await;
        eventually(HANG, "the database accepts connections", connect).await
    }
}

/// Starts three Redis servers that vote at once.
pub async fn fleet() -> Fleet {
    let fleet = Fleet::start(3).await;
    provision(&Redlock::new(Config::servers(fleet.urls()).key_prefix("").build().unwrap())).await;
    fleet
}

/// A payment provider that answers as soon as the test decides how.
pub struct Provider {
    pub url: String,
    answer: watch::Sender<Option<StatusCode>>,
    /// The status of the answer to a lookup, and the state of the charge in its body.
    lookup: watch::Sender<(StatusCode, &'static str)>,
    /// The other fields of the charge, in the answers to charges and to lookups.
    fields: watch::Sender<Value>,
    lookups: Arc<AtomicUsize>,
    payment_ids: Arc<Mutex<Vec<String>>>,
}

impl Provider {
    pub async fn start() -> Self {
        let answer = watch::Sender::new(None);
        let payment_ids = Arc::new(Mutex::new(Vec::new()));
        let answers = answer.clone();
        let ids = Arc::clone(&payment_ids);
        let fields = watch::Sender::new(Value::Null);
        let charged = fields.subscribe();
        let charge = post(async move |headers: HeaderMap| {
            ids.lock().unwrap().push(headers["idempotency-key"].to_str().unwrap().to_owned());
            let status = answers.subscribe().wait_for(Option::is_some).await.unwrap().unwrap();
            let charge = charged.borrow().clone();
            let body = if charge.is_null() { String::new() } else { charge.to_string() };
            (status, [("location", "/")], body)
        });
        let (lookup, found) = watch::channel((StatusCode::NOT_FOUND, "charged"));
        let lookups = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&lookups);
        let described = fields.subscribe();
        let find = get(async move || {
            let (status, state) = *found.borrow();
            count.fetch_add(1, Ordering::SeqCst);
            let mut charge = described.borrow().clone();
            charge["status"] = state.into();
            (status, Json(charge))
        });
        let router = Router::new().route("/charges", charge).route("/charges/{id}", find);
        let router = router.fallback(async || "welcome");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, router).into_future());
        Self { url, answer, lookup, fields, lookups, payment_ids }
    }

    /// Adds these fields to the answers to charges and to lookups.
    pub fn describe_charges(&self, fields: Value) {
        self.fields.send_replace(fields);
    }

    /// Answers the lookups of charges with this status, instead of 404.
    pub fn answer_lookups(&self, status: u16) {
        self.answer_lookups_with(status, "charged");
    }

    /// Answers the lookups of charges with this status, and with a charge in this state.
    pub fn answer_lookups_with(&self, status: u16, state: &'static str) {
        self.lookup.send_replace((status.try_into().unwrap(), state));
    }

    /// Returns the number of lookups so far.
    pub fn lookups(&self) -> usize {
        self.lookups.load(Ordering::SeqCst)
    }

    /// Answers all waiting and later requests with this status.
    pub fn answer(&self, status: u16) {
        self.answer.send_replace(Some(status.try_into().unwrap()));
    }

    /// Waits until the provider has received this number of requests, and returns their payment
    /// ids.
    pub async fn requests(&self, count: usize) -> Vec<String> {
        eventually(HANG, "the provider has received the requests", async || {
            Some(self.payment_ids.lock().unwrap().clone()).filter(|ids| ids.len() >= count)
        })
        .await
    }
}

/// Returns the command of the service on a free port. Its environment has only what the service
/// needs.
pub fn command(database: &Database) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_payments"));
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.env("RUST_LOG", "off").env("DATABASE_URL", &database.url);
    command.env("PAYMENTS_ADDR", "127.0.0.1:0");
    command
}

/// Returns the command of a service that charges through this provider, and recovers payments only
/// when it starts.
pub fn with_provider(database: &Database, provider: &Provider) -> Command {
    let mut command = command(database);
    command.env("PAYMENTS_PROVIDER", &provider.url).env("PAYMENTS_RECOVERY", "1h");
    command
}

/// The warnings and errors of a service.
pub struct Log(NamedTempFile);

impl Log {
    pub fn of(command: &mut Command) -> Self {
        let file = NamedTempFile::new().unwrap();
        command.env("RUST_LOG", "warn").env("NO_COLOR", "1").stderr(file.reopen().unwrap());
        Self(file)
    }

    pub fn text(&self) -> String {
        std::fs::read_to_string(&self.0).unwrap()
    }
}

/// A process of the example. It is killed when dropped.
pub struct Service {
    process: Mutex<Child>,
    pub url: String,
    /// The line in which the service prints where its locks are.
    pub locks: String,
    client: Client,
}

/// The answer to a request. Its status is 0 if the connection was lost.
#[derive(Debug, Default)]
pub struct Answer {
    pub status: u16,
    pub replayed: bool,
    pub headers: HeaderMap,
    /// `null` if the body is not JSON.
    pub body: Value,
}

impl Service {
    /// Starts a process and waits until it has printed its URL.
    pub fn start(command: &mut Command) -> Self {
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines().map(Result::unwrap);
        let first = lines.next().expect("the process prints its URL");
        let (name, url) = first.split_once(": ").unwrap();
        let locks = if name == "payments" { lines.next().unwrap() } else { String::new() };
        // The process would fail to print if this end of the pipe were closed.
        std::thread::spawn(move || lines.count());
        // The service closes a connection whose request is too large, and the next request would
        // fail.
        let client = Client::builder().no_proxy().pool_max_idle_per_host(0).build().unwrap();
        Self { process: process.into(), url: url.into(), locks, client }
    }

    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.client.request(method, format!("{}{path}", self.url)).timeout(HANG)
    }

    pub async fn get(&self, path: &str) -> Answer {
        answer(self.request(Method::GET, path)).await
    }

    pub async fn post(&self, path: &str, key: &str, body: &Value) -> Answer {
        answer(self.request(Method::POST, path).header("idempotency-key", key).json(body)).await
    }

    pub async fn pay(&self, key: &str, account: &str, amount_cents: i64) -> Answer {
        let body = json!({ "account": account, "amount_cents": amount_cents });
        self.post("/payments", key, &body).await
    }

    pub async fn withdraw(&self, key: &str, account: &str, amount_cents: i64) -> Answer {
        let path = format!("/accounts/{account}/withdrawals");
        self.post(&path, key, &json!({ "amount_cents": amount_cents })).await
    }

    /// Returns the balance of alice in cents, and the number of her charges.
    pub async fn balance(&self) -> (i64, i64) {
        let account = self.get("/accounts/alice").await.body;
        (account["balance_cents"].as_i64().unwrap(), account["charges"].as_i64().unwrap())
    }

    pub fn terminate(&self) {
        kill_process(Pid::from_child(&self.process.lock().unwrap()), Signal::TERM).unwrap();
    }

    pub fn kill(&self) {
        let mut process = self.process.lock().unwrap();
        process.kill().unwrap_or_default();
        process.wait().map(drop).unwrap_or_default();
    }

    pub async fn ended(&self) -> ExitStatus {
        eventually(HANG, "the process ends", async || {
            self.process.lock().unwrap().try_wait().unwrap()
        })
        .await
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.kill();
    }
}

pub async fn answer(request: RequestBuilder) -> Answer {
    let Ok(response) = request.send().await else { return Answer::default() };
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    let Ok(text) = response.text().await else { return Answer::default() };
    let replayed = headers.contains_key("idempotent-replayed");
    Answer { status, replayed, headers, body: serde_json::from_str(&text).unwrap_or_default() }
}
