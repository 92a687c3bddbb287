//! The code of `docs/once/idempotency-keys.md#add-it-to-your-handler` and
//! `docs/integrate/existing-application.md`, as it is printed. The service runs in separate
//! processes, on real Redis and PostgreSQL.

mod application;

use std::net::SocketAddr;
use std::process::Stdio;
use std::{env, fs, thread};

use axum::{Router, routing::post};
use futures_util::future::join_all;
use http::{Request, header::RETRY_AFTER, request::Parts};
use redlock_core::Redlock;
use redlock_tests::{
    Fleet, HANG, LONG_TTL, Postgres, assert_printed, clean_command, eventually, guarded_config,
    provision,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, PgTransaction, query_scalar, raw_sql};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::SqlRecords;

use crate::support::Client;

/// The variables of a process of the service: its server, and the URL of its database.
const VARIABLES: [&str; 2] = ["BANK_SERVER", "BANK_DATABASE"];

/// The server of `docs/once/idempotency-keys.md#start-the-service`.
const SERVE: &str = "serve";
/// The server of `docs/operate/shutdown.md#your-own-shutdown-signal`.
const SERVE_WITH_OWN_SIGNAL: &str = "serve with own signal";
/// The server that the bank had before.
const AXUM_SERVE: &str = "axum::serve";

/// The file in its working directory into which a process of the service writes its address.
const ADDRESS_FILE: &str = "address";

/// The commit of a booking waits while the test holds the advisory lock 1.
const SCHEMA: &str = "
    CREATE TABLE accounts (id BIGINT PRIMARY KEY, cents BIGINT NOT NULL);
    INSERT INTO accounts VALUES (1, 1000), (2, 1000);
    CREATE TABLE tokens (token TEXT PRIMARY KEY, user_id BIGINT NOT NULL);
    INSERT INTO tokens VALUES ('alice', 1), ('alice-again', 1), ('bob', 2);
    CREATE TABLE bookings (id BIGSERIAL PRIMARY KEY, user_id BIGINT NOT NULL);
    CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER stall AFTER INSERT ON bookings
        INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION stall()";

/// A request to the bank.
#[derive(Clone, Copy, Debug)]
struct Order {
    path: &'static str,
    body: &'static str,
    token: &'static str,
    key: Option<&'static str>,
}

const WITHDRAWAL: Order = Order {
    path: "/accounts/1/withdrawals",
    body: r#"{"cents": 10}"#,
    token: "alice",
    key: Some("first"),
};

