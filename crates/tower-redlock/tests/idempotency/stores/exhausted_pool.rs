//! More statements than the pool of `SqlRecords::connect` has connections, so that each connection
//! passes from one statement to the next.

use std::sync::Arc;

use axum::Router;
use futures_util::FutureExt;
use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_tests::{HANG, Optional, PgBouncer, Postgres, PostgresAddress, eventually, needs};
use sqlx::postgres::PgPoolOptions;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{RecordStore, SqlRecords};

use super::network::Network;
use super::round_trips::postgres;
use crate::{Work, is_replayed, keyed, send};

const STATEMENTS: usize = 300;
const BUYERS: usize = 64;
const PAYMENTS: usize = 3;

const SESSIONS: &str =
    "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";

async fn burst(records: &SqlRecords) {
    for answer in join_all((0..STATEMENTS).map(|_| records.unfinished(1))).await {
        answer.unwrap();
    }
}

async fn connect(url: &str) -> SqlRecords {
    let records = eventually(HANG, "the database", async || SqlRecords::connect(url).await).await;
    records.create_table().await.unwrap();
    records
}

fn app(work: &Work, records: SqlRecords) -> Router {
    work.app(IdempotencyLayer::new(Redlock::in_memory(), records).shared_between_callers())
}

/// Lets all buyers pay at once. Each repeats a refused payment, and then asks for its replay.
async fn rush(app: &Router, round: &str) {
    let buy = async |buyer| {
        for payment in 0..PAYMENTS {
            let key = format!("{round}-{buyer}-{payment}");
            let is_paid = async || send(app, keyed(&key), "").await.status() == 201;
            eventually(HANG, "the payment is made", is_paid).await;
            let is_stored = async || is_replayed(&send(app, keyed(&key), "").await);
            eventually(HANG, "the payment is replayed", is_stored).await;
        }
    };
    join_all((0..BUYERS).map(buy)).await;
}

#[tokio::test]
async fn a_connection_for_which_a_statement_waits_is_not_pinged() {
    let network = Arc::<Network>::default();
    let (_server, _, records) = postgres(&network).await;

    burst(&records).await;

    assert!(network.pings() < STATEMENTS / 10, "{} pings", network.pings());
}

#[tokio::test]
async fn a_pool_of_the_application_runs_its_hook_before_each_statement() {
    let network = Arc::<Network>::default();
    let (server, url, _) = postgres(&network).await;
    let _ = server.run("CREATE SEQUENCE hooks");
    let options = PgPoolOptions::new().max_connections(1).before_acquire(|connection, _| {
        sqlx::query("SELECT nextval('hooks')")
            .execute(connection)
            .map(|ran| Ok(ran.is_ok()))
            .boxed()
    });
    let records = SqlRecords::from_pool(options.connect(&url).await.unwrap());

    join_all((0..20).map(async |_| records.unfinished(1).await.unwrap())).await;

    assert_eq!(server.run("SELECT last_value >= 20 FROM hooks"), "t");
}

#[tokio::test]
async fn statements_that_give_up_take_no_connection_with_them() {
    let server = Postgres::start();
    let records = connect(&server.url("postgres")).await;

    // The first answer drops statements that connect, run, wait, or have just got a connection.
    for _ in 0..20 {
        let statements = (0..40).map(|_| records.unfinished(1).boxed());
        futures_util::future::select_all(statements).await.0.unwrap();
    }

    let pool = PgPoolOptions::new().connect(&server.url("postgres")).await.unwrap();
    let mut blocker = pool.begin().await.unwrap();
    sqlx::query("LOCK idempotency_records").execute(&mut *blocker).await.unwrap();
    let unblock = async {
        let blocked = format!("SELECT count(*) {SESSIONS} AND wait_event_type = 'Lock'");
        eventually(HANG, "ten statements run", async || server.run(&blocked) == "10").await;
        blocker.rollback().await.unwrap();
    };
    tokio::join!(burst(&records), unblock);
}

#[tokio::test]
async fn a_rush_behind_pgbouncer_is_charged_once() {
    needs(Optional::PgBouncer);
    let server = Postgres::start();
    connect(&server.url("postgres")).await;
    let pooler = PgBouncer::start(&server, "transaction");
    let work = Work::ungated();
    let app = app(&work, connect(&pooler.url("postgres")).await);

    rush(&app, "pooled").await;

    assert_eq!(work.times(), BUYERS * PAYMENTS);
    let stored = server.run("SELECT count(*) FROM idempotency_records WHERE status = 201");
    assert_eq!(stored, work.times().to_string());
}

#[tokio::test]
async fn a_rush_follows_a_failover_and_is_charged_once() {
    let old = Postgres::start();
    let address = PostgresAddress::of(&old);
    let work = Work::ungated();
    let app = app(&work, connect(&address.url("postgres")).await);
    rush(&app, "before").await;

    let new = address.fail_over(&old).await;
    tokio::join!(rush(&app, "before"), rush(&app, "after"));

    assert_eq!(work.times(), 2 * BUYERS * PAYMENTS);
    let stored = new.run("SELECT count(*) FROM idempotency_records WHERE status = 201");
    assert_eq!(stored, work.times().to_string());
}

#[tokio::test]
async fn a_rush_whose_connections_are_closed_halfway_is_charged_once() {
    let server = Postgres::start();
    let work = Work::default();
    let app = app(&work, connect(&server.url("postgres")).await);
    let close = async {
        work.gate.entered().await;
        let _ = server.run(&format!("SELECT pg_terminate_backend(pid) {SESSIONS}"));
        work.gate.open();
    };

    tokio::join!(rush(&app, "closed"), close);

    assert_eq!(work.times(), BUYERS * PAYMENTS);
}
