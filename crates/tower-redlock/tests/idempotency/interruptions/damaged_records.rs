//! The recovery and the warning about overdue requests, beside records that can't be read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redlock_core::Redlock;
use redlock_tests::{Fleet, HANG, Log, Postgres, eventually, own_process};
use sqlx::{AnyPool, AssertSqlSafe};
use tokio::time::{advance, pause, resume};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{
    Attempt, Entry, Existing, Fingerprint, Persistence, RecordId, RecordStore, RedisRecords,
    SqlRecords,
};
use tracing::Instrument;

/// The youngest of the requests, and the only one that the tests do not damage.
const SOUND: u64 = 5;

fn id(number: u64) -> RecordId {
    format!("{number:064x}").parse().unwrap()
}

async fn begin(store: &impl RecordStore, number: u64) {
    let attempt = Attempt::new(Fingerprint::from_bytes([0; 32]), number, 9_999_999_999);
    store.begin(&id(number), attempt, Existing::Keep, None).await.unwrap();
}

async fn damaged_table(url: &str, last_damage: &str) -> (SqlRecords, AnyPool) {
    sqlx::any::install_default_drivers();
    let pool = eventually(HANG, "the database starts", async || AnyPool::connect(url).await).await;
    let store = SqlRecords::connect(url).await.unwrap().keep_expired();
    store.create_table().await.unwrap();
    for (number, damage) in
        (1..).zip(["unfinished_since = -1", "fingerprint = ''", "id = 'x'", last_damage])
    {
        begin(&store, number).await;
        let update = format!("UPDATE idempotency_records SET {damage} WHERE id = '{}'", id(number));
        sqlx::raw_sql(AssertSqlSafe(update)).execute(&pool).await.unwrap();
    }
    begin(&store, SOUND).await;
    (store, pool)
}

async fn damaged_redis(fleet: &Fleet) -> RedisRecords {
    let store = RedisRecords::connect(&fleet.urls()[0], Persistence::NotRequired)
        .await
        .unwrap()
        .key_prefix("")
        .keep_expired();
    for number in [1, 2, 3, SOUND] {
        begin(&store, number).await;
    }
    let server = &fleet[0];
    let key = |number| format!("{{redlock}}:records:{}", id(number));
    server.run(&["HDEL", &key(1), "fingerprint"]).await;
    server.run(&["HSET", &key(2), "version", "99"]).await;
    server.run(&["SET", &key(3), "text"]).await;
    server.run(&["ZADD", "{redlock}:records:unfinished", "4", "no-id"]).await;
    store
}

/// The warnings of the recovery about this number of damaged records.
fn warnings(log: &Log, damaged: usize) -> Vec<String> {
    let mut warnings = log.lines(&format!("damaged={damaged} "));
    warnings.retain(|line| line.contains("recovering"));
    warnings
}

/// Each pass warns once, and then calls the closure for the sound request. On a slow machine that
/// call can time out, so the number of passes is open.
async fn assert_recovered(store: impl RecordStore + Clone, damaged: usize, first: &str) {
    let log = Arc::new(Log::listen(tracing::Level::WARN));
    let warnings_at_calls = Arc::new(Mutex::new(Vec::new()));
    let recovery = IdempotencyLayer::new(Redlock::in_memory(), store.clone()).recovery();
    let run = recovery.clone().run(Duration::ZERO, {
        let log = Arc::clone(&log);
        let warnings_at_calls = Arc::clone(&warnings_at_calls);
        move |recovery, id| {
            warnings_at_calls.lock().push(warnings(&log, damaged).len());
            async move {
                recovery.lock(&id).await?.ok_or("locked")?.complete_with("paid").await.map(drop)
            }
        }
    });
    // The span tells the warning of the recovery from that of the count of overdue requests.
    let task = tokio::spawn(run.instrument(tracing::warn_span!("recovering")));
    eventually(HANG, "the sound request is finished", async || {
        matches!(store.find(&id(SOUND)).await, Ok(Some(Entry::Finished(_))))
    })
    .await;
    task.abort();

    let counts = warnings_at_calls.lock().clone();
    let one_more_in_each_pass: Vec<usize> = (1..=counts.len()).collect();
    assert_eq!(counts, one_more_in_each_pass, "{}", log.text());
    assert!(warnings(&log, damaged).iter().all(|line| line.contains(first)), "{}", log.text());
    // A caller of these must not take a damaged record for a missing one.
    assert!(recovery.unfinished(9).await.is_err());
    assert!(store.find(&id(1)).await.is_err());
}

#[tokio::test]
async fn the_recovery_reports_damaged_records_in_postgresql_and_goes_on() {
    own_process!();
    let server = Postgres::start();
    let (store, _) = damaged_table(&server.url("postgres"), "id = ''").await;
    assert_recovered(store, 4, &id(1).to_string()).await;
}

#[tokio::test]
async fn the_recovery_reaches_a_request_behind_a_whole_list_of_damaged_records_in_sqlite() {
    own_process!();
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/records.db?mode=rwc", folder.path().display());
    let (store, pool) = damaged_table(&url, "id = x'ff00'").await;
    let many = "WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 10000) \
        INSERT INTO idempotency_records SELECT n, x'', 0, x'', x'', x'', 0, 0, 1, 9999999999 FROM numbers";

    sqlx::raw_sql(many).execute(&pool).await.unwrap();

    assert_recovered(store, 10_004, &id(1).to_string()).await;
}

#[tokio::test]
async fn the_recovery_reports_damaged_records_in_redis_and_goes_on() {
    own_process!();
    let fleet = Fleet::start(1).await;
    assert_recovered(damaged_redis(&fleet).await, 4, "no-id").await;
}

async fn assert_overdue(store: impl RecordStore) {
    let log = Log::listen(tracing::Level::WARN);
    for requests in 1..=2 {
        // Real time, because the clock of the runtime jumps. A jump may end a count that is still
        // running.
        let started = Instant::now();
        while log.lines(&format!("requests={requests}")).is_empty() {
            assert!(started.elapsed() < HANG, "no warning about {requests} requests");
            pause();
            advance(Duration::from_secs(61)).await;
            resume();
            // The first lookup starts the count, and the others queue behind its statements.
            for _ in 0..5 {
                _ = store.find(&id(0)).await;
            }
        }
        assert_eq!(log.lines("damaged=4 ").len(), 1, "{}", log.text());
        begin(&store, SOUND + requests).await;
    }
}

#[tokio::test]
async fn overdue_requests_are_logged_beside_damaged_records_in_sql() {
    own_process!();
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/records.db?mode=rwc", folder.path().display());
    assert_overdue(damaged_table(&url, "kept = 'text'").await.0).await;
}

#[tokio::test]
async fn overdue_requests_are_logged_beside_damaged_records_in_redis() {
    own_process!();
    let fleet = Fleet::start(1).await;
    assert_overdue(damaged_redis(&fleet).await).await;
}