const TRANSFER: Order =
    Order { path: "/transfers", body: r#"{"from": 1, "to": 2, "cents": 10}"#, ..WITHDRAWAL };

/// The same transfer, to the handler with the application's own extractor.
const WRAPPED: Order = Order { path: "/wrapped", ..TRANSFER };

#[derive(Debug)]
struct Answer {
    status: u16,
    is_replayed: bool,
    has_retry_after: bool,
    body: Value,
}

impl Answer {
    /// Returns the status, and the code if the body has the format of the application's errors.
    fn error(&self) -> (u16, Option<&str>) {
        (self.status, self.body["error"].as_str())
    }
}

fn connect(database_url: &str) -> PgPool {
    PgPoolOptions::new().acquire_timeout(HANG).connect_lazy(database_url).unwrap()
}

/// The servers of a test.
struct Bank {
    fleet: Fleet,
    redlock: Redlock,
    database: Postgres,
    pool: PgPool,
}

impl Bank {
    /// Starts the servers. In a process of the service, it runs the service instead, and returns
    /// `None` after its shutdown.
    async fn start() -> Option<Self> {
        if let [Ok(server), Ok(database_url)] = VARIABLES.map(env::var) {
            application::run(&server, database_url).await.unwrap();
            return None;
        }
        let fleet = Fleet::start(1).await;
        let redlock = Redlock::new(guarded_config(fleet.urls()).build().unwrap());
        provision(&redlock).await;
        let database = Postgres::start();
        let pool = connect(&database.url("postgres"));
        eventually(HANG, "PostgreSQL accepts connections", async || pool.acquire().await).await;
        raw_sql(SCHEMA).execute(&pool).await.unwrap();
        Some(Self { fleet, redlock, database, pool })
    }

    /// Starts the current test again, as a process of the service.
    async fn instance(&self, server: &str) -> Instance {
        let folder = tempfile::tempdir().unwrap();
        let ttl = format!("{}s", LONG_TTL.as_secs());
        let mut command = Command::from(clean_command(env::current_exe().unwrap()));
        command.args([thread::current().name().unwrap(), "--exact"]);
        command.current_dir(&folder).stdout(Stdio::null()).kill_on_drop(true);
        command.envs(VARIABLES.into_iter().zip([server, &self.database.url("postgres")]));
        command
            .env("REDLOCK_KEY_PREFIX", "\"\"")
            .env("REDLOCK_SERVERS", &self.fleet.urls()[0])
            .env("REDLOCK_SERVER_DEADLINE", "60s");
        command.env("REDLOCK_TTL", &ttl).env("REDLOCK_MAX_TTL", &ttl);
        let process = command.spawn().unwrap();
        let address = eventually(HANG, "the service listens", async || {
            fs::read_to_string(folder.path().join(ADDRESS_FILE)).ok()?.parse().ok()
        })
        .await;
        Instance { process, address }
    }

    /// Returns the balances of both accounts, after any commit that is under way.
    async fn balances(&self) -> Vec<i64> {
        let balances = query_scalar("SELECT cents FROM accounts ORDER BY id FOR UPDATE");
        balances.fetch_all(&self.pool).await.unwrap()
    }

    /// Sends the order, and returns when its handler is in the commit. The commit continues when
    /// the returned transaction ends.
    async fn stall(&self, instance: &Instance, order: Order) -> (TcpStream, PgTransaction<'_>) {
        let mut stall = self.pool.begin().await.unwrap();
        raw_sql("SELECT pg_advisory_xact_lock(1)").execute(&mut *stall).await.unwrap();
        let Order { path, body, token, key } = order;
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: bank\r\nauthorization: {token}\r\nidempotency-key: {}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            key.unwrap(),
            body.len()
        );
        let mut client = TcpStream::connect(instance.address).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        eventually(HANG, "the commit waits", async || {
            let waits = query_scalar("SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)");
            waits.fetch_one(&self.pool).await.is_ok_and(|waits: bool| waits)
        })
        .await;
        (client, stall)
    }

    /// Lets the locks of a process that has ended expire.
    async fn expire_locks(&self) {
        for lock in self.fleet[0].keys().await {
            self.fleet[0].run(&["PEXPIRE", &lock, "0"]).await;
        }
    }
}

/// A process of the service. It is killed when dropped.
struct Instance {
    process: Child,
    address: SocketAddr,
}

impl Instance {
    async fn send_once(&self, order: Order) -> Answer {
        let mut request = Request::post(order.path)
            .header("authorization", order.token)
            .header("content-type", "application/json");
        if let Some(key) = order.key {
            request = request.header("idempotency-key", key);
        }
        let response = Client::connect(self.address).await.send(request, order.body).await;
        Answer {
            status: response.status().as_u16(),
            is_replayed: response.headers().contains_key("idempotent-replayed"),
            has_retry_after: response.headers().contains_key(RETRY_AFTER),
            body: serde_json::from_slice(response.body()).unwrap(),
        }
    }

    /// Repeats the order for as long as it gets one of these statuses.
    async fn send_while(&self, statuses: &[u16], order: Order) -> Answer {
        eventually(HANG, "another status", async || {
            Some(self.send_once(order).await).filter(|answer| !statuses.contains(&answer.status))
        })
        .await
    }

    /// Repeats the order until its answer is final.
    async fn send(&self, order: Order) -> Answer {
        self.send_while(&[423, 503], order).await
    }

