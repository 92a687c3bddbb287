//! A flood of requests for one key costs neither memory nor commands.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use redlock_core::locks::Released;
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, own_process, provision};
use tokio::task::coop::unconstrained;

/// The resident memory of this process in mebibytes.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

/// Requests beyond `max_waiters` fail at once.
#[tokio::test]
async fn a_flood_of_requests_for_one_key_is_refused_without_load_on_the_servers() {
    own_process!();
    const WAITERS: usize = 1024;
    const FLOOD: usize = 50_000;
    let fleet = Fleet::start(3).await;
    let config = Config::servers(fleet.urls()).key_prefix("").ttl(LONG_TTL).max_ttl(LONG_TTL);
    let redlock = Redlock::new(config.server_deadline(Duration::from_secs(15)).build().unwrap());
    provision(&redlock).await;
    let held = redlock.lock("order").renew(false).await.unwrap();
    let mut waiters: Vec<_> =
        (0..WAITERS).map(|_| redlock.lock("order").wait(LONG_TTL).into_future()).collect();

    for waiter in &mut waiters {
        assert!(waiter.now_or_never().is_none(), "it waits");
    }

    fleet.reset_stats().await;
    let before = resident();
    let is_slow = |_: &usize| {
        let began = Instant::now();
        let refused = unconstrained(redlock.lock("order").wait(HANG).into_future()).now_or_never();
        let error = refused.expect("it is refused at once").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Contended);
        began.elapsed() >= Duration::from_secs(1)
    };

    let slow = (0..FLOOD).filter(is_slow).count();
    // A busy machine may stall during a few of them.
    assert!(slow <= 3, "{slow} of {FLOOD} refusals took longer than a second");

    let grown = resident().saturating_sub(before);
    assert!(grown < 64, "{grown} MiB for {FLOOD} refusals");

    let commands = fleet.commands().await;
    assert!(!commands.contains_key("evalsha"), "the servers received attempts: {commands:?}");

    // Requests in the wait queue are not affected.
    assert_eq!(held.release().await, Released::Released);
    for waiter in waiters {
        assert_eq!(waiter.await.unwrap().release().await, Released::Released);
    }
    fleet.eventually_empty(HANG).await;
}
