//! The first requests to a distant PostgreSQL whose table comes from a migration, and the life of
//! the probe for a pooler.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures_util::FutureExt;
use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_tests::{HANG, Optional, PgBouncer, Postgres, Proxy, eventually, needs};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection, PgConnection, PgPool};
use tokio::net::UnixStream;
use tokio::runtime::Builder;
use tokio::time::timeout;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{RecordStore, SqlRecords};

use super::network::Network;
use crate::{Work, keyed, send};

/// The connections that one probe opens.
pub(super) const OF_PROBE: u64 = 2;

/// Returns a server with the table, and a proxy in front of it.
pub(super) async fn migrated() -> (Postgres, Proxy) {
    let server = Postgres::start();
    let url = server.url("postgres");
    eventually(HANG, "PostgreSQL", async || PgConnection::connect(&url).await).await;
    let _ = server.run(SqlRecords::POSTGRES);
    let proxy = Proxy::in_front_of_postgres(&server).await;
    (server, proxy)
}

/// Returns a pooler, a proxy in front of it, and the URL that leads through both.
pub(super) async fn pooled(server: &Postgres, pool_mode: &str) -> (PgBouncer, Proxy, String) {
    let pooler = PgBouncer::start(server, pool_mode);
    let url = pooler.url("postgres");
    eventually(HANG, "the pooler", async || PgConnection::connect(&url).await).await;
    let socket = pooler.socket();
    let network = Arc::<Network>::default();
    let port = network.relay(move || UnixStream::connect(socket.clone())).await;
    let proxy = Proxy::start(port).await;
    let url = format!("postgres://redlock@127.0.0.1:{}/postgres?sslmode=disable", proxy.port());
    (pooler, proxy, url)
}

fn move_away(proxy: &Proxy, round_trip: Duration) {
    proxy.delay_replies(round_trip);
    // A real connection also needs round trips for TCP and for its password.
    proxy.delay_handshakes(3 * round_trip);
}

fn app(records: SqlRecords) -> Router {
    Work::ungated()
        .app(IdempotencyLayer::new(Redlock::in_memory(), records).shared_between_callers())
}

/// Sends new payments, each of which is dropped after `patience`, until one succeeds.
async fn pay_until_success(app: &Router, patience: Duration) {
    eventually(HANG, "a payment", async || {
        let request = keyed(&format!("key-{}", fastrand::u64(..)));
        match timeout(patience, send(app, request, "")).await {
            Ok(response) if response.status() == 201 => Ok(()),
            Ok(response) => Err(response.status().to_string()),
            Err(elapsed) => Err(elapsed.to_string()),
        }
    })
    .await;
}

/// Returns a pool with one idle connection, which a request gets without waiting.
pub(super) async fn connected(proxy: &Proxy, max_connections: u32) -> PgPool {
    let options = PgPoolOptions::new().max_connections(max_connections);
    let options = options.test_before_acquire(false).acquire_timeout(HANG);
    options.connect(&proxy.url()).await.unwrap()
}

/// Drops a request right after it has begun the probe.
pub(super) fn give_up_at_once(records: &SqlRecords) {
    assert!(records.unfinished(1).now_or_never().is_none());
}

/// Counts the prepared statements of the pool's only free connection.
pub(super) async fn kept_statements(pool: &PgPool) -> usize {
    pool.acquire().await.unwrap().cached_statements_size()
}

#[tokio::test]
async fn a_distant_store_gets_ready_although_its_clients_give_up() {
    let (_server, proxy) = migrated().await;
    move_away(&proxy, Duration::from_millis(80));
    let app = app(SqlRecords::connect(&proxy.url()).await.unwrap());

    pay_until_success(&app, Duration::from_secs(2)).await;
}

#[tokio::test]
async fn a_distant_store_gets_ready_although_its_probe_outlasts_the_deadline_of_a_lookup() {
    let (_server, proxy) = migrated().await;
    move_away(&proxy, Duration::from_millis(200));
    let app = app(SqlRecords::from_pool(PgPool::connect_lazy(&proxy.url()).unwrap()));

    pay_until_success(&app, HANG).await;
}

