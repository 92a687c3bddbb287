//! The replacement of the store's connection. A proxy stands for an address that leads to another
//! server after a failover.

use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_core::config::Server;
use redlock_core::internals::resolve_by;
use redlock_tests::{
    HANG, Log, Proxy, RedisServer, eventually, free_port, own_process, plain_config,
};
use tower_redlock::records::{Persistence, RecordStore, RedisRecords};
use tracing::Level;

use super::{attempt, begin, id, layer, pay, pool, records, skip};
use crate::Work;

/// The age from which a connection of a pool is not used any more.
const MAX_AGE: Duration = Duration::from_secs(3);

/// The same for a connection to the address in a URL.
const MAX_AGE_BY_URL: Duration = Duration::from_secs(15);

/// The host name moves while the old primary still accepts writes. After three seconds, no request
/// uses the old primary.
#[tokio::test]
async fn concurrent_requests_of_an_idle_store_leave_no_record_on_a_cut_off_primary() {
    for has_pool in [true, false] {
        let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
        let name = Proxy::in_front_of(&old).await;
        let work = Work::ungated();
        let store = if has_pool {
            RedisRecords::new(pool(&name.url()), Persistence::NotRequired).await.unwrap()
        } else {
            RedisRecords::connect(&name.url(), Persistence::NotRequired).await.unwrap()
        };
        assert!(store.find(&id(0)).await.unwrap().is_none());
        name.lead_new_connections_to(&[&new]);
        skip(if has_pool { MAX_AGE } else { MAX_AGE_BY_URL }).await;

        let keys = ["a", "b", "c", "d"];
        for (store, replayed) in [(store, false), (records(&new).await, true)] {
            let app = work.app(layer(&store));
            assert_eq!(join_all(keys.map(|key| pay(&app, key))).await, [(201, replayed); 4]);
        }
        assert_eq!(work.times(), 4);
        assert_eq!(old.keys().await, Vec::<String>::new());
    }
}

#[tokio::test]
async fn a_store_on_the_server_of_the_locks_leaves_a_cut_off_primary_within_half_of_max_ttl() {
    let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    let name = Proxy::in_front_of(&old).await;
    let max_ttl = Duration::from_secs(6);
    let config = plain_config([name.url()])
        .server_deadline(max_ttl / 6)
        .ttl(max_ttl)
        .max_ttl(max_ttl)
        .build()
        .unwrap();
    let store =
        RedisRecords::from_redlock(&Redlock::new(config), Persistence::NotRequired).await.unwrap();

    begin(&store, 1, attempt(1, u64::MAX)).await;
    name.lead_new_connections_to(&[&new]);
    skip(max_ttl / 2).await;

    assert!(store.find(&id(1)).await.unwrap().is_none());
}

#[tokio::test]
async fn the_store_waits_for_a_slow_resolver_and_follows_its_host_name_before_the_connection_expires()
 {
    let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    let before = Ipv4Addr::new(127, 0, 0, 2);
    let after = Ipv4Addr::new(127, 0, 0, 3);
    let port = free_port().unwrap();
    let _relays = tokio::join!(
        Proxy::start_at((before, port), old.port()),
        Proxy::start_at((after, port), new.port())
    );
    resolve_by("records.test", move || {
        std::thread::sleep(Duration::from_millis(1300));
        Ok(vec![before.into()])
    });
    let store =
        RedisRecords::connect(&format!("redis://records.test:{port}"), Persistence::NotRequired)
            .await
            .unwrap();

    begin(&store, 1, attempt(1, u64::MAX)).await;
    resolve_by("records.test", move || Ok(vec![after.into()]));

    eventually(HANG, "the new server", async || matches!(store.find(&id(1)).await, Ok(None))).await;
}

/// No connection can be opened while the resolver is down, for example. The log then warns.
#[tokio::test]
async fn the_old_connection_serves_requests_while_no_new_one_can_be_opened() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    let name = Proxy::in_front_of(&old).await;
    let records = RedisRecords::new(pool(&name.url()), Persistence::NotRequired).await.unwrap();
    begin(&records, 1, attempt(1, u64::MAX)).await;
    let is_on_old = async || records.find(&id(1)).await.unwrap().is_some();

    // New connections hang. A call that starts the replacement in time does not wait for its
    // failure.
    new.pause();
    name.lead_new_connections_to(&[&new]);
    skip(Duration::from_secs(2)).await;
    assert!(is_on_old().await);
    let warnings = || log.lines("keeps its old one").len();
    eventually(HANG, "the attempt to fail without a call", async || warnings() == 1).await;
    skip(MAX_AGE).await;
    assert!(is_on_old().await);

    name.refuse().await;
    skip(MAX_AGE).await;
    assert!(is_on_old().await);
    assert_eq!(warnings(), 1, "{}", log.text());

    new.resume();
    name.accept().await;
    skip(2 * MAX_AGE).await;
    assert!(!is_on_old().await);
    drop(records);
    eventually(HANG, "all connections to close", async || name.connections() == 0).await;
}

async fn connections(server: &RedisServer) -> u64 {
    server.command_stats().await.get("hello").copied().unwrap_or_default()
}

#[tokio::test]
async fn busy_and_idle_times_of_a_store_need_no_new_connection() {
    let server = RedisServer::start().await;
    let records = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap();

    begin(&records, 1, attempt(1, u64::MAX)).await;
    let before = connections(&server).await;
    // More calls than the queue and the connection hold.
    for calls in [3000, 1, 1] {
        let found = join_all((0..calls).map(async |n| (n, records.find(&id(n % 2)).await))).await;
        assert!(found.into_iter().all(|(n, entry)| entry.unwrap().is_some() == (n % 2 == 1)));
        skip(MAX_AGE / 2).await;
    }

    assert_eq!(connections(&server).await, before);
}

