//! A request or a reply that is late says nothing about the clock or the age of its server.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlock_core::Redlock;
use redlock_core::config::ConfigBuilder;
use redlock_core::testing::Cluster;
use redlock_tests::{HANG, LONG_TTL, Proxy, RedisServer, eventually, provision};
use tokio::time::sleep;

use super::settings;

/// Waits for late answers, and reads the state of the server rarely.
async fn patient(proxy: &Proxy) -> Redlock {
    let config = settings(&[proxy.url()], LONG_TTL).max_ttl(10 * LONG_TTL).server_deadline(HANG);
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    redlock.lock("first").wait(HANG).await.unwrap().release().await;
    redlock
}

/// After a loss of data, tokens begin at the time on the clock.
#[tokio::test]
async fn a_late_request_for_the_state_puts_no_token_ahead_of_the_clock() {
    let server = RedisServer::start().await;
    let proxy = Proxy::in_front_of(&server).await;
    let redlock = patient(&proxy).await;

    proxy.delay_requests(Duration::from_secs(3));
    // A longer time to live is announced by a request for the state.
    let _late = redlock.lock("long").ttl(2 * LONG_TTL).wait(HANG).await.unwrap();
    proxy.pass();
    let guard = redlock.lock("order").wait(HANG).await.unwrap();
    let token = Duration::from_micros(guard.fencing_token().unwrap().get());
    let ahead = token.saturating_sub(SystemTime::now().duration_since(UNIX_EPOCH).unwrap());

    assert!(ahead < Duration::from_secs(1), "{ahead:?}");
}

/// Otherwise two servers would seem to have run under one name at the same time.
#[tokio::test]
async fn a_vote_that_is_read_long_after_a_restart_begins_no_second_quarantine() {
    let server = RedisServer::options().own_clock().start().await;
    let proxy = Proxy::in_front_of(&server).await;
    let redlock = patient(&proxy).await;

    proxy.delay_replies(Duration::from_secs(6));
    let restart = async {
        eventually(HANG, "the vote", async || server.get("order").await).await;
        // The proxy reads the reply of the server before this one.
        server.run(&["PING"]).await;
        server.restart().await;
        proxy.delay_replies(Duration::ZERO);
    };
    let (_late, ()) = tokio::join!(redlock.try_lock("order").into_future(), restart);
    super::quarantined(&redlock).await;

    assert_eq!(server.try_run::<String>("HGET {redlock}:node why").await.unwrap(), "new");
}

#[tokio::test(start_paused = true)]
async fn a_slow_server_is_not_quarantined_for_its_clock() {
    let cluster = Cluster::new(3);
    let set = |config: ConfigBuilder| {
        config.max_clock_skew(Duration::from_millis(50)).server_deadline(Duration::from_secs(1))
    };
    cluster.server(0).delay(Duration::from_millis(200));
    let redlock = cluster.redlock_with(set).unwrap();

    redlock.try_lock("order").await.unwrap().release().await;
    sleep(Duration::from_secs(5)).await;

    assert!(cluster.server(0).votes());
}
