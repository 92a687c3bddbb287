//! A process that competes for locks until its standard input ends: `peer NAME URL…`.
//!
//! It prints each hold as the lines of a history. `released_versions.rs` runs it beside the same
//! program of the last release.
#![allow(clippy::unwrap_used)]

use std::env::args;
use std::io::{Read, stdin};
use std::thread;
use std::time::{Duration, Instant};

use redlock_core::fencing::FenceBasis;
use redlock_core::{Config, Guard, Redlock};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;
use tokio::time::sleep;

const KEYS: usize = 2;
const TASKS: usize = 3;

/// The time to live of a lock, and the quarantine of a server.
const TTL: Duration = Duration::from_secs(2);

/// The interval at which a holder checks its lease.
const LOOK: Duration = Duration::from_millis(10);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut args = args().skip(1);
    let name = args.next().unwrap();
    let urls: Vec<String> = args.collect();
    let config =
        Config::servers(urls.iter().map(String::as_str)).key_prefix("").ttl(TTL).max_ttl(TTL);
    let redlock = Redlock::new(config.build().unwrap());
    let (stop, stopped) = watch::channel(false);
    thread::spawn(move || {
        let _end = stdin().read_to_end(&mut Vec::new());
        stop.send_replace(true);
    });
    let compete = |task| compete(redlock.clone(), format!("{name}/{task}"), stopped.clone());
    let tasks: Vec<_> = (0..TASKS).map(compete).map(tokio::spawn).collect();
    for task in tasks {
        task.await.unwrap();
    }
    redlock.shutdown(TTL).await;
}

async fn compete(redlock: Redlock, client: String, stopped: watch::Receiver<bool>) {
    while !*stopped.borrow() {
        let key = format!("key-{}", fastrand::usize(..KEYS));
        let requested = nanos();
        let is_renewed = fastrand::bool();
        match redlock.lock(&key).wait(TTL).renew(is_renewed).await {
            Ok(guard) => {
                let longest = if is_renewed { 2 * TTL } else { TTL / 4 };
                let until = Instant::now() + longest.mul_f64(fastrand::f64());
                hold(&guard, &format!(r#""key":"{key}","client":"{client}""#), requested, until)
                    .await;
            }
            // Another client holds the lock, or the servers are in quarantine.
            Err(_) => sleep(LOOK).await,
        }
    }
}

/// Holds a lock until `until`, and prints when it could rely on it.
async fn hold(guard: &Guard, who: &str, requested: u64, until: Instant) {
    let mut at = nanos();
    let mut valid_until = guard.valid_until();
    let token = guard.fencing_token().unwrap().get();
    let by_clock = guard.fence_basis() == Some(FenceBasis::Clock);
    println!(
        r#"{{"event":"acquired",{who},"at":{at},"until":{},"fence":{{"requested":{requested},"token":{token},"by_clock":{by_clock}}}}}"#,
        nanos_of(valid_until)
    );
    while Instant::now() < until {
        sleep(LOOK).await;
        let now = nanos();
        if guard.remaining().is_zero() {
            break;
        }
        at = now;
        if guard.valid_until() > valid_until {
            valid_until = guard.valid_until();
            let until = nanos_of(valid_until);
            println!(r#"{{"event":"extended",{who},"at":{at},"until":{until}}}"#);
        }
    }
    println!(r#"{{"event":"released",{who},"at":{at}}}"#);
}

/// The time of a clock that all processes share.
fn nanos() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    u64::try_from(now.tv_sec).unwrap() * 1_000_000_000 + u64::try_from(now.tv_nsec).unwrap()
}

/// An instant in the future on that clock, or an earlier one if the thread is suspended meanwhile.
fn nanos_of(instant: Instant) -> u64 {
    nanos() + u64::try_from(instant.saturating_duration_since(Instant::now()).as_nanos()).unwrap()
}
