//! The store connects again during a stall, and the stalled server finishes that handshake when it
//! wakes. A proxy stands for an address that may lead to another server by then.

use std::time::Duration;

use redlock_tests::{HANG, Proxy, RedisServer, eventually};
use tempfile::NamedTempFile;
use tokio::time::timeout;
use tower_redlock::records::{Persistence, RecordStore, RedisRecords};

use super::{attempt, begin, id, pool, skip};

/// How the store reaches the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    Address,
    HostName,
    Pool,
    Tls,
}

const ROUTES: [Route; 4] = [Route::Address, Route::HostName, Route::Pool, Route::Tls];

/// A store whose address still leads to the old primary.
struct Failover {
    old: RedisServer,
    new: RedisServer,
    address: Proxy,
    records: RedisRecords,
    _authorities: NamedTempFile,
}

impl Failover {
    async fn prepare(route: Route) -> Self {
        let start = async || match route {
            Route::Tls => RedisServer::options().tls_only().start().await,
            _ => RedisServer::start().await,
        };
        let old = start().await;
        let new = start().await;
        let address = Proxy::in_front_of(&old).await;
        let authorities = NamedTempFile::new().unwrap();
        let url = match route {
            Route::Address | Route::Pool => address.url(),
            Route::HostName => format!("redis://localhost:{}", address.port()),
            Route::Tls => {
                std::fs::write(&authorities, [old.ca_pem(), new.ca_pem()].concat()).unwrap();
                format!("{}?ca={}", address.url(), authorities.path().display())
            }
        };
        let records = if route == Route::Pool {
            RedisRecords::new(pool(&url), Persistence::NotRequired).await.unwrap()
        } else {
            RedisRecords::connect(&url, Persistence::NotRequired).await.unwrap()
        };
        Self { old, new, address, records, _authorities: authorities }
    }
}

/// Stores a record on `server`, and stalls that server until the store has begun a new handshake
/// with it. The address then leads to `primary`. Returns whether the store still finds the record.
async fn finds_record_after_stall(
    records: &RedisRecords,
    address: &Proxy,
    server: &RedisServer,
    primary: &RedisServer,
) -> bool {
    begin(records, 1, attempt(1, u64::MAX)).await;
    let id = id(1);

    // On a slow machine, the connection could otherwise be replaced because of its age.
    address.refuse().await;
    address.hold_open_connections();
    let during_stall = async {
        eventually(HANG, "a call to hang", async || address.held_requests() > 0).await;
        server.pause();
        skip(Duration::from_secs(5)).await;
        address.accept().await;
        finds_record_after_handshake(records, address, server, primary).await
    };
    let (_late, found) = tokio::join!(records.find(&id), Box::pin(during_stall));
    found
}

/// Ends the stall of `server` during the store's next handshake.
async fn finds_record_after_handshake(
    records: &RedisRecords,
    address: &Proxy,
    server: &RedisServer,
    primary: &RedisServer,
) -> bool {
    let accepted = address.accepted();
    let end_of_stall = async {
        eventually(HANG, "a handshake", async || address.accepted() > accepted).await;
        address.lead_new_connections_to(&[primary]);
        address.release();
        server.resume();
    };
    let answer = eventually(HANG, "an answer", async || records.find(&id(1)).await);
    let (found, ()) = tokio::join!(answer, end_of_stall);
    found.is_some()
}

#[tokio::test]
async fn a_store_leaves_a_primary_that_was_replaced_during_the_handshake() {
    for route in ROUTES {
        let Failover { old, new, address, records, _authorities } = Failover::prepare(route).await;

        assert!(!finds_record_after_stall(&records, &address, &old, &new).await, "{route:?}");
    }
}

#[tokio::test]
async fn a_store_without_a_connection_takes_a_handshake_that_times_out_for_a_stall() {
    for route in ROUTES {
        let Failover { old, new, address, records, _authorities } = Failover::prepare(route).await;
        begin(&records, 1, attempt(1, u64::MAX)).await;
        // With a prefix, the store gets its own connection, which its first call opens.
        let records = records.key_prefix("");

        old.pause();
        records.find(&id(1)).await.unwrap_err();

        assert!(!finds_record_after_handshake(&records, &address, &old, &new).await, "{route:?}");
    }
}

#[tokio::test]
async fn a_store_returns_to_its_server_after_a_stall_without_a_failover() {
    let server = RedisServer::start().await;
    let address = Proxy::in_front_of(&server).await;
    let records = RedisRecords::connect(&address.url(), Persistence::NotRequired).await.unwrap();

    assert!(finds_record_after_stall(&records, &address, &server, &server).await);
    eventually(HANG, "the other connections to close", async || address.connections() == 1).await;
}

/// The time limit grows after a timeout and shrinks after a success, so the two alternate.
#[tokio::test]
async fn a_store_uses_a_server_whose_handshakes_all_exceed_the_first_time_limit() {
    let server = RedisServer::start().await;
    let address = Proxy::in_front_of(&server).await;
    let records = RedisRecords::connect(&address.url(), Persistence::NotRequired)
        .await
        .unwrap()
        .key_prefix("");

    address.delay_handshakes(Duration::from_millis(4_200));
    let found = eventually(HANG, "an answer", async || records.find(&id(1)).await).await;

    assert!(found.is_none());
}

#[tokio::test]
async fn a_distant_store_gets_ready_although_its_clients_give_up_during_the_handshake() {
    for route in ROUTES {
        let failover = Failover::prepare(route).await;
        // A pool gives up by itself after a second.
        failover.address.delay_handshakes(Duration::from_millis(600));
        failover.address.delay_replies(Duration::from_millis(80));
        // With a prefix, the store gets its own connection, which its first call opens.
        let records = failover.records.key_prefix("");
        let mut requests = 0;

        eventually(HANG, "an answer in time", async || {
            requests += 1;
            timeout(Duration::from_millis(400), records.find(&id(1))).await?
        })
        .await;

        assert!(requests > 1, "{route:?}");
    }
}