#[tokio::test]
async fn the_probe_outlives_its_request_and_runs_once_for_all_clones() {
    let (_server, proxy) = migrated().await;
    let pool = connected(&proxy, 1).await;
    let records = SqlRecords::from_pool(pool.clone());

    give_up_at_once(&records.clone());
    eventually(HANG, "the probe", async || proxy.accepted() == 1 + OF_PROBE).await;
    eventually(HANG, "an idle connection", async || pool.num_idle() == 1).await;

    assert!(!records.loses_prepared_statements().await.unwrap());
    assert_eq!(proxy.accepted(), 1 + OF_PROBE);
}

#[tokio::test]
async fn the_probe_ends_with_its_store() {
    let (_server, proxy) = migrated().await;
    let pool = connected(&proxy, 1).await;

    give_up_at_once(&SqlRecords::from_pool(pool.clone()));
    eventually(HANG, "an idle connection", async || pool.num_idle() == 1).await;

    // The first probe would have connected before a later one has ended.
    assert!(!SqlRecords::from_pool(pool).loses_prepared_statements().await.unwrap());
    assert_eq!(proxy.accepted(), 1 + OF_PROBE);
}

#[tokio::test]
async fn the_probe_waits_until_the_pool_has_connected() {
    let (_server, proxy) = migrated().await;
    let records = SqlRecords::from_pool(PgPool::connect_lazy(&proxy.url()).unwrap());

    proxy.refuse().await;
    timeout(Duration::from_millis(300), records.unfinished(1)).await.unwrap_err();
    proxy.accept().await;

    assert!(!records.loses_prepared_statements().await.unwrap());
    assert!(proxy.accepted() > OF_PROBE, "{}", proxy.accepted());
}

#[tokio::test]
async fn no_statement_is_kept_until_a_probe_ends_and_a_probe_whose_runtime_ends_begins_again() {
    let (_server, proxy) = migrated().await;
    // The request on the other runtime takes one of the connections with it.
    let pool = connected(&proxy, 2).await;
    let records = SqlRecords::from_pool(pool.clone());
    let never_runs = Builder::new_current_thread().enable_all().build().unwrap();
    let entered = never_runs.enter();
    give_up_at_once(&records);
    drop(entered);

    let answer = records.unfinished(1).await;
    let kept = kept_statements(&pool).await;
    let before = proxy.accepted();
    never_runs.shutdown_background();
    answer.unwrap();
    assert_eq!(kept, 0);

    eventually(HANG, "a kept statement", async || {
        records.unfinished(1).await.unwrap();
        kept_statements(&pool).await == 1
    })
    .await;
    assert!(proxy.accepted() >= before + OF_PROBE, "{}", proxy.accepted());
}

#[tokio::test]
async fn a_probe_whose_runtime_runs_no_tasks_is_replaced() {
    let (_server, proxy) = migrated().await;
    let records = SqlRecords::from_pool(connected(&proxy, 2).await);
    let never_runs = Builder::new_current_thread().enable_all().build().unwrap();
    let entered = never_runs.enter();
    give_up_at_once(&records);
    drop(entered);

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(31)).await;
    tokio::time::resume();
    let loses = records.loses_prepared_statements().await;
    never_runs.shutdown_background();

    assert!(!loses.unwrap());
    assert!(proxy.accepted() >= 2 + OF_PROBE, "{}", proxy.accepted());
}

/// The process may be frozen between its requests, or call `block_on` for each of them.
#[tokio::test]
async fn a_probe_that_was_suspended_beyond_its_deadline_begins_again() {
    needs(Optional::PgBouncer);
    let (server, _) = migrated().await;
    let (_pooler, proxy, url) = pooled(&server, "transaction").await;
    let options = PgPoolOptions::new().test_before_acquire(false).acquire_timeout(HANG);
    let records = SqlRecords::from_pool(options.connect(&url).await.unwrap());
    proxy.delay_handshakes(HANG);
    give_up_at_once(&records);
    eventually(HANG, "the probe", async || proxy.accepted() > OF_PROBE).await;
    proxy.delay_handshakes(Duration::ZERO);

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(10)).await;
    tokio::time::resume();

    assert!(records.loses_prepared_statements().await.unwrap());
}

