//! The default deadline of several servers, in a time that only the test advances.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, LONG_TTL, Proxy, all_answer, in_step_with};
use tokio::time::timeout;

async fn three_servers() -> (Fleet, Vec<Proxy>, Redlock) {
    let fleet = Fleet::start(3).await;
    let proxies = join_all(fleet.iter().map(Proxy::in_front_of)).await;
    let config =
        Config::servers(proxies.iter().map(Proxy::url)).key_prefix("").safety(Safety::Plain);
    // The limit of an attempt follows the TTL and the real clock, which a busy machine would exceed.
    let redlock = Redlock::new(config.ttl(LONG_TTL).max_ttl(LONG_TTL).build().unwrap());
    in_step_with(&fleet, all_answer(&redlock)).await;
    (fleet, proxies, redlock)
}

#[tokio::test]
async fn a_lock_is_granted_although_tcp_has_to_repeat_its_packets() {
    let (fleet, proxies, redlock) = three_servers().await;
    let accepted = || proxies.iter().map(Proxy::accepted).sum::<u64>();

    proxies.iter().for_each(Proxy::hold_open_connections);
    let before = accepted();
    let mut locking = pin!(redlock.try_lock("order").renew(false).into_future());
    let locked = in_step_with(&fleet, async {
        assert!(timeout(Duration::from_millis(250), &mut locking).await.is_err());
        proxies.iter().for_each(Proxy::release);
        locking.await
    });
    let _guard = locked.await.unwrap();

    assert_eq!(accepted(), before);
}
