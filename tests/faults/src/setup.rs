//! The configuration of the lock under test.

use std::time::Duration;

use redlock_core::Redlock;
use redlock_core::clock::{Clock, Moment, SystemClock};
use redlock_core::config::{CheckPolicy, ConfigBuilder, Safety, ServerCheck};
use redlock_core::status::Provisioned;
use redlock_tests::{Fleet, RedisCluster};
use tokio::time::sleep;

use super::locks::HOLDERS;
use super::processes::Job;
use super::resharding::Groups;
use super::{Options, Switch, cluster, moving_name};

/// Provisions servers that were just started. Otherwise they would vote only after one time to
/// live.
pub(crate) async fn provision(options: &Options, fleet: &Fleet) {
    if options.guard == Switch::Off {
        return;
    }
    let operator = || operator(options, &fleet.urls(), Groups::at_first(options));
    // On a busy machine the short quarantine may end first. Then the servers begin again.
    while redlock_tests::provision(&operator()).await != Provisioned::New
        || begins_by_clock(fleet).await
    {
        for server in 0..fleet.len() {
            fleet.restart(server).await;
        }
    }
}

/// Provisions a cluster that was just started.
pub(crate) async fn provision_cluster(options: &Options, cluster: &RedisCluster) {
    if options.guard == Switch::On {
        redlock_tests::provision(&operator(options, &[cluster.url()], Groups::One)).await;
    }
}

/// Whether a quarantine has ended while the servers were provisioned, so that clocks set the
/// counters of one.
async fn begins_by_clock(fleet: &Fleet) -> bool {
    for server in fleet {
        let floor = server.try_run::<Option<u64>>("HGET {redlock}:node floor").await;
        if floor.expect("a new server answers") > Some(0) {
            return true;
        }
    }
    false
}

/// The lock of an operator, who reaches the servers without proxies and has the right time.
pub(crate) fn operator(options: &Options, urls: &[String], groups: Groups) -> Redlock {
    redlock(groups.config(urls, 0), options, "operator", 0.0)
}

pub(crate) fn client(job: &Job) -> Redlock {
    let config = job.groups.config(&job.urls, job.epoch);
    redlock(config, &job.options, &job.name, job.clock_ahead)
}

fn redlock(config: ConfigBuilder, options: &Options, label: &str, ahead: f64) -> Redlock {
    let ttl = options.ttl;
    // The fleet has a name, because each client reaches the servers through its own proxies.
    let config = config
        .safety(if options.guard == Switch::On { Safety::Guarded } else { Safety::Plain })
        .clock(WrongClock { right: SystemClock::new(), ahead })
        .fleet("faults")
        .ttl(ttl)
        .max_ttl(if options.name { ttl + moving_name::MAX_TTL_MARGIN } else { ttl })
        .max_readers(HOLDERS)
        .retry_interval(Duration::from_millis(5), Duration::from_millis(50))
        .reconnection_interval(Duration::from_millis(10), Duration::from_millis(100))
        .label(label);
    // A quarter of the TTL is long enough for a busy machine.
    let config = if options.default_deadline { config } else { config.server_deadline(ttl / 4) };
    let config = if options.cluster { config.key_prefix(cluster::PREFIX) } else { config };
    // By default the plain mode refuses servers that may evict.
    let config = if options.guard == Switch::Off && options.may_evict() {
        config.check(ServerCheck::Eviction, CheckPolicy::Ignore)
    } else if options.eviction_check == Switch::Off {
        config.check(ServerCheck::Eviction, CheckPolicy::Warn)
    } else {
        config
    };
    let config = match options.max_clock_skew {
        Some(skew) => config.max_clock_skew(skew),
        None => config,
    };
    Redlock::new(config.build().expect("a configuration"))
}

/// A wall clock that is set wrong. The order of fencing tokens must not depend on it.
#[derive(Debug)]
struct WrongClock {
    right: SystemClock,
    /// In seconds.
    ahead: f64,
}

impl Clock for WrongClock {
    fn now(&self) -> Moment {
        self.right.now()
    }

    fn unix_micros(&self) -> u64 {
        self.right.unix_micros().saturating_add_signed((self.ahead * 1e6) as i64)
    }
}

/// Waits until a majority of the servers answers. Servers may refuse the configuration of a client
/// for any time.
pub(crate) async fn answers(redlock: &Redlock) {
    while redlock.ready().await.is_err() {
        sleep(Duration::from_millis(10)).await;
    }
}
