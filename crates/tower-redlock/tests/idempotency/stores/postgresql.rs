//! PostgreSQL after a failover, with strict isolation, and behind a pooler.

use std::assert_matches;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use futures_util::future::join_all;
use http::StatusCode;
use redlock_core::Redlock;
use redlock_tests::{
    HANG, Log, Optional, PgBouncer, Postgres, PostgresAddress, eventually, needs, own_process,
};
use sqlx::PgPool;
use tokio::time::timeout;
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer, PendingRecord};
use tower_redlock::records::{RecordStore, SqlRecords};
use tracing::Level;

use crate::{Work, is_replayed, keyed, send};

/// The number of requests that are sent together, which use all connections of a store.
const TOGETHER: usize = 40;

async fn connect(url: &str) -> PgPool {
    eventually(HANG, "PostgreSQL accepts connections", async || PgPool::connect(url).await).await
}

/// Returns a store with its table.
async fn records(url: &str) -> SqlRecords {
    drop(connect(url).await);
    let records = SqlRecords::connect(url).await.unwrap();
    records.create_table().await.unwrap();
    records
}

fn once(records: &SqlRecords) -> IdempotencyLayer {
    IdempotencyLayer::new(Redlock::in_memory(), records.clone()).shared_between_callers()
}

/// Sends requests with these keys at once. Returns their statuses, and whether they were replayed.
async fn send_together(app: &Router, name: &str) -> Vec<(u16, bool)> {
    let responses = (0..TOGETHER).map(|number| {
        let request = keyed(&format!("{name}-{number}"));
        async move {
            let response = send(app, request, "").await;
            (response.status().as_u16(), is_replayed(&response))
        }
    });
    join_all(responses).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_failover_of_postgresql_requests_are_handled_and_responses_replayed() {
    let old = Postgres::start();
    let address = PostgresAddress::of(&old);
    let work = Work::ungated();
    let app = work.app(once(&records(&address.url("postgres")).await));

    assert_eq!(send_together(&app, "before").await, [(201, false); TOGETHER]);

    let _new = address.fail_over(&old).await;
    assert_eq!(send_together(&app, "after").await, [(201, false); TOGETHER]);
    for name in ["before", "after"] {
        assert_eq!(send_together(&app, name).await, [(201, true); TOGETHER], "{name}");
    }
    assert_eq!(work.times(), 2 * TOGETHER);
}

/// Otherwise a request that another instance has handled since the failover would be handled again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_record_is_looked_up_again_if_its_server_has_become_read_only() {
    let old = Postgres::start();
    let address = PostgresAddress::of(&old);
    let work = Work::ungated();
    let rerun = |records: &SqlRecords| work.app(once(records).safe_to_repeat());
    let app = rerun(&records(&address.url("postgres")).await);

    send(&app, keyed("before"), "").await;
    let new = address.fail_over(&old).await;
    let other = rerun(&records(&new.url("postgres")).await);

    assert!(!is_replayed(&send(&other, keyed("after"), "").await));
    assert!(is_replayed(&send(&app, keyed("after"), "").await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_only_database_replays_responses_and_refuses_new_requests() {
    let server = Postgres::start();
    let work = Work::ungated();
    let app = work.app(once(&records(&server.url("postgres")).await));

    assert_eq!(send(&app, keyed("old"), "").await.status(), StatusCode::CREATED);

    server.set_read_only(true).await;
    assert!(is_replayed(&send(&app, keyed("old"), "").await));
    for _ in 0..3 {
        assert_eq!(send(&app, keyed("new"), "").await.status(), StatusCode::SERVICE_UNAVAILABLE);
    }

    server.set_read_only(false).await;
    let answer = send(&app, keyed("new"), "").await;
    assert_eq!(answer.status(), StatusCode::CREATED);
    assert!(!is_replayed(&answer));
    assert_eq!(work.times(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_is_stored_when_its_database_accepts_writes_again() {
    let server = Postgres::start();
    let work = Work::default();
    let layer = once(&records(&server.url("postgres")).await);
    let app = work.app(layer.clone());
    let detached = layer.detached();
    let first = app.clone();

    let running = tokio::spawn(async move { send(&first, keyed("k"), "").await });
    work.gate.entered().await;
    server.set_read_only(true).await;
    work.gate.open();
    let answer = running.await.unwrap();
    assert_eq!(answer.status(), StatusCode::CREATED);
    assert!(!answer.headers().contains_key(EXPIRES_IN));

    server.set_read_only(false).await;
    detached.finished().await;
    assert!(is_replayed(&send(&app, keyed("k"), "").await));
}

/// As during `VACUUM FULL`. PostgreSQL runs the statement of a closed connection to its end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_that_is_locked_for_long_uses_up_no_connections() {
    let server = Postgres::start();
    let url = server.url("postgres");
    let records = records(&url).await;

    let operator = connect(&url).await;
    let mut vacuum = operator.begin().await.unwrap();
    sqlx::query("LOCK TABLE idempotency_records").execute(&mut *vacuum).await.unwrap();
    for _ in 0..4 {
        let lookups = (0..10).map(|_| timeout(Duration::from_millis(300), records.unfinished(1)));
        assert!(join_all(lookups).await.iter().all(Result::is_err));
    }
    let count = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'";

    // This deadline is the claim: after a minute, the pool would close idle connections anyway.
    eventually(Duration::from_secs(50), "few connections", async || {
        let connections: i64 = sqlx::query_scalar(count).fetch_one(&operator).await.unwrap();
        if connections <= 10 + 2 { Ok(()) } else { Err(connections) }
    })
    .await;
    vacuum.commit().await.unwrap();

    eventually(HANG, "an answer", async || records.unfinished(1).await).await;
}

/// PostgreSQL then refuses statements that have disturbed each other, with the code 40001.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_handled_and_replayed_with_serializable_as_the_default() {
    let server = Postgres::start();
    let url = server.url("postgres") + "&options=-c%20default_transaction_isolation%3Dserializable";
    let work = Work::ungated();
    let app = work.app(once(&records(&url).await));

    for round in 0..10 {
        for replayed in [false, true] {
            let sent = send_together(&app, &round.to_string()).await;
            assert_eq!(sent, [(201, replayed); TOGETHER], "round {round}");
        }
    }
}

/// PostgreSQL scans a small table as a whole. Two deletions then disturb each other, and one gets
/// the code 40001.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_did_nothing_are_handled_again_with_serializable_as_the_default() {
    let server = Postgres::start();
    let url = server.url("postgres") + "&options=-c%20default_transaction_isolation%3Dserializable";
    let is_down = Arc::new(AtomicBool::new(false));
    let handler = {
        let is_down = Arc::clone(&is_down);
        async move |record: PendingRecord| {
            if is_down.load(Ordering::SeqCst) {
                record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response())
            } else {
                StatusCode::CREATED.into_response()
            }
        }
    };
    let app = Router::new().route("/", any(handler)).layer(once(&records(&url).await));

    assert_eq!(send_together(&app, "first").await, [(201, false); TOGETHER]);

    // The server does so by itself after a minute.
    let _ = server.run("ANALYZE idempotency_records");
    for round in 0..5 {
        for (down, status) in [(true, 503), (false, 201)] {
            is_down.store(down, Ordering::SeqCst);
            let sent = send_together(&app, &round.to_string()).await;
            assert_eq!(sent, [(status, false); TOGETHER], "round {round}");
        }
    }
}

/// PostgreSQL ends one of two transactions that wait for each other, with the code 40P01.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_handled_and_replayed_although_deadlocks_end_some_statements() {
    let server = Postgres::start();
    let url = server.url("postgres");
    let app = Work::ungated().app(once(&records(&url).await));
    let deadlocks = sqlx::raw_sql(
        "CREATE SEQUENCE deadlocks;
         CREATE FUNCTION deadlock() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF nextval('deadlocks') % 3 = 1 THEN
             RAISE EXCEPTION 'deadlock detected' USING ERRCODE = '40P01';
           END IF;
           RETURN NEW;
         END $$;
         CREATE TRIGGER deadlock BEFORE INSERT OR UPDATE ON idempotency_records
           FOR EACH ROW EXECUTE FUNCTION deadlock()",
    );

    deadlocks.execute(&connect(&url).await).await.unwrap();
    for key in ["a", "b", "c"] {
        for replayed in [false, true] {
            let answer = send(&app, keyed(key), "").await;
            assert_eq!(answer.status(), 201, "{key}");
            assert_eq!(is_replayed(&answer), replayed, "{key}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_handled_and_replayed_behind_a_pooler_that_loses_prepared_statements() {
    needs(Optional::PgBouncer);
    let server = Postgres::start();
    drop(connect(&server.url("postgres")).await);
    let pooler = PgBouncer::start(&server, "transaction");
    let records = records(&pooler.url("postgres")).await;

    assert!(records.loses_prepared_statements().await.unwrap());

    let app = Work::ungated().app(once(&records));
    for round in 0..5 {
        for replayed in [false, true] {
            let sent = send_together(&app, &round.to_string()).await;
            assert_eq!(sent, [(201, replayed); TOGETHER], "round {round}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pooler_with_sessions_keeps_prepared_statements() {
    needs(Optional::PgBouncer);
    let server = Postgres::start();

    let direct = records(&server.url("postgres")).await;
    assert!(!direct.loses_prepared_statements().await.unwrap());

    let pooler = PgBouncer::start(&server, "session");
    let pooled = records(&pooler.url("postgres")).await;
    assert!(!pooled.loses_prepared_statements().await.unwrap());
}

/// The application prepares no statements, because the pooler would lose them.
async fn charge(
    pool: &PgPool,
    record: &PendingRecord,
) -> Result<Response, Box<dyn Error + Send + Sync>> {
    let mut transaction = pool.begin().await?;
    let charge = sqlx::query("INSERT INTO charges (id) VALUES ($1)").persistent(false);
    charge.bind(record.id().to_string()).execute(&mut *transaction).await?;
    let paid = StatusCode::CREATED.into_response();
    let response = record.save_in(&mut transaction, paid).await?;
    transaction.commit().await?;
    Ok(response)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_are_saved_in_transactions_behind_a_pooler_that_loses_prepared_statements() {
    needs(Optional::PgBouncer);
    let server = Postgres::start();
    let direct = connect(&server.url("postgres")).await;
    let create = sqlx::raw_sql("CREATE TABLE charges (id TEXT PRIMARY KEY)");
    create.execute(&direct).await.unwrap();
    let pooler = PgBouncer::start(&server, "transaction");
    let pool = connect(&pooler.url("postgres")).await;
    let records = SqlRecords::from_pool(pool.clone());
    records.create_table().await.unwrap();
    let handler = async move |record: PendingRecord| charge(&pool, &record).await.unwrap();
    let app = Router::new().route("/", any(handler)).layer(once(&records));

    for round in 0..3 {
        for replayed in [false, true] {
            let sent = send_together(&app, &round.to_string()).await;
            assert_eq!(sent, [(201, replayed); TOGETHER], "round {round}");
        }
    }
}

#[tokio::test]
async fn create_table_warns_of_a_table_in_another_schema_and_creates_no_second_one() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let server = Postgres::start();
    let url = |path: &str| format!("{}&options=-c%20search_path%3D{path}", server.url("postgres"));
    let warnings = || log.lines("outside of the current schema");
    let schemas = || {
        server.run(
            "SELECT string_agg(schemaname, ',' ORDER BY schemaname) FROM pg_tables \
             WHERE tablename = 'idempotency_records'",
        )
    };
    let work = Work::ungated();

    send(&work.app(once(&records(&server.url("postgres")).await)), keyed("k"), "").await;
    let _ = server.run("CREATE SCHEMA billing; CREATE SCHEMA shop");
    // The current schema is the first one that exists.
    for path in ["public", "public,billing", "missing,public", "shop", "shop,public"] {
        records(&url(path)).await;
    }

    assert_eq!(schemas(), "public,shop");
    assert_eq!(warnings(), Vec::<String>::new());

    let shared = records(&url("billing,public")).await;
    assert!(is_replayed(&send(&work.app(once(&shared)), keyed("k"), "").await));
    let names_both = |line: &String| line.contains("public") && line.contains("billing");
    assert_matches!(&*warnings(), [line] if names_both(line), "{}", log.text());
    // A migration of the application may have given the index another name.
    let _ = server.run("ALTER INDEX public.idempotency_records_unfinished RENAME TO unfinished");
    SqlRecords::from_pool(connect(&url("billing,public")).await).create_table().await.unwrap();
    assert_eq!(schemas(), "public,shop");
    assert_eq!(warnings().len(), 2);

    let _ = server.run(&format!("SET search_path = billing, public; {}", SqlRecords::POSTGRES));
    let own = records(&url("billing,public")).await;
    assert!(!is_replayed(&send(&work.app(once(&own)), keyed("k"), "").await));
    assert_eq!(warnings().len(), 2);
}

#[tokio::test]
async fn create_table_works_and_warns_for_a_user_who_cannot_read_the_catalog() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let server = Postgres::start();
    records(&server.url("postgres")).await;
    let _ = server.run(
        "CREATE ROLE app LOGIN; GRANT ALL ON idempotency_records TO app; \
         CREATE SCHEMA billing AUTHORIZATION app; CREATE SCHEMA \"My.Shop\" AUTHORIZATION app; \
         CREATE SCHEMA forbidden; REVOKE SELECT ON pg_class, pg_namespace FROM PUBLIC",
    );
    let url = server.url("postgres").replace("redlock@", "app@");

    for (path, warnings) in [
        ("public", 0),
        ("forbidden,public", 0),
        ("\"My.Shop\"", 0),
        ("billing,forbidden,public,public", 1),
        ("billing,\"My.Shop\",public", 2),
    ] {
        let records = records(&format!("{url}&options=-c%20search_path%3D{path}")).await;
        assert_eq!(send(&Work::ungated().app(once(&records)), keyed("k"), "").await.status(), 201);
        assert_eq!(log.lines("outside of the current schema").len(), warnings, "{path}");
    }

    assert_eq!(log.lines("My.Shop").len(), 1, "{}", log.text());
}
