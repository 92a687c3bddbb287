//! How long a statement waits for the probe for a pooler. Only the tests advance the time.

use std::time::Duration;

use redlock_tests::{HANG, Proxy, frozen};
use sqlx::{Connection, PgConnection, PgPool};
use tokio::runtime::Builder;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::advance;
use tower_redlock::idempotency::{RecordStore, SqlRecords};

use super::distance::{OF_PROBE, connected, give_up_at_once, kept_statements, migrated};

const SECOND: Duration = Duration::from_secs(1);

/// The least time by which a timer is certainly over.
const TICK: Duration = Duration::from_millis(2);

/// Like `eventually`, but needs no timer of tokio. `frozen` has the deadline.
async fn until(mut is_true: impl FnMut() -> bool) {
    while !is_true() {
        spawn_blocking(|| std::thread::sleep(Duration::from_millis(1))).await.unwrap();
    }
}

/// Begins the first statement of a new store. The task returns that store, which owns the probe.
fn first_lookup(pool: &PgPool) -> JoinHandle<SqlRecords> {
    let records = SqlRecords::from_pool(pool.clone());
    tokio::spawn(async move {
        records.unfinished(1).await.unwrap();
        records
    })
}

async fn until_the_probe_connects(proxy: &Proxy, pool: &PgPool) {
    until(|| proxy.accepted() == u64::from(pool.size()) + OF_PROBE).await;
}

/// A process may be frozen as soon as it has responded.
#[tokio::test]
async fn a_probe_that_takes_more_than_a_second_has_ended_before_the_first_statement() {
    let (server, proxy) = migrated().await;
    let pool = connected(&proxy, 1).await;
    proxy.delay_handshakes(SECOND);

    let _records = frozen(async {
        let lookup = first_lookup(&pool);
        until_the_probe_connects(&proxy, &pool).await;
        advance(SECOND + TICK).await;
        lookup.await.unwrap()
    })
    .await;

    let open = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction'";
    assert_eq!(server.run(open), "0");
    assert_eq!(kept_statements(&pool).await, 1, "a statement is kept only after the probe");
}

#[tokio::test]
async fn the_wait_for_a_connection_counts_for_the_three_seconds_of_a_statement() {
    let (_server, proxy) = migrated().await;
    let pool = connected(&proxy, 1).await;
    let busy = pool.acquire().await.unwrap();
    proxy.delay_handshakes(HANG);

    let _records = frozen(async {
        let lookup = first_lookup(&pool);
        tokio::task::yield_now().await;
        advance(2 * SECOND).await;
        // The store opens a connection to learn why the pool has none.
        until(|| proxy.accepted() == 2).await;
        drop(busy);
        until(|| proxy.accepted() == 2 + OF_PROBE).await;
        advance(SECOND + TICK).await;
        lookup.await.unwrap()
    })
    .await;

    assert_eq!(kept_statements(&pool).await, 0, "the probe has not ended");
}

#[tokio::test]
async fn a_later_statement_waits_only_until_the_probe_is_three_seconds_old() {
    let (_server, proxy) = migrated().await;
    // The request on the other runtime takes one of the connections with it.
    let pool = connected(&proxy, 2).await;
    let records = SqlRecords::from_pool(pool.clone());
    let never_runs = Builder::new_current_thread().enable_all().build().unwrap();
    let entered = never_runs.enter();
    give_up_at_once(&records);
    drop(entered);

    let answer = frozen(async {
        advance(2 * SECOND).await;
        let (answer, ()) = tokio::join!(biased; records.unfinished(1), advance(SECOND + TICK));
        answer
    })
    .await;
    never_runs.shutdown_background();

    answer.unwrap();
    assert_eq!(kept_statements(&pool).await, 0, "the probe has not ended");
}

#[tokio::test]
async fn only_the_silence_after_the_wait_closes_idle_connections() {
    let (server, proxy) = migrated().await;
    let pool = connected(&proxy, 2).await;
    drop([pool.acquire().await.unwrap(), pool.acquire().await.unwrap()]);
    let mut operator = PgConnection::connect(&server.url("postgres")).await.unwrap();
    let mut vacuum = operator.begin().await.unwrap();
    sqlx::query("LOCK TABLE idempotency_records").execute(&mut *vacuum).await.unwrap();
    let is_blocked = || server.run("SELECT count(*) FROM pg_locks WHERE NOT granted") == "1";
    proxy.delay_handshakes(HANG);

    frozen(async {
        until(|| pool.num_idle() == 2).await;
        let lookup = first_lookup(&pool);
        until_the_probe_connects(&proxy, &pool).await;
        advance(2 * SECOND + TICK).await;
        until(is_blocked).await;

        advance(3 * SECOND).await;
        tokio::task::yield_now().await;
        assert_eq!(pool.num_idle(), 1);

        advance(SECOND + TICK).await;
        until(|| pool.num_idle() == 0).await;
        vacuum.commit().await.unwrap();
        lookup.await.unwrap();
    })
    .await;
}
