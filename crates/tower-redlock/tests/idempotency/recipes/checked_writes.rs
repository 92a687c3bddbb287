//! The manual's statements that check a write, on PostgreSQL, in situations that a lock alone does
//! not cover. Statements without the check show that each situation loses an update.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::{Router, body::Body, routing::post};
use futures_util::future::join_all;
use http::{Request, StatusCode, request::Parts};
use redlock_core::{Config, Key, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, Postgres, eventually, plain_config};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, PgPool, Row, query, query_scalar, raw_sql};
use tokio::{sync::Barrier, time};
use tower::ServiceExt;
use tower_http::timeout::TimeoutLayer;
use tower_redlock::extract::{Exclusive, LockAccess, Permits};
use tower_redlock::layer::Disconnect;
use tower_redlock::{LockResource, Locked, RedlockLayer};

use crate::support::send;

const GUIDE: &str = include_str!("../../../../../docs/locks/late-writes.md");

/// A time limit that only a jump of the clock reaches.
const LIMIT: Duration = HANG.saturating_mul(2);

/// The commit of a write waits while the test holds the advisory lock 1.
const SCHEMA: &str = "
    CREATE TABLE accounts (
        id BIGINT PRIMARY KEY,
        spent BIGINT NOT NULL DEFAULT 0,
        version BIGINT NOT NULL DEFAULT 0,
        fence BIGINT NOT NULL DEFAULT 0
    );
    INSERT INTO accounts VALUES (7);
    CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER stall AFTER UPDATE OF spent ON accounts
        INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION stall()";

#[derive(Clone, Copy, Debug)]
enum Check {
    Nothing,
    Version,
    VersionInTransaction,
    Fence,
    FenceOnlyInWrite,
}

impl Check {
    /// The load takes the id and the token. The write takes the value, the id, and the version or
    /// the token.
    fn statements(self) -> [String; 2] {
        let (versions, fences) = GUIDE.split_once("\n## Fencing tokens\n").unwrap();
        let select =
            |write: &str| ["SELECT spent FROM accounts WHERE id = $1".into(), write.into()];
        match self {
            Self::Nothing => select("UPDATE accounts SET spent = $1 WHERE id = $2"),
            Self::FenceOnlyInWrite => {
                select("UPDATE accounts SET spent = $1, fence = $3 WHERE id = $2 AND fence <= $3")
            }
            Self::Version | Self::VersionInTransaction => printed(versions),
            Self::Fence => {
                let [load, write] = printed(&fences.replace("balance", "spent"));
                [
                    load.replace("$id", "$1").replace("$token", "$2"),
                    write.replace("$spent", "$1").replace("$id", "$2").replace("$token", "$3"),
                ]
            }
        }
    }
}

fn printed(page: &str) -> [String; 2] {
    let lines = page.lines().map(|line| line.trim_matches([' ', '"', ',', ';']).to_owned());
    let is_statement = |line: &String| line.starts_with("UPDATE ") || line.ends_with(" FOR UPDATE");
    lines.filter(is_statement).collect::<Vec<_>>().try_into().unwrap()
}

/// The work of all handlers. Whichever name they lock, they change the account 7.
#[derive(Clone)]
struct Spending {
    check: Check,
    loads_from: PgPool,
    writes_to: PgPool,
    /// Lets requests write only when this many have loaded, and end only when all have written.
    in_step: Arc<Barrier>,
}

impl Spending {
    async fn run(self, token: i64) -> StatusCode {
        let [load, write] = self.check.statements().map(AssertSqlSafe);
        let mut transaction = match self.check {
            Check::VersionInTransaction => Some(self.writes_to.begin().await.unwrap()),
            _ => None,
        };
        let load = query(load).bind(7_i64).bind(token);
        let row = match &mut transaction {
            Some(transaction) => load.fetch_one(&mut **transaction).await,
            None => load.fetch_one(&self.loads_from).await,
        };
        let Ok(row) = row else { return StatusCode::SERVICE_UNAVAILABLE };
        let spent = row.get::<i64, _>("spent");
        let version = row.try_get("version");
        self.in_step.wait().await;
        let write = query(write).bind(spent + 1).bind(7_i64).bind(version.unwrap_or(token));
        let written = match transaction {
            Some(mut transaction) => {
                let written = write.execute(&mut *transaction).await.unwrap();
                transaction.commit().await.unwrap();
                written
            }
            None => write.execute(&self.writes_to).await.unwrap(),
        };
        self.in_step.wait().await;
        match written.rows_affected() {
            0 => StatusCode::CONFLICT,
            _ => StatusCode::OK,
        }
    }
}

