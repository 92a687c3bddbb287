//! The guide's receiver on PostgreSQL, killed before or during its commit.

use std::net::SocketAddr;

use redlock_tests::{Fleet, HANG, Postgres, assert_printed, eventually, provision};
use sqlx::Connection;
use tower_redlock::Config;

use super::{EVENT, signed};
use crate::recipes::process::{Process, address, serve_or_test};
use crate::support::Client;

include!("receiver.rs");

fn is_signed(headers: &HeaderMap, _body: &[u8]) -> bool {
    headers.contains_key("signature")
}

#[test]
fn the_guide_has_the_receiver_that_is_tested() {
    let guide = include_str!("../../../../../../docs/once/webhooks.md");
    assert_printed(guide, include_str!("receiver.rs"));
}

#[tokio::main(flavor = "current_thread")]
async fn serve(app: impl AsyncFnOnce(Redlock, PgPool) -> Result<Router, BoxError>) {
    let redlock = Redlock::new(Config::from_env().unwrap().build().unwrap());
    let database = PgPool::connect(&std::env::var("DATABASE_URL").unwrap()).await.unwrap();
    let app = app(redlock.clone(), database).await.unwrap();
    let listener = tokio::net::TcpListener::bind(address()).await.unwrap();
    tower_redlock::serve(listener, app, redlock).await.unwrap();
}

async fn without_save_in(redlock: Redlock, database: PgPool) -> Result<Router, BoxError> {
    let records = SqlRecords::from_pool(database.clone());
    records.create_table().await?;
    let once = IdempotencyLayer::new(redlock, records).webhooks(EventId::field("id"));
    let handle = async move |Json(event): Json<Event>| {
        let mut transaction = database.begin().await.unwrap();
        credit(&mut transaction, &event).await.unwrap();
        transaction.commit().await.unwrap();
    };
    Ok(Router::new().route("/stripe", post(handle)).route_layer(once))
}

async fn deliver(instance: SocketAddr) -> StatusCode {
    Client::connect(instance).await.send(signed(), EVENT).await.status()
}

/// Kills the receiver while a trigger holds up its credit, delivers the event again, and returns
/// the number of credits. An `IMMEDIATE` trigger holds up the `INSERT`. A `DEFERRED` one holds up
/// the `COMMIT`, which then succeeds after the death of the process.
async fn credits_after_a_kill(trigger: &str) -> String {
    let fleet = Fleet::start(1).await;
    provision(&Redlock::new(Config::servers(fleet.urls()).key_prefix("").build().unwrap())).await;
    let postgres = Postgres::start();
    let url = postgres.url("postgres");
    let connect = async || PgConnection::connect(&url).await;
    let mut holder = eventually(HANG, "PostgreSQL accepts connections", connect).await;
    _ = postgres.run(&format!(
        "CREATE TABLE credits (event TEXT);
         CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER hold AFTER INSERT ON credits
             DEFERRABLE INITIALLY {trigger} FOR EACH ROW EXECUTE FUNCTION hold()"
    ));
    sqlx::query("SELECT pg_advisory_lock(7)").execute(&mut holder).await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let servers = fleet.urls().remove(0);
    let settings = [("REDLOCK_SERVERS", servers.as_str()), ("DATABASE_URL", &url)];
    let killed = Process::start(folder.path(), &settings).await;
    let next = Process::start(folder.path(), &settings).await;

    let instance = killed.address;
    let is_acknowledged = async || deliver(instance).await == 200;
    let waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
    let is_held_up = async || postgres.run(waiting) == "1";
    tokio::select! {
        () = eventually(HANG, "a 200", is_acknowledged) => panic!("the credit was not held up"),
        () = eventually(HANG, "the credit is held up", is_held_up) => drop(killed),
    }
    holder.close().await.unwrap();

    for _redelivery in 0..2 {
        eventually(HANG, "a 200", async || deliver(next.address).await == 200).await;
    }
    postgres.run("SELECT count(*) FROM credits")
}

#[test]
fn a_receiver_that_is_killed_before_or_during_its_commit_credits_once() {
    serve_or_test(|| serve(stripe), async {
        let before = credits_after_a_kill("IMMEDIATE");
        let during = credits_after_a_kill("DEFERRED");

        let (before, during) = tokio::join!(before, during);

        assert_eq!(before, "1");
        assert_eq!(during, "1");
    });
}

#[tokio::test]
async fn an_event_whose_credit_has_failed_is_credited_by_the_next_delivery() {
    let postgres = Postgres::start();
    let connect = async || PgPool::connect(&postgres.url("postgres")).await;
    let database = eventually(HANG, "PostgreSQL accepts connections", connect).await;
    let app = stripe(Redlock::in_memory(), database).await.unwrap();
    let deliver = async || crate::send(&app, signed(), EVENT).await.status();

    assert_eq!(deliver().await, 503, "the table of credits is missing");
    _ = postgres.run("CREATE TABLE credits (event TEXT)");
    for _redelivery in 0..2 {
        eventually(HANG, "a 200", async || deliver().await == 200).await;
    }

    assert_eq!(postgres.run("SELECT count(*) FROM credits"), "1");
}

/// The guide warns of this.
#[test]
fn a_receiver_without_save_in_that_is_killed_during_its_commit_credits_twice() {
    serve_or_test(|| serve(without_save_in), async {
        assert_eq!(credits_after_a_kill("DEFERRED").await, "2");
    });
}
