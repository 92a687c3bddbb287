//! The drivers and the pool of `SqlRecords::connect`, and PostgreSQL when it accepts no connection.

use std::assert_matches;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use redlock_tests::{HANG, Log, Optional, PgBouncer, Postgres, eventually, needs, own_process};
use sqlx::any::{install_default_drivers, install_drivers};
use sqlx::{AnyPool, Connection, PgConnection, PgPool};
use tokio::net::TcpSocket;
use tower_redlock::records::{RecordId, RecordStore, SqlRecords};
use tracing::Level;

#[tokio::test]
async fn a_store_connects_with_the_drivers_that_the_application_has_installed() {
    own_process!();
    install_drivers(&[sqlx::sqlite::any::DRIVER]).unwrap();
    for _ in 0..2 {
        let records = SqlRecords::connect("sqlite::memory:").await.unwrap();
        records.create_table().await.unwrap();
    }
    let error = SqlRecords::connect("postgres://localhost/records").await.unwrap_err().to_string();
    assert!(error.contains("no driver") && error.contains("install_drivers"), "{error}");
}

#[tokio::test]
async fn a_url_with_another_scheme_is_told_the_schemes_that_work() {
    // None of these URLs has a driver, so they end in the parser.
    for url in [
        "postgresql+asyncpg://app:s3cret@db.test/shop",
        "postgres+psycopg2://app:s3cret@db.test/shop",
        "jdbc:postgresql://db.test/shop?password=s3cret",
        "sqlite+aiosqlite:///records.db",
        "sqlite3://records.db",
        "redis://:s3cret@db.test",
        "s3cret:@db.test/shop",
        "host=db.test password=s3cret",
        "records.db",
        "",
    ] {
        let error = SqlRecords::connect(url).await.unwrap_err();

        assert_matches!(error, sqlx::Error::Configuration(_), "{url}: {error}");
        let text = format!("{error} {error:?}");
        assert!(text.contains("postgres://") && text.contains("sqlite://"), "{url}: {text}");
        assert!(!text.contains("feature") && !text.contains("s3cret"), "{url}: {text}");
    }
}

#[tokio::test]
async fn a_store_installs_the_default_drivers_and_the_application_may_install_them_again() {
    own_process!();
    SqlRecords::connect("sqlite::memory:").await.unwrap();
    AnyPool::connect("sqlite::memory:").await.unwrap();
    install_default_drivers();
}

#[tokio::test]
async fn sqlite_in_memory_keeps_its_table_if_calls_are_dropped() {
    let id: RecordId = "7".repeat(64).parse().unwrap();
    for url in ["sqlite::memory:", "sqlite://?mode=memory", "sqlite:file::memory:"] {
        let records = SqlRecords::connect(url).await.unwrap();
        records.create_table().await.unwrap();

        for round in 0..60 {
            drop_after(round % 6, records.find(&id)).await;
            drop_after(round % 5, records.abort(&id, None)).await;

            let found = records.find(&id).await;
            assert!(found.is_ok(), "{url}, round {round}: {found:?}");
        }
    }
}

/// Drops a call after it was woken this many times, as a client's disconnect would.
async fn drop_after(mut wakes: usize, call: impl Future) {
    let mut call = pin!(call);
    let polled = poll_fn(|cx| {
        if call.as_mut().poll(cx).is_ready() || wakes == 0 {
            return Poll::Ready(());
        }
        wakes -= 1;
        Poll::Pending
    });
    polled.await;
}

/// Returns PostgreSQL, and the URL for a user that has no connection left.
async fn at_its_limit() -> (Postgres, String) {
    let postgres = Postgres::start();
    let url = postgres.url("postgres");
    eventually(HANG, "PostgreSQL accepts connections", async || PgConnection::connect(&url).await)
        .await;
    let _ = postgres.run("CREATE ROLE limited LOGIN CONNECTION LIMIT 0");
    let _ = postgres.run(SqlRecords::POSTGRES);
    let _ = postgres.run("GRANT ALL ON idempotency_records TO limited");
    (postgres, url.replace("redlock@", "limited@"))
}

/// Waits until a look for a record fails with this text.
async fn find_fails_with(records: &SqlRecords, text: &str) {
    let id: RecordId = "7".repeat(64).parse().unwrap();
    eventually(HANG, text, async || {
        let error = records.find(&id).await.unwrap_err().to_string();
        if error.contains(text) { Ok(()) } else { Err(error) }
    })
    .await;
}

