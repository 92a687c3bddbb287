//! Services on a network whose kernel drops packets. Each test prints its figures.

mod firewall;

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use axum::{Router, extract::Query, routing::post};
use futures_util::future::join_all;
use http::Request;
use http::request::{Builder, Parts};
use redlock_core::{Config, FencingToken, Key, LockError, Redlock};
use redlock_tests::{
    Fleet, HANG, Postgres, RedisServer, all_vote, assert_printed, eventually, guarded_config,
    provision,
};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tower_redlock::idempotency::{
    Attempt, Entry, Existing, IdempotencyLayer, Record, RecordId, RecordStore, RedisRecords,
    SqlRecords, WriteResult,
};
use tower_redlock::{LockResource, Locked, RedlockLayer, key};

use self::firewall::Firewall;
use crate::support::{Client, Gate, serve};
use crate::{Work, keyed};

type BoxError = Box<dyn Error + Send + Sync>;

const SECOND: Duration = Duration::from_secs(1);

// The recipe begins.
fn app(config: Config) -> Result<Router, LockError> {
    let account = key::path_params(|id: AccountId| format!("account:{}", id.account));
    let lock = RedlockLayer::new(config, account).finish_within(Duration::from_secs(60))?;
    Ok(Router::new().route("/accounts/{account}/redeem", post(redeem).route_layer(lock)))
}
// The recipe ends.

async fn redeem(_: Locked<Query<VoucherId>>) {
    sleep(SECOND).await;
}

#[derive(serde::Deserialize)]
struct AccountId {
    account: u64,
}

#[derive(serde::Deserialize)]
struct VoucherId {
    voucher: u64,
}

impl LockResource for VoucherId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("voucher:{}", self.voucher))
    }
}

fn redemption() -> Builder {
    Request::post(format!("/accounts/{0}/redeem?voucher={0}", fastrand::u64(..)))
}

fn payment() -> Builder {
    keyed(&fastrand::u64(..).to_string())
}

async fn status(service: SocketAddr, request: Builder) -> u16 {
    Client::connect(service).await.send(request, "").await.status().as_u16()
}

/// Sends `count` requests, `rate` in a second or fewer on a slow machine, and counts the 5xx.
async fn refusals(service: SocketAddr, request: fn() -> Builder, count: u32, rate: u32) -> usize {
    let (mut ticks, mut requests) = (interval(SECOND / rate), JoinSet::new());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for _ in 0..count {
        ticks.tick().await;
        requests.spawn(status(service, request()));
    }
    let statuses = requests.join_all().await;
    // A lock that is lost causes a 500.
    assert_eq!(statuses.iter().find(|status| ![200, 201, 500, 503].contains(status)), None);
    statuses.into_iter().filter(|status| *status >= 500).count()
}

#[test]
fn the_readme_has_the_route_that_is_tested() {
    assert_printed(include_str!("../../../../README.md"), include_str!("packet_loss.rs"));
}

#[tokio::test]
#[ignore = "needs nftables and user namespaces: run by .ci/full"]
async fn three_servers_bear_lost_packets_as_well_as_one() {
    let Some(firewall) = Firewall::in_own_network() else { return };
    let start = async |servers| {
        let fleet = Fleet::start(servers).await;
        let config = Config::servers(fleet.urls()).build().unwrap();
        let redlock = Redlock::new(config.clone());
        provision(&redlock).await;
        all_vote(&redlock).await;
        let service = serve(app(config).unwrap()).await;
        eventually(HANG, "a lock", async || status(service, redemption()).await == 200).await;
        (fleet, service)
    };
    for (percent, margin) in [(1, 80), (5, 300)] {
        let (one, three) = tokio::join!(start(1), start(3));
        for server in one.0.iter().chain(three.0.iter()) {
            firewall.lose(server.port(), percent);
        }
        // Both run at once, so that a stall of the machine hits both.
        let (load, began) = (|service| refusals(service, redemption, 2000, 200), Instant::now());
        let (one, three) = tokio::join!(load(one.1), load(three.1));
        eprintln!(
            "{percent} % loss, 2000 requests in {:.0?}: one server fails {one}, three fail {three}",
            began.elapsed()
        );
        assert!(three <= one + margin);
    }
}