#[tokio::test]
async fn a_store_outlives_the_runtime_of_its_first_request() {
    let server = RedisServer::start().await;
    for ends in [true, false] {
        let records = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap();
        let clone = records.clone();
        let first = tokio::task::spawn_blocking(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(clone.find(&id(1))).unwrap();
            (!ends).then_some(runtime)
        });
        let stopped = first.await.unwrap();
        eventually(HANG, "an answer", async || {
            let found =
                tokio::time::timeout(Duration::from_millis(500), records.find(&id(1))).await;
            skip(MAX_AGE).await;
            matches!(found, Ok(Ok(None)))
        })
        .await;
        stopped.into_iter().for_each(tokio::runtime::Runtime::shutdown_background);
    }
}

#[tokio::test]
async fn a_silent_connection_is_replaced() {
    let server = RedisServer::start().await;
    let address = Proxy::in_front_of(&server).await;
    let records = RedisRecords::connect(&address.url(), Persistence::NotRequired).await.unwrap();

    begin(&records, 1, attempt(1, u64::MAX)).await;
    address.hold_open_connections();

    // This deadline is the claim: sooner than the two minutes for which a call waits for its reply.
    eventually(Duration::from_secs(60), "a new connection", async || {
        let found = tokio::time::timeout(Duration::from_secs(1), records.find(&id(1))).await;
        matches!(found, Ok(Ok(Some(_))))
    })
    .await;
}

#[tokio::test]
async fn a_connection_that_was_silent_gets_no_call_while_its_address_leads_to_no_server() {
    for has_pool in [false, true] {
        let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
        let address = Proxy::in_front_of(&old).await;
        let records = if has_pool {
            RedisRecords::new(pool(&address.url()), Persistence::NotRequired).await.unwrap()
        } else {
            RedisRecords::connect(&address.url(), Persistence::NotRequired).await.unwrap()
        };
        begin(&records, 1, attempt(1, u64::MAX)).await;
        let id = id(1);

        // On a slow machine, the connection could otherwise be replaced because of its age.
        address.refuse().await;
        address.hold_open_connections();
        let stall = async {
            eventually(HANG, "a call to hang", async || address.held_requests() > 0).await;
            // The store's task also looks at the connection once a second. These two steps put
            // such a look just before the end of the four seconds.
            skip(Duration::from_millis(3_700)).await;
            skip(Duration::from_millis(400)).await;
            address.release();
        };
        let (_late, ()) = tokio::join!(records.find(&id), stall);
        let without_server = records.find(&id).await;

        assert!(without_server.is_err(), "the call went to the old primary; pool: {has_pool}");

        address.lead_new_connections_to(&[&new]);
        address.accept().await;
        let found = eventually(HANG, "an answer", async || records.find(&id).await).await;
        assert!(found.is_none());
    }
}

#[tokio::test]
async fn a_store_does_not_return_to_a_primary_that_was_replaced_during_its_stall() {
    let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    let address = Proxy::in_front_of(&old).await;
    let records = RedisRecords::connect(&address.url(), Persistence::NotRequired).await.unwrap();
    begin(&records, 1, attempt(1, u64::MAX)).await;

    address.hold_open_connections();
    let stall = async {
        eventually(HANG, "a call to hang", async || address.held_requests() > 0).await;
        skip(Duration::from_secs(5)).await;
        address.lead_new_connections_to(&[&new]);
        address.release();
    };
    let id = id(1);
    let (late, ()) = tokio::join!(records.find(&id), stall);
    drop(late);
    assert!(records.find(&id).await.unwrap().is_none());
}

/// The attempt that began during the stall still waits for the old primary when the stall ends.
#[tokio::test]
async fn a_call_that_waited_during_a_stall_goes_to_the_new_primary() {
    let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    let address = Proxy::in_front_of(&old).await;
    let records = RedisRecords::connect(&address.url(), Persistence::NotRequired).await.unwrap();
    begin(&records, 1, attempt(1, u64::MAX)).await;
    let id = id(1);

    address.hold_open_connections();
    address.delay_handshakes(HANG);
    let during_stall = async {
        eventually(HANG, "a call to hang", async || address.held_requests() > 0).await;
        skip(Duration::from_secs(5)).await;
        let accepted = address.accepted();
        let failover = async {
            eventually(HANG, "an attempt to connect", async || address.accepted() > accepted).await;
            skip(Duration::from_millis(2_100)).await;
            address.lead_new_connections_to(&[&new]);
            address.pass();
        };
        tokio::join!(records.find(&id), failover).0
    };
    let (_late, waiting) = tokio::join!(records.find(&id), during_stall);

    assert!(!matches!(waiting, Ok(Some(_))), "the call was sent to the old primary");
}

#[tokio::test]
async fn a_closed_connection_is_replaced_although_the_server_refuses_tls_sessions() {
    let options = RedisServer::options()
        .tls_and_plain()
        .config("tls-protocols", "TLSv1.2")
        .config("tls-session-caching", "no")
        .config("tls-auth-clients", "optional");
    let server = options.start().await;
    let trusting = Server::from(server.tls_url()).tls_ca(server.ca_pem());
    let redlock = Redlock::new(plain_config([trusting]).build().unwrap());
    let records = RedisRecords::from_redlock(&redlock, Persistence::NotRequired).await.unwrap();
    let answers = async || records.find(&id(1)).await.map(drop);
    eventually(HANG, "the first connection", answers).await;

    server.run(&["CLIENT", "KILL", "TYPE", "normal"]).await;

    eventually(HANG, "a new connection", answers).await;
}