    /// Sends the signal, and returns when the service has begun its shutdown.
    async fn stop(&self, signal: Signal) {
        let pid = Pid::from_raw(self.process.id().unwrap().try_into().unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
        let is_closed = async || TcpStream::connect(self.address).await.is_err();
        eventually(HANG, "the service refuses connections", is_closed).await;
    }

    async fn assert_ends(mut self) {
        let status = timeout(HANG, self.process.wait()).await.expect("the service ends").unwrap();
        assert!(status.success(), "{status}");
    }
}

#[test]
fn the_guides_have_the_code_that_is_tested() {
    let guides = [
        include_str!("../../../../../../docs/once/idempotency-keys.md"),
        include_str!("../../../../../../docs/integrate/existing-application.md"),
        include_str!("../../../../../../docs/operate/shutdown.md"),
    ];
    assert_printed(&guides.concat(), include_str!("printed.rs"));
}

#[tokio::test]
async fn a_stored_receipt_reaches_only_its_user_and_only_with_a_valid_token() {
    let Some(bank) = Bank::start().await else { return };
    let service = bank.instance(SERVE).await;
    let receipt = service.send(WITHDRAWAL).await;
    assert_eq!(receipt.status, 200);
    assert!(!receipt.is_replayed);

    let of_bob = service.send(Order { token: "bob", ..WITHDRAWAL }).await;
    assert!(!of_bob.is_replayed);
    assert_eq!(of_bob.body["user"].as_i64(), Some(2));

    raw_sql("DELETE FROM tokens WHERE token = 'alice'").execute(&bank.pool).await.unwrap();
    let second = Order { key: Some("second"), ..WITHDRAWAL };
    for revoked in [WITHDRAWAL, second] {
        assert_eq!(service.send(revoked).await.error(), (401, Some("bad-token")));
    }

    let replayed = service.send(Order { token: "alice-again", ..WITHDRAWAL }).await;
    assert!(replayed.is_replayed);
    assert_eq!(replayed.body, receipt.body);
    let handled = service.send(Order { token: "alice-again", ..second }).await;
    assert_eq!(handled.status, 200, "the 401 is not stored");
    assert!(!handled.is_replayed, "the 401 is not stored");
    assert_eq!(bank.balances().await, [970, 1000]);
}

#[tokio::test]
async fn a_receipt_that_was_stored_with_the_caller_of_0_2_10_is_replayed() {
    let Some(bank) = Bank::start().await else { return };
    let service = bank.instance(SERVE).await;
    let records = SqlRecords::from_pool(bank.pool.clone());
    // The manual of that version named the caller `user.id.to_string()`, and Alice has the id 1.
    let released = IdempotencyLayer::new(Redlock::in_memory(), records).caller(|_: &Parts| "1");
    let released = Router::new().fallback(post(async || r#"{"booking": 7}"#)).layer(released);
    let request = Request::post(WITHDRAWAL.path).header("idempotency-key", "first");
    assert_eq!(crate::send(&released, request, WITHDRAWAL.body).await.status(), 200);

    let retry = service.send(WITHDRAWAL).await;

    assert!(retry.is_replayed);
    assert_eq!(retry.body["booking"], 7);
    assert_eq!(bank.balances().await, [1000, 1000]);
}

#[tokio::test]
async fn both_layers_refuse_with_the_error_type_of_the_application_and_store_no_refusal() {
    let Some(bank) = Bank::start().await else { return };
    let service = bank.instance(SERVE).await;
    let without_key = service.send(Order { key: None, ..WITHDRAWAL }).await;
    assert_eq!(without_key.error(), (400, Some("bad-idempotency-key")));

    for order in [WITHDRAWAL, TRANSFER, WRAPPED] {
        let held = bank.redlock.lock("account:1").wait(HANG).await.unwrap();
        let locked = service.send_while(&[503], order).await;
        assert_eq!(locked.error(), (423, Some("locked")), "{order:?}");
        assert!(locked.has_retry_after, "{order:?}");
        held.release().await;
        assert_eq!(service.send(order).await.status, 200, "{order:?}");

        let changed = service.send(Order { body: "{}", ..order }).await;
        assert_eq!(changed.error(), (422, Some("idempotency-key-reused")), "{order:?}");
    }

    let invalid = service.send(Order { body: "{", key: Some("invalid"), ..WRAPPED }).await;
    assert_eq!(invalid.error(), (400, Some("bad-json")));
    assert_eq!(bank.balances().await, [970, 1020]);
}

#[tokio::test]
async fn an_old_client_without_a_key_locks_both_accounts_of_its_body() {
    let Some(bank) = Bank::start().await else { return };
    let service = bank.instance(SERVE).await;

    for order in [TRANSFER, WRAPPED].map(|order| Order { key: None, ..order }) {
        for account in ["account:1", "account:2"] {
            let held = bank.redlock.lock(account).wait(HANG).await.unwrap();
            let locked = service.send_while(&[503], order).await;
            assert_eq!(locked.error(), (423, Some("locked")), "{account}, {order:?}");
            held.release().await;
            assert_eq!(service.send(order).await.status, 200, "{account}, {order:?}");
        }
    }

    assert_eq!(bank.balances().await, [960, 1040], "each request without a key is handled");

    // The guide adds `scope_only` because of this difference.
    let without_layer = Order { path: "/without-lock-layer", ..TRANSFER };
    assert_eq!(service.send(without_layer).await.status, 200);
    assert_eq!(service.send(Order { key: None, ..without_layer }).await.status, 500);
}

#[tokio::test]
async fn concurrent_copies_on_two_instances_are_booked_once_and_lose_no_update() {
    let Some(bank) = Bank::start().await else { return };
    let services = [bank.instance(SERVE).await, bank.instance(SERVE).await];
    let back = Order { body: r#"{"from": 2, "to": 1, "cents": 1}"#, ..WRAPPED };
    let mut copies = Vec::new();

    for key in ["a", "b", "c"] {
        for order in [WITHDRAWAL, TRANSFER, back] {
            let order = Order { key: Some(key), ..order };
            copies.extend(services.iter().map(|service| service.send(order)));
        }
    }
    let answers = join_all(copies).await;

    assert!(answers.iter().all(|answer| answer.status == 200), "{answers:?}");
    assert_eq!(answers.iter().filter(|answer| !answer.is_replayed).count(), 9);
    assert_eq!(bank.balances().await, [1000 - 30 - 30 + 3, 1000 + 30 - 3]);
}

#[tokio::test]
async fn a_shutdown_finishes_the_handler_of_a_client_that_has_disconnected() {
    let Some(bank) = Bank::start().await else { return };
    let other = bank.instance(SERVE).await;
    for (server, signal, order) in
        [(SERVE, Signal::TERM, WITHDRAWAL), (SERVE_WITH_OWN_SIGNAL, Signal::USR1, TRANSFER)]
    {
        let stopped = bank.instance(server).await;
        let (client, stall) = bank.stall(&stopped, order).await;

        drop(client);
        stopped.stop(signal).await;
        stall.commit().await.unwrap();
        stopped.assert_ends().await;

        let retry = other.send(order).await;
        assert_eq!(retry.status, 200, "{server}");
        assert!(retry.is_replayed, "{server}");
    }

    // The guide replaces `axum::serve` because that server does not wait for the handler.
    let order = Order { key: Some("second"), ..WITHDRAWAL };
    let stopped = bank.instance(AXUM_SERVE).await;
    let (client, stall) = bank.stall(&stopped, order).await;
    drop(client);
    stopped.stop(Signal::USR1).await;
    stopped.assert_ends().await;
    stall.commit().await.unwrap();
    bank.expire_locks().await;
    assert_eq!(other.send(order).await.error(), (409, Some("outcome-unknown")));
    assert_eq!(bank.balances().await, [970, 1010]);
}

#[tokio::test]
async fn the_retry_after_a_kill_during_the_commit_gets_a_409_and_books_nothing() {
    let Some(bank) = Bank::start().await else { return };

    let other = bank.instance(SERVE).await;
    for (order, balances) in [(WITHDRAWAL, [990, 1000]), (TRANSFER, [980, 1010])] {
        let mut killed = bank.instance(SERVE).await;
        let (_client, stall) = bank.stall(&killed, order).await;
        killed.process.kill().await.unwrap();
        stall.commit().await.unwrap();
        assert_eq!(bank.balances().await, balances, "the database finishes the commit");

        bank.expire_locks().await;
        for _ in 0..2 {
            assert_eq!(other.send(order).await.error(), (409, Some("outcome-unknown")));
        }
        assert_eq!(bank.balances().await, balances, "{order:?}");
    }

    assert_eq!(other.send(Order { key: Some("second"), ..TRANSFER }).await.status, 200);
}