#[tokio::test]
async fn a_probe_whose_connections_the_server_ends_begins_again_twice_and_reports_no_pooler() {
    let (server, proxy) = migrated().await;
    let records = SqlRecords::from_pool(connected(&proxy, 1).await);
    // The limit applies only to later connections, which are those of the probe.
    let _ = server.run("ALTER ROLE redlock SET idle_in_transaction_session_timeout = '1ms'");
    proxy.delay_replies(Duration::from_millis(50));

    let loses = records.loses_prepared_statements().await;

    assert!(!loses.unwrap());
    assert_eq!(proxy.accepted(), 1 + 3 * OF_PROBE);
}

#[tokio::test]
async fn an_error_on_a_connection_that_still_answers_proves_a_pooler_at_once() {
    needs(Optional::PgBouncer);
    let (server, _) = migrated().await;
    let (_pooler, proxy, url) = pooled(&server, "transaction").await;
    let options = PgPoolOptions::new().max_connections(1).test_before_acquire(false);
    let pool = options.connect(&url).await.unwrap();

    let loses = SqlRecords::from_pool(pool).loses_prepared_statements().await;

    assert!(loses.unwrap());
    assert_eq!(proxy.accepted(), 1 + OF_PROBE);
}

#[tokio::test]
async fn the_first_request_after_create_table_keeps_its_statement() {
    let (_server, proxy) = migrated().await;
    let pool = connected(&proxy, 1).await;
    let records = SqlRecords::from_pool(pool.clone());
    move_away(&proxy, Duration::from_millis(80));

    records.create_table().await.unwrap();
    let before = kept_statements(&pool).await;
    records.unfinished(1).await.unwrap();

    assert_eq!(kept_statements(&pool).await, before + 1);
}

#[tokio::test]
async fn a_distant_pooler_that_loses_prepared_statements_is_found_and_fails_no_request() {
    needs(Optional::PgBouncer);
    let (server, _) = migrated().await;
    let (_pooler, proxy, url) = pooled(&server, "transaction").await;
    move_away(&proxy, Duration::from_millis(80));
    let records = SqlRecords::connect(&url).await.unwrap();

    let requests = join_all((0..4).map(|_| records.unfinished(1)));
    let (answers, loses) = tokio::join!(requests, records.loses_prepared_statements());

    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    assert!(loses.unwrap());
}

/// Such a pooler closes a connection that begins a transaction.
#[tokio::test]
async fn a_store_creates_its_table_behind_a_distant_pooler_that_forbids_transactions() {
    needs(Optional::PgBouncer);
    let (server, _) = migrated().await;
    let _ = server.run("DROP TABLE idempotency_records");
    let (_pooler, proxy, url) = pooled(&server, "statement").await;
    move_away(&proxy, Duration::from_millis(80));
    let pool = PgPoolOptions::new().max_connections(1).connect_lazy(&url).unwrap();

    SqlRecords::from_pool(pool).create_table().await.unwrap();

    assert_eq!(server.run("SELECT count(*) FROM idempotency_records"), "0");
}

#[tokio::test]
async fn a_first_deletion_works_behind_a_distant_pooler_that_forbids_transactions() {
    needs(Optional::PgBouncer);
    let (server, _) = migrated().await;
    let (_pooler, proxy, url) = pooled(&server, "statement").await;
    move_away(&proxy, Duration::from_millis(80));
    let pool = PgPoolOptions::new().max_connections(1).connect_lazy(&url).unwrap();

    let deleted = SqlRecords::from_pool(pool).delete_expired().await;

    assert_eq!(deleted.unwrap(), 0);
}