async fn postgres_behind(firewall: &Firewall) -> (Postgres, SqlRecords) {
    let (server, listener) = (Postgres::start(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (socket, port) = (server.socket(), listener.local_addr().unwrap().port());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let Ok(mut server) = UnixStream::connect(&socket).await else { continue };
            client.set_nodelay(true).unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    firewall.track_flows(port);
    let url = format!("postgres://redlock@127.0.0.1:{port}/postgres?sslmode=disable");
    let records = eventually(HANG, "PostgreSQL", async || SqlRecords::connect(&url).await).await;
    records.create_table().await.unwrap();
    (server, records)
}

/// Serves payments under the default policy, which shows a leftover attempt as a 409.
async fn payments(work: &Work, records: impl RecordStore) -> (RedisServer, SocketAddr) {
    let server = RedisServer::start().await;
    let redlock = Redlock::new(guarded_config([server.url()]).build().unwrap());
    provision(&redlock).await;
    let once = IdempotencyLayer::new(redlock, records).caller(|_: &Parts| "alice");
    (server, serve(work.app(once)).await)
}

#[tokio::test]
#[ignore = "needs nftables and user namespaces: run by .ci/full"]
async fn payments_go_on_after_a_firewall_has_forgotten_a_whole_pool() {
    let Some(firewall) = Firewall::in_own_network() else { return };
    let (_server, records) = postgres_behind(&firewall).await;
    let (_locks, service) = payments(&Work::ungated(), records.clone()).await;
    firewall.forget_flows_that_ping();
    eventually(HANG, "no connection is left", async || {
        let lookups = (0..10).map(|_| timeout(SECOND, records.unfinished(1)));
        join_all(lookups).await.iter().all(Result::is_err)
    })
    .await;
    firewall.recover();
    let refused = refusals(service, payment, 500, 50).await;
    eprintln!("a forgotten pool: {refused} of the next 500 payments fail");
    assert!(refused < 400);
    // TCP would give these connections up only after a quarter of an hour.
    eventually(HANG, "a payment", async || status(service, payment()).await == 201).await;
}

/// A store whose writes of attempts wait at a gate.
struct Gated<T>(T, Gate);

impl<T: RecordStore> RecordStore for Gated<T> {
    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        self.0.find(id).await
    }

    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.1.pass().await;
        self.0.begin(id, attempt, existing, token).await
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.0.save(id, record, token).await
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        self.0.abort(id, token).await
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        self.0.unfinished(limit).await
    }
}

async fn check_lost_reply(firewall: &Firewall, name: &str, records: impl RecordStore + Clone) {
    // A connection has to prepare the write first, or it would lose the reply to that step.
    let (_locks, warm_up) = payments(&Work::ungated(), records.clone()).await;
    refusals(warm_up, payment, 100, 1000).await;

    let (work, gate) = (Work::ungated(), Gate::default());
    let (_locks, service) = payments(&work, Gated(records, gate.clone())).await;
    let forgets = async {
        gate.entered().await;
        firewall.forget_all_flows();
        gate.open();
    };
    let retries = eventually(HANG, "a final answer", async || {
        Some(status(service, keyed("k")).await).filter(|status| ![423, 503].contains(status))
    });
    let began = Instant::now();
    let (status, ()) = tokio::join!(retries, forgets);
    eprintln!("{name} loses its reply to an attempt: {status} after {:.0?}", began.elapsed());
    assert_eq!((status, work.times()), (201, 1));
}

#[tokio::test]
#[ignore = "needs nftables and user namespaces: run by .ci/full"]
async fn a_payment_succeeds_although_the_reply_of_postgresql_to_its_attempt_is_dropped() {
    let Some(firewall) = Firewall::in_own_network() else { return };
    let (_server, records) = postgres_behind(&firewall).await;
    check_lost_reply(&firewall, "PostgreSQL", records).await;
}

#[tokio::test]
#[ignore = "needs nftables and user namespaces: run by .ci/full"]
async fn a_payment_succeeds_although_the_reply_of_redis_to_its_attempt_is_dropped() {
    let Some(firewall) = Firewall::in_own_network() else { return };
    let server = RedisServer::start().await;
    firewall.track_flows(server.port());
    let connect = async || RedisRecords::connect(&server.url()).await;
    check_lost_reply(&firewall, "Redis", eventually(HANG, "Redis", connect).await).await;
}
