//! Responses that handlers save in their own database transactions.

use std::sync::Arc;

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use http::{HeaderMap, StatusCode};
use redlock_core::Redlock;
use redlock_tests::HANG;
use sqlx::AnyPool;
use sqlx::any::AnyPoolOptions;
use tokio::sync::Barrier;
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer, PendingRecord, SaveError};
use tower_redlock::records::SqlRecords;

use crate::policy::{Policy, WithPolicy};
use crate::support::text;
use crate::{is_replayed, keyed, send};

const CHARGE: &str = "INSERT INTO charges (id) VALUES ($1)";

/// Charges in a transaction and commits it together with the response.
macro_rules! charge {
    ($pool:expr, $record:expr, $response:expr) => {{
        let mut transaction = $pool.begin().await.unwrap();
        let charge = sqlx::query(CHARGE).bind($record.id().to_string());
        charge.execute(&mut *transaction).await.unwrap();
        let response = $record.save_in(&mut transaction, $response.into_response()).await;
        if response.is_ok() {
            transaction.commit().await.unwrap();
        }
        response
    }};
}

/// Creates the tables and a layer that stores its records in this database.
async fn prepare(pool: &AnyPool) -> IdempotencyLayer {
    sqlx::raw_sql("CREATE TABLE charges (id TEXT NOT NULL)").execute(pool).await.unwrap();
    let records = SqlRecords::new(pool.clone());
    records.create_table().await.unwrap();
    IdempotencyLayer::new(Redlock::in_memory(), records).shared_between_callers()
}

async fn charges(pool: &AnyPool) -> i64 {
    sqlx::query_scalar("SELECT count(*) FROM charges").fetch_one(pool).await.unwrap()
}

/// Sends two requests to a handler that saves its response itself.
async fn is_charged_once(app: Router, pool: &AnyPool) {
    let before = charges(pool).await;
    for replayed in [false, true] {
        let response = send(&app, keyed("k"), "").await;
        assert_eq!(response.status(), StatusCode::CREATED);
        assert_eq!(is_replayed(&response), replayed);
        assert!(response.headers().contains_key(EXPIRES_IN));
        assert_eq!(response.headers()["location"], "/7");
        assert_eq!(text(response).await, "paid");
    }
    assert_eq!(charges(pool).await, before + 1);
}

const PAID: (StatusCode, [(&str, &str); 1], &str) =
    (StatusCode::CREATED, [("location", "/7")], "paid");

