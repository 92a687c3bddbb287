//! The round trips of a request and of a call of `Once`, and connections that die before or during one of them.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures_util::future::join_all;
use http::request::Parts;
use redlock_core::{Config, FencingToken, Redlock};
use redlock_tests::{HANG, Postgres, RedisServer, eventually, provision};
use sqlx::postgres::PgPoolOptions;
use tokio::net::{TcpStream, UnixStream};
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer};
use tower_redlock::once::Once;
use tower_redlock::records::{
    Attempt, Begun, Existing, Fingerprint, Persistence, RecordId, RecordStore, RedisRecords,
    SqlRecords,
};

use super::network::Network;
use crate::{Work, is_replayed, keyed, send};

async fn redis(network: &Arc<Network>) -> (RedisServer, String) {
    let server = RedisServer::start().await;
    let port = server.port();
    let port = network.relay(move || TcpStream::connect(("127.0.0.1", port))).await;
    (server, format!("redis://127.0.0.1:{port}/"))
}

pub(super) async fn postgres(network: &Arc<Network>) -> (Postgres, String, SqlRecords) {
    let server = Postgres::start();
    let socket = server.socket();
    let port = network.relay(move || UnixStream::connect(socket.clone())).await;
    let url = format!("postgres://redlock@127.0.0.1:{port}/postgres?sslmode=disable");
    let records = eventually(HANG, "PostgreSQL", async || SqlRecords::connect(&url).await).await;
    records.create_table().await.unwrap();
    (server, url, records)
}

async fn locks(url: &str) -> Redlock {
    let config = Config::servers([url]).key_prefix("").server_deadline(Duration::from_secs(4));
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    redlock
}

fn app(work: &Work, redlock: &Redlock, records: impl RecordStore) -> Router {
    work.app(IdempotencyLayer::new(redlock.clone(), records).caller(|_: &Parts| "ann"))
}

async fn pay(app: &Router, key: &str, is_replay: bool) {
    let response = send(app, keyed(key), "").await;
    assert_eq!(response.status(), 201, "{key}");
    assert_eq!(is_replayed(&response), is_replay, "{key}");
    assert!(response.headers().contains_key(EXPIRES_IN), "{key} is stored");
}

/// Returns the round trips of a first request and of its replay. Each is the least of several,
/// because new connections need more.
async fn round_trips(network: &Network, app: &Router) -> [usize; 2] {
    let mut least = [usize::MAX; 2];
    for _ in 0..20 {
        let key = format!("key-{}", fastrand::u64(..));
        for (least, is_replay) in least.iter_mut().zip([false, true]) {
            *least = network.round_trips(pay(app, &key, is_replay)).await.min(*least);
        }
    }
    least
}

#[tokio::test]
async fn a_request_takes_four_round_trips_and_a_replay_one_with_records_in_redis() {
    let network = Arc::default();
    let (_server, url) = redis(&network).await;
    let redlock = locks(&url).await;
    let app = app(
        &Work::ungated(),
        &redlock,
        RedisRecords::from_redlock(&redlock, Persistence::NotRequired).await.unwrap(),
    );
    assert_eq!(round_trips(&network, &app).await, [4, 1]);
}

#[tokio::test]
async fn a_request_takes_four_round_trips_and_a_replay_one_with_records_in_postgresql() {
    let network = Arc::default();
    let (_redis, url) = redis(&network).await;
    let redlock = locks(&url).await;
    let (_server, url, records) = postgres(&network).await;
    let on_pool = |pings| {
        let pool = PgPoolOptions::new().test_before_acquire(pings).connect_lazy(&url);
        SqlRecords::from_pool(pool.unwrap())
    };

    for (records, expected) in
        [(records, [4, 1]), (on_pool(false), [4, 1]), (on_pool(true), [7, 2])]
    {
        let app = app(&Work::ungated(), &redlock, records);
        assert_eq!(round_trips(&network, &app).await, expected);
    }
}

/// Returns the round trips of a new call of `Once` and of its replay. Each is the least of several,
/// because new connections need more.
async fn round_trips_of_calls(
    network: &Network,
    redlock: Redlock,
    records: impl RecordStore,
) -> [usize; 2] {
    let once = Once::new("invoices", redlock, records, Duration::from_hours(1));
    let mut least = [usize::MAX; 2];
    for key in 0..20 {
        // The work of the second call would return another value than the stored one.
        for (least, value) in least.iter_mut().zip([1_u8, 2]) {
            let call = async {
                let returned = once.run(key, (500, "EUR"), |_| async move { Ok(value) }).await;
                assert_eq!(returned.unwrap(), 1, "{key}");
            };
            *least = network.round_trips(call).await.min(*least);
        }
    }
    least
}

