//! The state of a lease is reported in time, despite failures of servers, network and process.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::locks::{LeaseState, LostReason};
use redlock_core::status::Provisioned;
use redlock_core::{ErrorKind, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, Proxy, clean_command, eventually, provision};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::timeout;

use super::{provisioned, settings};

/// So long that even a busy machine reports the jeopardy of a lease before its loss.
const TTL: Duration = Duration::from_secs(15);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_in_jeopardy_until_a_majority_renews_it() {
    let fleet = Fleet::start(3).await;
    let redlock = provisioned(&fleet, TTL).await;

    let guard = redlock.lock("order").await.unwrap();
    assert_eq!(guard.state(), LeaseState::Held);

    fleet.pause(0);
    fleet.pause(1);
    let seen = timeout(HANG, guard.changed(LeaseState::Held)).await.unwrap();
    assert_eq!(seen, LeaseState::Jeopardy, "the jeopardy is reported before the loss");
    assert!(guard.ensure(Duration::from_millis(1)).is_ok(), "it is still valid");

    fleet.resume(0);
    fleet.resume(1);
    let seen = timeout(HANG, guard.changed(LeaseState::Jeopardy)).await.unwrap();
    assert_eq!(seen, LeaseState::Held);

    let lease = guard.lease().clone();
    guard.release().await;
    assert_eq!(lease.state(), LeaseState::Released);
    assert_eq!(lease.ensure(Duration::ZERO).unwrap_err().kind(), ErrorKind::Lost);
}

/// Connections are neither reset nor refused: the network drops all packets.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loss_is_announced_before_the_keys_expire_when_packets_are_dropped() {
    let fleet = Fleet::start(3).await;
    let proxies = join_all(fleet.iter().map(Proxy::in_front_of)).await;
    let urls: Vec<String> = proxies.iter().map(Proxy::url).collect();
    // The margin is larger than any rounding of the servers.
    let redlock = Redlock::new(settings(&urls, TTL).drift_factor(0.3).build().unwrap());

    assert_eq!(provision(&redlock).await, Provisioned::New);

    let guard = redlock.lock("order").await.unwrap();
    for proxy in &proxies {
        proxy.blackhole();
    }

    // The lease ends before the keys do. `library/virtual_time.rs` asserts that the report comes at
    // that end.
    let left = join_all(fleet.iter().map(|server| server.pttl("order"))).await;
    let remaining = guard.remaining();

    let outlast = left.iter().filter(|left| left.unwrap_or_default() >= remaining);
    assert!(outlast.count() >= 2, "{remaining:?} of the lease, {left:?} of the keys");
    assert_eq!(timeout(HANG, guard.lost()).await.unwrap(), LostReason::Expired);
    assert!(guard.remaining().is_zero());
}

/// Otherwise a shorter extension that arrives late could cut off a longer one that was confirmed.
#[tokio::test]
async fn a_shorter_extension_shortens_the_lease_but_not_the_key() {
    let fleet = Fleet::start(3).await;
    let redlock = provisioned(&fleet, LONG_TTL).await;
    let guard = redlock.lock("order").await.unwrap();
    let validity = guard.extend(LONG_TTL / 4).await.unwrap();

    assert!(validity < LONG_TTL / 4);
    assert!(guard.remaining() < LONG_TTL / 4);

    for server in &fleet {
        let left = eventually(HANG, "the key", async || server.pttl("order").await).await;
        assert!(left > LONG_TTL / 2, "{left:?}");
    }
    assert!(guard.extend(LONG_TTL).await.unwrap() > LONG_TTL / 2);
}

#[tokio::test]
async fn ensure_reports_the_remaining_and_the_required_time() {
    let fleet = Fleet::start(1).await;
    let redlock = provisioned(&fleet, LONG_TTL).await;

    let guard = redlock.lock("order").await.unwrap();
    guard.ensure(LONG_TTL / 2).unwrap();
    let error = guard.ensure(2 * LONG_TTL).unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Expired);
    assert!(error.to_string().contains("and 6000.0s are needed"), "{error}");
    assert!(error.to_string().contains("set a longer `ttl`"), "{error}");

    let within_ttl = guard.ensure(LONG_TTL.saturating_sub(Duration::from_millis(1))).unwrap_err();
    assert!(!within_ttl.to_string().contains("`ttl`"), "{within_ttl}");
}

/// The process is suspended between two polls for longer than the lease lasts, so no timer and no
/// task of the library has run.
#[tokio::test]
async fn a_suspended_process_notices_the_loss_at_its_first_poll() {
    let fleet = Fleet::start(3).await;
    let mut holder = clean_command(env!("CARGO_BIN_EXE_contender"))
        .arg("stopped")
        .args(fleet.urls())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(holder.stdout.take().unwrap()).lines();

    assert_eq!(lines.next().unwrap().unwrap(), "held, lost: not yet");

    let pid = Pid::from_raw(holder.id().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    fleet.eventually_empty(HANG).await;

    kill_process(pid, Signal::CONT).unwrap();
    writeln!(holder.stdin.take().unwrap()).unwrap();
    assert_eq!(lines.next().unwrap().unwrap(), "lost: Expired, remaining: 0ns");
    assert!(holder.wait().unwrap().success());
}
