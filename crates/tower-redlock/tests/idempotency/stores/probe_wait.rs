//! How long a statement waits for the probe for a pooler. Only the tests advance the time.

use std::sync::Arc;
use std::time::Duration;

use redlock_tests::{HANG, Postgres, frozen};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection, PgConnection, PgPool};
use tokio::net::UnixStream;
use tokio::runtime::Builder;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking, yield_now};
use tokio::time::advance;
use tower_redlock::records::{RecordStore, SqlRecords};

use super::distance::{give_up_at_once, kept_statements, migrated};
use super::network::Network;

const SECOND: Duration = Duration::from_secs(1);

/// The least time by which a timer is certainly over.
const TICK: Duration = Duration::from_millis(2);

/// A relay that can keep new connections waiting. Unlike a `Proxy`, it needs no timer.
struct Door {
    is_open: watch::Sender<bool>,
    url: String,
}

impl Door {
    async fn in_front_of(server: &Postgres) -> Self {
        let is_open = watch::Sender::new(true);
        let door = is_open.clone();
        let socket = server.socket();
        let connect = move || {
            let mut is_open = door.subscribe();
            let socket = socket.clone();
            async move {
                is_open.wait_for(|is_open| *is_open).await.unwrap();
                UnixStream::connect(socket).await
            }
        };
        let port = Arc::<Network>::default().relay(connect).await;
        let url = format!("postgres://redlock@127.0.0.1:{port}/postgres?sslmode=disable");
        Self { is_open, url }
    }

    /// Returns a pool with one idle connection.
    async fn pool(&self, max_connections: u32) -> PgPool {
        let options = PgPoolOptions::new().max_connections(max_connections);
        let options = options.test_before_acquire(false).acquire_timeout(HANG);
        options.connect(&self.url).await.unwrap()
    }

    fn set_open(&self, is_open: bool) {
        self.is_open.send_replace(is_open);
    }

    fn has_waiting_connection(&self) -> bool {
        self.is_open.receiver_count() > 0
    }
}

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

/// A process may be frozen as soon as it has responded.
#[tokio::test]
async fn a_probe_that_takes_more_than_a_second_has_ended_before_the_first_statement() {
    let (server, _) = migrated().await;
    let door = Door::in_front_of(&server).await;
    let pool = door.pool(1).await;
    door.set_open(false);

    let _records = frozen(async {
        let lookup = first_lookup(&pool);
        until(|| door.has_waiting_connection()).await;
        advance(SECOND + TICK).await;
        door.set_open(true);
        lookup.await.unwrap()
    })
    .await;

    let open = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction'";
    assert_eq!(server.run(open), "0");
    assert_eq!(kept_statements(&pool).await, 1, "a statement is kept only after the probe");
}

#[tokio::test]
async fn the_wait_for_a_connection_counts_for_the_three_seconds_of_a_statement() {
    let (server, _) = migrated().await;
    let door = Door::in_front_of(&server).await;
    let pool = door.pool(1).await;
    let mut busy = pool.acquire().await.unwrap();
    door.set_open(false);

    let _records = frozen(async {
        let lookup = first_lookup(&pool);
        yield_now().await;
        advance(2 * SECOND).await;
        busy.return_to_pool().await;
        until(|| pool.num_idle() == 0).await;
        advance(SECOND + TICK).await;
        lookup.await.unwrap()
    })
    .await;

    assert_eq!(kept_statements(&pool).await, 0, "the probe has not ended");
}

#[tokio::test]
async fn a_later_statement_waits_only_until_the_probe_is_three_seconds_old() {
    let (server, _) = migrated().await;
    let door = Door::in_front_of(&server).await;
    // The request on the other runtime takes one of the connections with it.
    let pool = door.pool(2).await;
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
    let (server, _) = migrated().await;
    let door = Door::in_front_of(&server).await;
    let pool = door.pool(2).await;
    drop([pool.acquire().await.unwrap(), pool.acquire().await.unwrap()]);
    let mut operator = PgConnection::connect(&server.url("postgres")).await.unwrap();
    let mut vacuum = operator.begin().await.unwrap();
    sqlx::query("LOCK TABLE idempotency_records").execute(&mut *vacuum).await.unwrap();
    let is_blocked = || server.run("SELECT count(*) FROM pg_locks WHERE NOT granted") == "1";
    door.set_open(false);

    frozen(async {
        until(|| pool.num_idle() == 2).await;
        let lookup = first_lookup(&pool);
        until(|| door.has_waiting_connection()).await;
        advance(2 * SECOND + TICK).await;
        until(is_blocked).await;

        advance(3 * SECOND).await;
        yield_now().await;
        assert_eq!(pool.num_idle(), 1);

        advance(SECOND + TICK).await;
        until(|| pool.num_idle() == 0).await;
        vacuum.commit().await.unwrap();
        lookup.await.unwrap();
    })
    .await;
}