#[cfg(feature = "sqlite")]
async fn sqlite_in_memory() -> AnyPool {
    sqlx::any::install_default_drivers();
    let options = AnyPoolOptions::new().max_connections(1).idle_timeout(None).max_lifetime(None);
    options.connect("sqlite::memory:").await.unwrap()
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_response_is_saved_in_a_sqlite_transaction_of_the_handler() {
    sqlx::any::install_default_drivers();
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/app.db?mode=rwc", directory.path().display());
    let any_pool = AnyPoolOptions::new().connect(&url).await.unwrap();
    let sqlite = sqlx::SqlitePool::connect(&url).await.unwrap();
    let layer = prepare(&any_pool).await;
    let pool = any_pool.clone();
    let generic = async move |record: PendingRecord| charge!(pool, record, PAID).unwrap();
    let native = async move |record: PendingRecord| charge!(sqlite, record, PAID).unwrap();
    let app = |path, handler| Router::new().route(path, handler).layer(layer.clone());
    is_charged_once(app("/", any(generic)), &any_pool).await;
    let native = Router::new().nest("/native", app("/", any(native)));

    let first = send(&native, http::Request::post("/native").header("idempotency-key", "k"), "");

    assert_eq!(first.await.status(), StatusCode::CREATED);
    assert_eq!(charges(&any_pool).await, 2);
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_response_is_saved_in_a_postgresql_transaction_of_the_handler() {
    sqlx::any::install_default_drivers();
    let server = redlock_tests::Postgres::start();
    let url = server.url("postgres");
    let any_pool = redlock_tests::eventually(HANG, "PostgreSQL accepts connections", async || {
        AnyPool::connect(&url).await
    })
    .await;
    let postgres = sqlx::PgPool::connect(&url).await.unwrap();
    let layer = prepare(&any_pool).await;
    let native = async move |record: PendingRecord| charge!(postgres, record, PAID).unwrap();
    let app = Router::new().route("/", any(native)).layer(layer.clone().caller(|_: &_| "native"));
    is_charged_once(app, &any_pool).await;
    let pool = any_pool.clone();
    let generic = async move |record: PendingRecord| charge!(pool, record, PAID).unwrap();
    let app = Router::new().route("/", any(generic)).layer(layer);

    is_charged_once(app, &any_pool).await;
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_response_that_is_not_the_saved_one_lets_a_retry_run_only_if_it_is_discarded() {
    for (policy, retried) in [(Policy::Refuse, (409, false)), (Policy::SafeToRepeat, (503, true))] {
        let pool = sqlite_in_memory().await;
        let layer = prepare(&pool).await.with_policy(policy);
        let database = pool.clone();
        let handler = async move |record: PendingRecord, headers: HeaderMap| {
            let failed = || StatusCode::SERVICE_UNAVAILABLE.into_response();
            match headers["ends"].to_str().unwrap() {
                "commit" => charge!(database, record, PAID).unwrap(),
                // The database has committed, and its answer is lost.
                "commit, discard" => {
                    charge!(database, record, PAID).unwrap();
                    record.discard(failed())
                }
                end => {
                    let mut transaction = database.begin().await.unwrap();
                    record.save_in(&mut transaction, failed()).await.unwrap();
                    transaction.rollback().await.unwrap();
                    if end == "rollback" { failed() } else { record.discard(failed()) }
                }
            }
        };
        let app = Router::new().route("/", any(handler)).layer(layer);
        let sends = async |key: &str, ends: &str| {
            let response = send(&app, keyed(key).header("ends", ends), "").await;
            (response.status().as_u16(), is_replayed(&response))
        };

        assert_eq!(sends("a", "rollback").await, (503, false));
        assert_eq!(sends("a", "commit").await, retried, "{policy:?}");
        assert_eq!(sends("b", "rollback, discard").await, (503, false));
        assert_eq!(sends("b", "commit").await, (201, false), "{policy:?}");
        assert_eq!(sends("c", "commit, discard").await, (503, false));
        assert_eq!(sends("c", "commit").await, (201, true), "{policy:?}");
        assert_eq!(charges(&pool).await, 2);
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn one_of_two_handlers_without_a_common_lock_commits_its_transaction() {
    let pool = sqlite_in_memory().await;
    let records = prepare(&pool).await;
    drop(records);
    let together = Arc::new(Barrier::new(2));
    let app = || {
        let database = pool.clone();
        let together = Arc::clone(&together);
        let handler = async move |record: PendingRecord| -> Response {
            together.wait().await;
            match charge!(database, record, PAID) {
                Ok(response) => response,
                Err(SaveError::Superseded) => {
                    record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response())
                }
                Err(error) => panic!("{error}"),
            }
        };
        let layer = IdempotencyLayer::new(Redlock::in_memory(), SqlRecords::new(pool.clone()))
            .shared_between_callers();
        Router::new().route("/", any(handler)).layer(layer.safe_to_repeat())
    };
    let one = app();
    let two = app();
    let (first, second) = tokio::join!(send(&one, keyed("k"), ""), send(&two, keyed("k"), ""));
    let mut statuses = [first.status().as_u16(), second.status().as_u16()];

    statuses.sort_unstable();

    assert_eq!(statuses, [201, 503]);
    assert_eq!(charges(&pool).await, 1);
    for app in [one, two] {
        assert!(is_replayed(&send(&app, keyed("k"), "").await));
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_saved_response_that_is_too_large_is_sent_and_its_duplicates_are_410() {
    let pool = sqlite_in_memory().await;
    let layer = prepare(&pool).await.max_response_body(3);
    let handler = async move |record: PendingRecord| charge!(pool, record, PAID).unwrap();
    let app = Router::new().route("/", any(handler)).layer(layer);
    assert_eq!(text(send(&app, keyed("k"), "").await).await, "paid");
    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::GONE);
}

/// A body that tells its end, but not its size.
#[cfg(feature = "sqlite")]
struct Unsized {
    has_ended: bool,
}

#[cfg(feature = "sqlite")]
impl http_body::Body for Unsized {
    type Data = bytes::Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<http_body::Frame<Self::Data>, Self::Error>>> {
        std::task::Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_body_without_a_size_is_saved_only_if_it_has_ended() {
    for (has_ended, retry) in [(true, 200), (false, 410)] {
        let pool = sqlite_in_memory().await;
        let layer = prepare(&pool).await;
        let pay = async move |record: PendingRecord| {
            charge!(pool, record, axum::body::Body::new(Unsized { has_ended })).unwrap()
        };
        let app = Router::new().route("/", any(pay)).layer(layer);

        send(&app, keyed("k"), "").await;

        assert_eq!(send(&app, keyed("k"), "").await.status(), retry);
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_placeholder_is_saved_without_its_body() {
    let pool = sqlite_in_memory().await;
    let layer = prepare(&pool).await;
    let pay = async move |record: PendingRecord| {
        charge!(pool, record, axum::Extension("declined")).unwrap()
    };
    let app = Router::new().route("/", any(pay)).layer(layer);

    send(&app, keyed("k"), "").await;

    assert_eq!(send(&app, keyed("k"), "").await.status(), StatusCode::GONE);
}