#[tokio::test]
async fn a_call_takes_four_round_trips_and_a_replay_one_with_records_in_redis() {
    let network = Arc::default();
    let (_server, url) = redis(&network).await;
    let redlock = locks(&url).await;
    let records = RedisRecords::from_redlock(&redlock, Persistence::NotRequired).await.unwrap();

    let round_trips = round_trips_of_calls(&network, redlock, records).await;

    assert_eq!(round_trips, [4, 1]);
}

#[tokio::test]
async fn a_call_takes_four_round_trips_and_a_replay_one_with_records_in_postgresql() {
    let network = Arc::default();
    let (_redis, url) = redis(&network).await;
    let redlock = locks(&url).await;
    let (_server, _, records) = postgres(&network).await;

    let round_trips = round_trips_of_calls(&network, redlock, records).await;

    assert_eq!(round_trips, [4, 1]);
}

/// Loses the reply to the lookup, to the attempt and to the response, each after the server has
/// done its part.
async fn check_lost_replies(network: &Network, records: impl RecordStore + Clone) {
    let work = Work::ungated();
    let app = app(&work, &Redlock::in_memory(), records.clone());
    pay(&app, "loads-the-script", false).await;
    for call in 1..=3 {
        network.lose_reply_to(call);
        pay(&app, &format!("key-{call}"), false).await;
        assert!(network.has_lost_the_reply());
        pay(&app, &format!("key-{call}"), true).await;
    }
    assert_eq!(work.times(), 4);

    // An equal attempt of another request is not taken for that of the first try.
    let attempt = Attempt::new(Fingerprint::from_bytes([7; 32]), 1, u64::from(u32::MAX));
    let token = |token| Some(FencingToken::new(token));
    for (digit, other, own) in
        [("1", token(1), token(2)), ("2", token(2), token(1)), ("3", None, None)]
    {
        let id: RecordId = digit.repeat(64).parse().unwrap();
        records.begin(&id, attempt, Existing::Keep, other).await.unwrap();
        network.lose_reply_to(1);
        match records.find_or_begin(&id, attempt, own).await {
            Ok(begun) => {
                assert!(own.is_some(), "{begun:?}");
                assert_matches!(begun, Begun::Found(_));
            }
            Err(error) => assert!(own.is_none(), "{error}"),
        }
    }
}

#[tokio::test]
async fn a_lost_reply_of_redis_costs_no_request() {
    let network = Arc::default();
    let (_server, url) = redis(&network).await;
    check_lost_replies(
        &network,
        RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap(),
    )
    .await;
}

#[tokio::test]
async fn a_lost_reply_of_postgresql_costs_no_request() {
    let network = Arc::default();
    let (_server, _, records) = postgres(&network).await;
    check_lost_replies(&network, records).await;
}

#[tokio::test]
async fn idle_connections_that_postgresql_has_closed_cost_no_call() {
    let (server, _, records) = postgres(&Arc::default()).await;
    let others =
        "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
    let close_a_full_pool = async || {
        eventually(HANG, "ten connections", async || {
            join_all((0..30).map(|_| records.unfinished(1))).await;
            server.run(&format!("SELECT count(*) {others}")) == "10"
        })
        .await;
        // The pool pings a connection after its statement, and would notice the end.
        for _ in 0..3 {
            records.unfinished(1).await.unwrap();
        }
        let _ = server.run(&format!("SELECT pg_terminate_backend(pid, 10000) {others}"));
    };
    let id: RecordId = "7".repeat(64).parse().unwrap();
    let attempt = Attempt::new(Fingerprint::from_bytes([7; 32]), 1, u64::from(u32::MAX));

    for token in [Some(FencingToken::new(1)), None] {
        close_a_full_pool().await;
        assert_matches!(records.find_or_begin(&id, attempt, token).await.unwrap(), Begun::Stored);
        close_a_full_pool().await;
        records.abort(&id, token).await.unwrap();
        close_a_full_pool().await;
        assert!(records.find(&id).await.unwrap().is_none());
    }
}

/// Otherwise the layer would leave the attempt of the first try, and the retry would get a 409.
#[tokio::test]
async fn an_attempt_whose_reply_is_lost_is_removed_although_its_second_try_is_refused() {
    let network = Arc::<Network>::default();
    let (server, _, records) = postgres(&network).await;
    let _ = server.run(
        "CREATE SEQUENCE tries;
         CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF nextval('tries') = 2 THEN RAISE EXCEPTION 'full' USING ERRCODE = '53100'; END IF;
           RETURN NEW;
         END $$;
         CREATE TRIGGER refuse BEFORE INSERT ON idempotency_records FOR EACH ROW EXECUTE FUNCTION refuse()",
    );
    let app = app(&Work::ungated(), &Redlock::in_memory(), records);

    network.lose_reply_to(2);

    assert_eq!(send(&app, keyed("key"), "").await.status(), 503);
    pay(&app, "key", false).await;
}
