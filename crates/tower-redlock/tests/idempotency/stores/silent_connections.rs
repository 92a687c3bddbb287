//! Connections to PostgreSQL that go silent on their way back into the pool.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use futures_util::future::join_all;
use redlock_tests::{HANG, eventually};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use tokio::net::UnixStream;
use tower_redlock::records::{RecordStore, SqlRecords};

use super::network::Network;
use super::round_trips::postgres;

fn one_connection() -> PgPoolOptions {
    PgPoolOptions::new().max_connections(1).test_before_acquire(false).acquire_timeout(HANG)
}

async fn is_idle(pool: &PgPool) {
    eventually(HANG, "an idle connection", async || pool.num_idle() == 1).await;
}

#[tokio::test]
async fn a_connection_that_goes_silent_after_any_answer_is_replaced() {
    let (server, ..) = postgres(&Arc::default()).await;
    let _ = server.run(
        "CREATE FUNCTION answer() RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN
           IF current_setting('test.code') = '00000' THEN RETURN true; END IF;
           RAISE EXCEPTION 'refused' USING ERRCODE = current_setting('test.code');
         END $$;
         ALTER TABLE idempotency_records RENAME TO records;
         CREATE VIEW idempotency_records AS SELECT * FROM records WHERE answer()",
    );
    // A success, a full disk, a deadlock, its repetition in a transaction, a lost prepared
    // statement, and a read-only server.
    let cases =
        [("00000", 1), ("53100", 1), ("40P01", 1), ("40P01", 2), ("26000", 1), ("25006", 1)];
    let check = async |(code, ping): (&str, usize)| {
        let network = Arc::<Network>::default();
        let socket = server.socket();
        let port = network.relay(move || UnixStream::connect(socket.clone())).await;
        let options = format!("sslmode=disable&options=-c%20test.code%3D{code}");
        let url = format!("postgres://redlock@127.0.0.1:{port}/postgres?{options}");
        let pool = one_connection().connect_lazy(&url).unwrap();
        let records = SqlRecords::from_pool(pool.clone());
        network.go_silent_at(ping);
        eventually(HANG, code, async || {
            let was_silent = network.has_gone_silent();
            assert_eq!(records.unfinished(1).await.is_ok(), code == "00000");
            was_silent
        })
        .await;
        pool.acquire().await.unwrap();
    };

    join_all(cases.map(check)).await;
}

#[tokio::test]
async fn a_connection_that_goes_silent_after_an_abandoned_statement_is_replaced() {
    let network = Arc::default();
    let (server, url, _) = postgres(&network).await;
    let pool = one_connection().min_connections(1).connect(&url).await.unwrap();
    let records = SqlRecords::from_pool(pool.clone());
    let operator = PgPool::connect(&server.url("postgres")).await.unwrap();
    let mut vacuum = operator.begin().await.unwrap();
    sqlx::query("LOCK TABLE idempotency_records").execute(&mut *vacuum).await.unwrap();
    let waits = async || server.run("SELECT count(*) FROM pg_locks WHERE NOT granted") == "1";

    tokio::select! {
        answer = records.unfinished(1) => panic!("the table is not locked: {answer:?}"),
        () = eventually(HANG, "the statement waits", waits) => {}
    }
    // The first ping is the store's, which waits for the answer.
    network.go_silent_at(2);
    vacuum.commit().await.unwrap();
    is_idle(&pool).await;

    assert!(network.has_gone_silent());
}

#[tokio::test]
async fn a_connection_that_answers_is_reused_and_passes_the_hook_of_its_pool() {
    static RELEASES: AtomicUsize = AtomicUsize::new(0);
    let (server, url, _) = postgres(&Arc::default()).await;
    let options = one_connection().after_release(|_, _| {
        RELEASES.fetch_add(1, SeqCst);
        Box::pin(async { Ok(true) })
    });
    let pool = options.connect_lazy(&url).unwrap();
    let backend = || sqlx::query_scalar::<_, i32>("SELECT pg_backend_pid()").fetch_one(&pool);
    let first = backend().await.unwrap();
    let records = SqlRecords::from_pool(pool.clone());

    records.unfinished(1).await.unwrap();
    is_idle(&pool).await;
    let _ = server.run("DROP TABLE idempotency_records");
    records.unfinished(1).await.unwrap_err();
    is_idle(&pool).await;

    assert_eq!(RELEASES.load(SeqCst), 3);
    assert_eq!(backend().await.unwrap(), first);
}