#[tokio::test]
async fn the_error_of_a_request_names_the_connection_limit_of_postgresql() {
    let (postgres, url) = at_its_limit().await;
    let records = SqlRecords::from_pool(PgPool::connect_lazy(&url).unwrap());
    find_fails_with(&records, "too many connections for role").await;
    let _ = postgres.run("ALTER ROLE limited CONNECTION LIMIT -1");
    let id: RecordId = "7".repeat(64).parse().unwrap();
    eventually(HANG, "an answer", async || records.find(&id).await).await;
}

#[tokio::test]
async fn the_error_of_a_request_says_that_postgresql_does_not_listen() {
    // A port without a listener refuses connections, and no other program can take it.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("postgres://user:s3cret@{}/records", socket.local_addr().unwrap());
    install_default_drivers();
    let records = SqlRecords::new(AnyPool::connect_lazy(&url).unwrap());
    find_fails_with(&records, "start PostgreSQL, or correct its address").await;
}

#[tokio::test]
async fn connecting_logs_the_connection_limit_of_postgresql_and_goes_on_waiting() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let (postgres, url) = at_its_limit().await;
    let raises_the_limit = async {
        eventually(HANG, "a warning", async || !log.lines("`max_connections`").is_empty()).await;
        let _ = postgres.run("ALTER ROLE limited CONNECTION LIMIT -1");
    };
    let (records, ()) = tokio::join!(SqlRecords::connect(&url), raises_the_limit);

    records.unwrap();
}

/// The parameter `host` sends each of these URLs to the socket of the test's own server.
#[tokio::test]
async fn the_error_of_a_refused_url_has_the_reason_and_no_part_of_the_url() {
    let (postgres, url) = at_its_limit().await;
    let (_, socket) = url.split_once('?').unwrap();
    assert!(socket.starts_with("host=/"), "{socket}");
    let connect = async |url: &str| SqlRecords::connect(&format!("{url}&{socket}")).await;

    let _ = postgres.run("CREATE DATABASE \"a:b@c\"");
    connect("postgres:///a:b@c?user=redlock").await.unwrap();
    for (url, reason) in [
        ("postgres://redlock@localhost/s3cret?", "the database does not exist"),
        ("postgres://s3cret:app@localhost/postgres?", "the server has refused the user"),
        ("postgres://redlock@localhost/postgres?options=-c%20s3cret%3D1", "the code 42704"),
        ("postgres://redlock@localhost/postgres?sslmode=s3cret", "the URL is invalid"),
    ] {
        let error = connect(url).await.unwrap_err();

        let text = format!("{error} {error:?}");
        assert!(text.contains(reason), "{text}");
        assert!(!text.contains("s3cret"), "{text}");
    }

    for url in [
        "postgres:app:s3cret@127.0.0.1/shop?user=redlock",
        "postgres:/app:s3cret@127.0.0.1/shop?user=redlock",
        "postgresql:///app:s3cret@127.0.0.1/shop?user=redlock",
        "postgres:////app:s3cret@127.0.0.1/shop?user=redlock",
        "postgres:/app:s3cret?@127.0.0.1/shop&user=redlock",
        "postgres://localhost/app:s3cret@127.0.0.1/shop?user=redlock",
        "postgres://app%3As3cret@localhost/shop?",
        "postgres://app;s3cret@localhost/shop?",
        "postgres://app@s3cret@localhost/shop?",
        "postgres://app@shop@s3cret@localhost/shop?",
        "postgres://redlock@localhost/shop&password=s3cret?",
        "postgres://localhost/shop?user=app:s3cret",
        "postgres://localhost/shop?sslmode=disable?password=s3cret",
    ] {
        let error = connect(url).await.unwrap_err();
        let text = format!("{error} {error:?}");
        assert!(!text.contains("s3cret"), "{url}: {text}");
    }
}

#[tokio::test]
async fn a_pooler_that_refuses_a_search_path_gets_advice_that_keeps_the_path() {
    needs(Optional::PgBouncer);
    let postgres = Postgres::start();
    let pooler = PgBouncer::start(&postgres, "session");
    let url = pooler.url("postgres");
    eventually(HANG, "PgBouncer", async || SqlRecords::connect(&url).await).await;

    let url = format!("{url}&options=-c%20search_path%3Dbilling");
    let error = SqlRecords::connect(&url).await.unwrap_err().to_string();

    assert!(error.contains("can lose its `search_path`"), "{error}");
}
