//! The guarded mode: servers that may have forgotten locks do not vote, and every lock has a
//! fencing token.

mod clock_skew;
mod config_epochs;
mod configurations;
mod different_max_ttl;
mod end_of_lock_copies;
mod evictions;
mod failback;
mod fenced_redis_writes;
mod fencing_tokens;
mod fleet_groups;
mod late_answers;
mod lease_states;
mod lock_copies;
mod needless_outages;
mod quarantine;
mod quarantine_scenarios;
mod reclaims;
mod required_rights;
mod rolling_restarts;
mod server_checks;
mod shared_calls;
mod time_without_locks;
mod traffic;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlock_core::__private::KeyReader;
use redlock_core::config::ConfigBuilder;
use redlock_core::status::{Provisioned, ServerAnswer};
use redlock_core::{Config, Guard, Redlock};
use redlock_tests::{Fleet, HANG, eventually, lock_server, provision};

/// The same for every TTL, so that a short one makes no speed test of a lock.
const SERVER_DEADLINE: Duration = Duration::from_secs(2);

/// A quarantine or a lease that ends within a test. It has room for two server deadlines.
const SHORT: Duration = Duration::from_secs(6);

fn settings<S: AsRef<str>>(urls: &[S], ttl: Duration) -> ConfigBuilder {
    Config::servers(urls.iter().map(lock_server))
        .key_prefix("")
        .ttl(ttl)
        .max_ttl(ttl)
        .server_deadline(SERVER_DEADLINE)
        .retry_interval(Duration::from_millis(5), Duration::from_millis(20))
        .reconnection_interval(Duration::from_millis(5), Duration::from_millis(20))
        .label("guarded")
}

fn redlock(fleet: &Fleet, ttl: Duration) -> Redlock {
    Redlock::new(settings(&fleet.urls(), ttl).build().unwrap())
}

/// A client of servers that were just started.
async fn provisioned(fleet: &Fleet, ttl: Duration) -> Redlock {
    loop {
        let began = Instant::now();
        let redlock = redlock(fleet, ttl);
        if provision(&redlock).await == Provisioned::New {
            return redlock;
        }
        // On a busy machine a short quarantine may end first. Then the servers begin again.
        assert!(began.elapsed() >= ttl, "new servers are in use");
        drop(redlock);
        for server in fleet {
            server.restart().await;
        }
    }
}

/// Waits until all servers have the key of a renewed lease.
async fn held_everywhere(guard: &Guard, fleet: &Fleet) {
    eventually(HANG, "all servers to have the key", async || {
        assert!(!guard.is_lost(), "{:?}", guard.state());
        let tokens = join_all(fleet.iter().map(|server| server.get("order"))).await;
        tokens.iter().all(|token| token.as_deref() == Some(guard.token().as_str()))
    })
    .await;
}

/// Waits until the client reports a quarantine, and returns its remaining time.
async fn quarantined(redlock: &Redlock) -> Duration {
    eventually(HANG, "a quarantine", async || {
        let error = redlock.try_lock("quarantined").await.err()?;
        let ready_in = |answer: &ServerAnswer| match answer {
            ServerAnswer::Quarantined { ready_in } => Some(*ready_in),
            _ => None,
        };
        let quarantine = error.servers().iter().find_map(|report| ready_in(&report.answer))?;
        assert!(error.is_unavailable(), "{error}");
        assert!(error.to_string().contains("quarantined for another"), "{error}");
        Some(quarantine)
    })
    .await
}

/// The facts about the first server that `redlock doctor` shows.
async fn facts(redlock: &Redlock) -> HashMap<&'static str, String> {
    let facts = eventually(HANG, "the facts", async || {
        let mut server = KeyReader::connect(redlock.config()).await.remove(0).remove(0).ok()?;
        server.facts(redlock.config()).await.ok()
    });
    facts.await.into_iter().collect()
}
