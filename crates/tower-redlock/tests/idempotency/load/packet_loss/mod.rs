//! Services on a network whose kernel drops packets. Each test prints its figures.

mod firewall;
mod late_writes;

use std::net::SocketAddr;
use std::time::Duration;

use axum::routing::{get, post};
use axum::{Router, extract::Query};
use futures_util::future::join_all;
use http::Request;
use http::request::{Builder, Parts};
use redlock_core::{Config, Key, Redlock};
use redlock_tests::{
    Fleet, HANG, Postgres, Proxy, RedisServer, all_vote, eventually, guarded_config, provision,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{Persistence, RecordId, RecordStore, RedisRecords, SqlRecords};
use tower_redlock::{LockResource, Locked, RedlockLayer, key};

use self::firewall::Firewall;
use crate::support::{Client, Gate, serve};
use crate::test_store::{Call, Observed, Observer};
use crate::{Work, keyed};

const SECOND: Duration = Duration::from_secs(1);

include!("../../recipes/locks/app.rs");

async fn redeem(_: Locked<Query<VoucherId>>) {
    sleep(SECOND).await;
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
    let mut ticks = interval(SECOND / rate);
    let mut requests = JoinSet::new();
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

#[tokio::test]
#[ignore = "needs nftables and user namespaces: run by .ci/full"]
async fn three_servers_bear_lost_packets_as_well_as_one() {
    let Some(firewall) = Firewall::in_own_network() else { return };
    let start = async |servers| {
        let fleet = Fleet::start(servers).await;
        let config = Config::servers(fleet.urls()).key_prefix("").build().unwrap();
        let redlock = Redlock::new(config.clone());
        provision(&redlock).await;
        all_vote(&redlock).await;
        let service = serve(app(config)).await;
        eventually(HANG, "a lock", async || status(service, redemption()).await == 200).await;
        (fleet, service)
    };
    for (percent, margin) in [(1, 80), (5, 300)] {
        let (one, three) = tokio::join!(start(1), start(3));
        for server in one.0.iter().chain(three.0.iter()) {
            firewall.lose(server.port(), percent);
        }
        // Both run at once, so that a stall of the machine hits both.
        let load = |service| refusals(service, redemption, 2000, 200);

        let began = Instant::now();
        let (one, three) = tokio::join!(load(one.1), load(three.1));
        eprintln!(
            "{percent} % loss, 2000 requests in {:.0?}: one server fails {one}, three fail {three}",
            began.elapsed()
        );

        assert!(three <= one + margin);
    }
}

async fn postgres_behind(firewall: &Firewall) -> (Postgres, Proxy, SqlRecords) {
    let server = Postgres::start();
    let proxy = Proxy::in_front_of_postgres(&server).await;
    firewall.track_flows(proxy.port());
    let url = proxy.url();
    let records = eventually(HANG, "PostgreSQL", async || SqlRecords::connect(&url).await).await;
    records.create_table().await.unwrap();
    (server, proxy, records)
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
    let (_server, _proxy, records) = postgres_behind(&firewall).await;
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

/// Writes of attempts wait at the gate.
impl Observer for Gate {
    async fn before(&self, call: Call, _: &RecordId) {
        if matches!(call, Call::Begin(_) | Call::FindOrBegin) {
            self.pass().await;
        }
    }
}

async fn check_lost_reply(firewall: &Firewall, name: &str, records: impl RecordStore + Clone) {
    // A connection has to prepare the write first, or it would lose the reply to that step.
    let (_locks, warm_up) = payments(&Work::ungated(), records.clone()).await;
    refusals(warm_up, payment, 100, 1000).await;

    let work = Work::ungated();
    let gate = Gate::default();
    let (_locks, service) =
        payments(&work, Observed { store: records, observer: gate.clone() }).await;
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
    assert_eq!(status, 201);
    assert_eq!(work.times(), 1);
}

#[tokio::test]
#[ignore = "needs nftables and user namespaces: run by .ci/full"]
async fn a_payment_succeeds_although_the_reply_of_postgresql_to_its_attempt_is_dropped() {
    let Some(firewall) = Firewall::in_own_network() else { return };
    let (_server, _proxy, records) = postgres_behind(&firewall).await;
    check_lost_reply(&firewall, "PostgreSQL", records).await;
}

#[tokio::test]
#[ignore = "needs nftables and user namespaces: run by .ci/full"]
async fn a_payment_succeeds_although_the_reply_of_redis_to_its_attempt_is_dropped() {
    let Some(firewall) = Firewall::in_own_network() else { return };
    let server = RedisServer::start().await;
    firewall.track_flows(server.port());
    let connect = async || RedisRecords::connect(&server.url(), Persistence::NotRequired).await;
    check_lost_reply(&firewall, "Redis", eventually(HANG, "Redis", connect).await).await;
}