#[derive(serde::Deserialize)]
struct Name(String);

impl LockResource for Name {
    fn lock_key(&self) -> Key {
        Key::hashed(&self.0)
    }
}

async fn spend<A: LockAccess>(work: State<Spending>, name: Locked<Path<Name>, A>) -> StatusCode {
    work.0.run(name.fencing_token().map_or(0, i64::from)).await
}

/// An instance of the service, with a route for each situation.
fn instance(redlock: Redlock, work: Spending) -> Router {
    let lock = RedlockLayer::scope_only(redlock).wait(HANG);
    let within = |limit| lock.clone().finish_within(limit).unwrap();
    let timeout = TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, LIMIT);
    let route = || post(spend::<Exclusive>);
    Router::new()
        .route("/usual/{name}", route())
        .route("/permit/{name}", post(spend::<Permits<1>>))
        .route("/timeout/{name}", route().layer(timeout))
        .layer(within(LONG_TTL))
        .route("/tenant/{name}", route().layer(lock.clone().tenant(|_: &Parts| "acme")))
        .route("/limit/{name}", route().layer(within(LIMIT)))
        .route("/disconnect/{name}", route().layer(lock.on_disconnect(Disconnect::Cancel)))
        .with_state(work)
}

/// Sends ten requests to each of two instances, and returns their sorted statuses.
async fn twenty_requests(fleet: &Fleet, work: Spending, paths: [&str; 2]) -> Vec<u16> {
    let config = plain_config(fleet.urls()).ttl(LONG_TTL).server_deadline(HANG).build().unwrap();
    let apps = paths.map(|path| (instance(Redlock::new(config.clone()), work.clone()), path));
    let requests = apps.iter().cycle().take(20);
    let responses = join_all(requests.map(|(app, path)| send(app.clone(), Request::post(*path))));
    let mut statuses: Vec<_> = responses.await.iter().map(|sent| sent.status().as_u16()).collect();
    statuses.sort_unstable();
    statuses
}

async fn connect(server: &Postgres) -> PgPool {
    eventually(HANG, "PostgreSQL accepts connections", async || {
        PgPoolOptions::new().acquire_timeout(LONG_TTL).connect(&server.url("postgres")).await
    })
    .await
}

pub(super) struct Bank {
    pub(super) pool: PgPool,
    pub(super) server: Postgres,
}

impl Bank {
    pub(super) async fn start() -> Self {
        let server = Postgres::start();
        let pool = connect(&server).await;
        raw_sql(SCHEMA).execute(&pool).await.unwrap();
        Self { pool, server }
    }

    fn work(&self, check: Check, at_once: usize) -> Spending {
        let in_step = Arc::new(Barrier::new(at_once));
        Spending { check, loads_from: self.pool.clone(), writes_to: self.pool.clone(), in_step }
    }

    pub(super) async fn number(&self, statement: &'static str) -> i64 {
        query_scalar(statement).fetch_one(&self.pool).await.unwrap()
    }

    /// Returns the number of booked requests, and resets the account.
    pub(super) async fn take_booked(&self) -> i64 {
        let booked = self.number("SELECT spent FROM accounts").await;
        query("UPDATE accounts SET spent = 0, fence = 0").execute(&self.pool).await.unwrap();
        booked
    }

    pub(super) async fn blocks(&self, statements: i64) {
        eventually(HANG, "statements wait in the database", async || {
            self.number("SELECT count(*) FROM pg_locks WHERE NOT granted").await == statements
        })
        .await;
    }
}

