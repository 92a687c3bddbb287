//! Only the handshake of a connection has the quarantine script. Later calls name it by its hash.

use std::time::Duration;

use redis::{InfoDict, cmd};
use redlock_core::Redlock;
use redlock_tests::{Fleet, HANG, LONG_TTL, RedisServer, eventually, provision};

use super::{provisioned, quarantined, settings};

/// A request without the script has about 500 bytes, and the script has 23,000.
const MOST_BYTES_PER_CALL: u64 = 1_000;

/// The size of the request by which this test reads the statistics.
const OWN_REQUEST: u64 = "*2\r\n$4\r\nINFO\r\n$3\r\nall\r\n".len() as u64;

/// All bytes that a server receives during `work` and `calls` calls of the script, divided by the
/// number of calls. A measurement with a handshake is repeated.
async fn bytes_per_call(server: &RedisServer, calls: u64, work: impl AsyncFn()) -> u64 {
    let connection = server.connection().await;
    let read = async || {
        let info: InfoDict =
            cmd("INFO").arg("all").query_async(&mut connection.clone()).await.unwrap();
        let number = |name| info.get::<u64>(name).unwrap();
        let calls = |command: &str| {
            let stats: String = info.get(&format!("cmdstat_{command}")).unwrap_or_default();
            stats.split(['=', ',']).nth(1).map_or(0, |calls| calls.parse::<u64>().unwrap())
        };
        // A handshake begins with a connection, and ends with `SCRIPT LOAD`. Only the script runs
        // `HMGET`.
        let handshakes = number("total_connections_received") + calls("script|load");
        (number("total_net_input_bytes"), calls("hmget"), handshakes)
    };
    eventually(HANG, "a measurement without a new connection", async || {
        let before = read().await;
        let mut own_bytes = 0;
        work().await;
        let after = eventually(HANG, "calls of the script", async || {
            own_bytes += OWN_REQUEST;
            Some(read().await).filter(|now| now.1 >= before.1 + calls)
        })
        .await;
        (after.2 == before.2).then(|| (after.0 - before.0 - own_bytes) / (after.1 - before.1))
    })
    .await
}

#[tokio::test]
async fn reads_of_the_state_extensions_and_reclaims_do_not_send_the_script() {
    let fleet = Fleet::start(1).await;
    // With this `max_ttl`, the state is read once a second.
    let ttl = Duration::from_secs(12);
    let max_ttl = Duration::from_secs(18);
    let redlock = Redlock::new(settings(&fleet.urls(), max_ttl).ttl(ttl).build().unwrap());
    provision(&redlock).await;
    let guard = redlock.lock("order").renew(false).wait(HANG).await.unwrap();
    // The first extension has to announce its longer lifetime.
    let extend = async || {
        eventually(HANG, "an extension", async || guard.extend(max_ttl).await).await;
    };

    let voting = bytes_per_call(&fleet[0], 3, extend).await;
    fleet[0].run(&["FLUSHALL"]).await;
    quarantined(&redlock).await;
    let quarantined = bytes_per_call(&fleet[0], 10, extend).await;

    assert!(
        voting.max(quarantined) < MOST_BYTES_PER_CALL,
        "open: {voting}, in quarantine: {quarantined}"
    );
}

#[tokio::test]
async fn a_server_that_forgets_the_script_reports_its_state_and_keeps_the_holder() {
    let fleet = Fleet::start(1).await;
    // An idle process reads the state after a tenth of this time.
    let ttl = Duration::from_secs(60);
    let redlock = provisioned(&fleet, ttl).await;

    let guard = redlock.lock("order").wait(HANG).await.unwrap();
    fleet[0].flush_scripts().await;
    redlock.health().await.unwrap();
    redlock.ready().await.unwrap();
    fleet[0].run(&["FLUSHALL"]).await;
    quarantined(&redlock).await;
    fleet[0].flush_scripts().await;
    guard.extend(ttl).await.unwrap();
    assert_eq!(fleet[0].get("order").await.as_deref(), Some(guard.token().as_str()));

    fleet[0].flush_scripts().await;
    eventually(HANG, "an idle connection to send the script again", async || {
        let memory: InfoDict = fleet[0].try_run("INFO memory").await.unwrap();
        memory.get::<u64>("number_of_cached_scripts") > Some(0)
    })
    .await;
}

/// After a restart with its data, the server has to know how long its locks may last.
#[tokio::test]
async fn a_longer_lock_is_announced_to_a_server_that_has_forgotten_the_script() {
    let fleet = Fleet::start(1).await;
    let redlock =
        Redlock::new(settings(&fleet.urls(), LONG_TTL).ttl(LONG_TTL / 6).build().unwrap());
    provision(&redlock).await;

    fleet[0].flush_scripts().await;
    let _guard = redlock.try_lock("order").ttl(LONG_TTL).await.unwrap();
    let longest: u64 = fleet[0].try_run("HGET {redlock}:node longest").await.unwrap();

    assert!(Duration::from_millis(longest) >= LONG_TTL, "{longest}");
}
