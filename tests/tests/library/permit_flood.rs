//! Requests that wait for one of many permits take no memory for each of them.

use futures_util::FutureExt;
use redlock_core::{Config, Redlock};
use redlock_tests::{LONG_TTL, own_process};

const PERMITS: u32 = 1_000;
const REQUESTS: usize = 2_000;

/// The resident memory of this process in mebibytes.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

#[tokio::test]
async fn two_thousand_requests_for_a_thousand_permits_take_less_than_32_mebibytes() {
    own_process!();
    let config = Config::memory().ttl(LONG_TTL).max_waiters(REQUESTS);
    let redlock = Redlock::new(config.build().unwrap());
    let permit = || redlock.lock("provider").permits(PERMITS).wait(LONG_TTL);
    let mut held = Vec::new();

    for _ in 0..PERMITS {
        held.push(permit().await.unwrap());
    }
    let before = resident();
    let mut waiting: Vec<_> = (0..REQUESTS).map(|_| permit().into_future()).collect();

    for request in &mut waiting {
        assert!(request.now_or_never().is_none(), "it waits");
    }

    let grown = resident().saturating_sub(before);
    assert!(grown < 32, "{grown} MiB");

    drop(held);
    for request in waiting {
        drop(request.await.unwrap());
    }
}