#[tokio::test]
async fn a_checked_write_keeps_the_slow_commit_of_a_stopped_handler() {
    let bank = Bank::start().await;
    for (check, booked) in [
        (Check::Nothing, 1),
        (Check::FenceOnlyInWrite, 1),
        (Check::Version, 2),
        (Check::VersionInTransaction, 2),
        (Check::Fence, 2),
    ] {
        for (path, status) in
            [("/disconnect/ab", None), ("/timeout/ab", Some(504)), ("/limit/ab", Some(500))]
        {
            // In memory, so that the limit of the lock follows the clock of the test.
            let config = Config::memory().ttl(LONG_TTL).max_ttl(LONG_TTL).build().unwrap();
            let app = instance(Redlock::new(config), bank.work(check, 1));
            let mut stall = bank.pool.begin().await.unwrap();
            query("SELECT pg_advisory_xact_lock(1)").execute(&mut *stall).await.unwrap();

            let request = Request::post(path).body(Body::empty()).unwrap();
            let first = tokio::spawn(app.clone().oneshot(request));
            bank.blocks(1).await;
            if status.is_some() {
                time::pause();
                time::advance(LIMIT).await;
                time::resume();
            } else {
                first.abort(); // as the server does after a disconnect
            }
            let first = time::timeout(HANG, first).await.expect("the handler is stopped");
            assert_eq!(first.ok().map(|response| response.unwrap().status().as_u16()), status);
            if status.is_some() {
                // The commit outlasts the TTL for which a stopped handler keeps its key.
                time::pause();
                time::sleep(LONG_TTL + LIMIT).await;
                time::resume();
            }

            let second = tokio::spawn(send(app, Request::post("/usual/ab")));
            bank.blocks(2).await;
            stall.commit().await.unwrap();
            assert_eq!(second.await.unwrap().status(), 200, "{check:?} {path}");
            assert_eq!(bank.take_booked().await, booked, "{check:?} {path}");
        }
    }
}

#[tokio::test]
async fn a_version_refuses_the_writes_that_two_keys_for_one_row_would_lose() {
    let bank = Bank::start().await;
    let fleet = Fleet::start(1).await;
    for paths in
        [["/usual/ab", "/usual/AB"], ["/usual/ab", "/tenant/ab"], ["/usual/ab", "/permit/ab"]]
    {
        for (check, unbooked) in [(Check::Nothing, 200), (Check::Version, 409)] {
            let statuses = twenty_requests(&fleet, bank.work(check, 2), paths).await;
            assert_eq!(statuses, [[200; 10], [unbooked; 10]].concat(), "{check:?} {paths:?}");
            assert_eq!(bank.take_booked().await, 10, "{check:?} {paths:?}");
        }
    }
}

#[tokio::test]
async fn a_load_for_update_books_every_request_and_leaves_the_version_to_the_write() {
    let bank = Bank::start().await;
    let fleet = Fleet::start(1).await;

    for (check, paths) in [
        (Check::Version, ["/usual/ab"; 2]),
        (Check::VersionInTransaction, ["/usual/ab", "/usual/AB"]),
    ] {
        assert_eq!(twenty_requests(&fleet, bank.work(check, 1), paths).await, [200; 20]);
        assert_eq!(bank.take_booked().await, 20, "{check:?}");
    }
    assert_eq!(bank.number("SELECT version FROM accounts").await, 40);
}

#[tokio::test]
async fn a_load_for_update_fails_on_a_replica() {
    let bank = Bank::start().await;
    let fleet = Fleet::start(1).await;
    let standby = bank.server.start_standby();
    let replica = connect(&standby).await;

    query("SELECT pg_wal_replay_pause()").execute(&replica).await.unwrap();
    for (check, status, booked) in [(Check::Nothing, 200, 1), (Check::Version, 503, 0)] {
        let work = Spending { loads_from: replica.clone(), ..bank.work(check, 1) };
        assert_eq!(twenty_requests(&fleet, work, ["/usual/ab"; 2]).await, [status; 20]);
        assert_eq!(bank.take_booked().await, booked, "{check:?}");
    }
}
