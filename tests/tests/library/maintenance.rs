//! Whether locks are interrupted while servers are restarted, replaced or promoted.
//!
//! A quarantine is far longer than a test waits, and ends when the test sets the clock of the
//! server forward. `virtual_time.rs` asserts the times.

use std::time::Duration;

use redlock_core::config::ConfigBuilder;
use redlock_core::status::{Provisioned, ServerAnswer};
use redlock_core::{Config, Redlock};
use redlock_tests::{
    Fleet, HANG, Optional, Proxy, RedisServer, all_vote, eventually, needs, provision,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// A quarantine is as long as the longest lock.
const MAX_TTL: Duration = Duration::from_secs(600);

/// `MAX_TTL` and the clock drift.
const QUARANTINE: Duration = Duration::from_secs(612);

/// For how long a test watches that servers in quarantine grant nothing.
const WATCHED: Duration = Duration::from_secs(3);

/// Another server may fail this long after a restarted one votes again.
const PAUSE: Duration = Duration::from_secs(2);

fn settings<S: AsRef<str>>(urls: &[S]) -> ConfigBuilder {
    Config::servers(urls.iter().map(AsRef::as_ref))
        .key_prefix("")
        .fleet("locks")
        .ttl(MAX_TTL)
        .max_ttl(MAX_TTL)
        .server_deadline(Duration::from_secs(10))
}

async fn start(servers: usize) -> Fleet {
    Fleet::start_with(servers, RedisServer::options().own_clock()).await
}

/// Waits until the server at this place of the list reports a quarantine, which lasts one
/// `MAX_TTL`.
async fn is_in_one_quarantine(redlock: &Redlock, server: usize) {
    let ready_in = eventually(HANG, "a quarantine", async || {
        let health = redlock.health().await.map_err(|error| error.to_string())?;
        match health[0].servers[server].answer {
            ServerAnswer::Quarantined { ready_in } => Ok(ready_in),
            _ => Err(format!("{health:?}")),
        }
    })
    .await;
    assert!(ready_in > MAX_TTL / 2 && ready_in <= QUARANTINE, "{ready_in:?}");
}

/// Lets one quarantine pass on these servers, each with its place in the list, and waits until all
/// servers vote.
async fn pass_one_quarantine(redlock: &Redlock, servers: &[(usize, &RedisServer)]) {
    for (place, _) in servers {
        is_in_one_quarantine(redlock, *place).await;
    }
    let is_majority = 2 * servers.len() > redlock.health().await.unwrap()[0].servers.len();
    let end = Instant::now() + WATCHED;
    while Instant::now() < end {
        assert!(!is_majority || redlock.try_lock("watched").await.is_err(), "a lock in quarantine");
        sleep(WATCHED / 100).await;
    }
    for (_, server) in servers {
        server.set_clock(QUARANTINE.as_millis().try_into().unwrap());
    }
    all_vote(redlock).await;
}

/// The first process that uses the servers.
async fn provisioned(settings: ConfigBuilder) -> Redlock {
    let redlock = Redlock::new(settings.build().unwrap());
    assert_eq!(provision(&redlock).await, Provisioned::New);
    redlock
}

/// Locks a new key every few milliseconds, with one attempt each.
struct Load {
    over: watch::Sender<bool>,
    task: JoinHandle<Duration>,
}

impl Load {
    fn start(redlock: &Redlock) -> Self {
        let (over, is_over) = watch::channel(false);
        let redlock = redlock.clone();
        let task = tokio::spawn(async move {
            let mut longest = Duration::ZERO;
            let mut failing_since = None;
            // Another load must not lock the same keys.
            let load = fastrand::u64(..);
            for number in 0_u64.. {
                let began = Instant::now();
                match redlock.try_lock(format!("order:{load}:{number}")).await {
                    Ok(guard) => {
                        guard.release().await;
                        let gap = failing_since.take().map(|since: Instant| began - since);
                        longest = longest.max(gap.unwrap_or_default());
                        if *is_over.borrow() {
                            break;
                        }
                    }
                    Err(_) => {
                        failing_since.get_or_insert(began);
                    }
                }
                sleep(Duration::from_millis(2)).await;
            }
            longest
        });
        Self { over, task }
    }

    /// The longest time in which every attempt failed.
    async fn longest_gap(self) -> Duration {
        self.over.send_replace(true);
        self.task.await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_of_three_servers_interrupts_no_lock() {
    let fleet = start(3).await;
    let redlock = provisioned(settings(&fleet.urls())).await;
    let load = Load::start(&redlock);

    for server in 0..3 {
        fleet.restart(server).await;
        pass_one_quarantine(&redlock, &[(server, &fleet[server])]).await;
        sleep(PAUSE).await;
    }

    assert_eq!(load.longest_gap().await, Duration::ZERO);
}

/// Servers of both programs vote at the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_from_redis_to_valkey_interrupts_no_lock() {
    needs(Optional::Valkey);
    let fleet = Fleet::start_with(3, RedisServer::options().binary("redis-server")).await;
    let redlock = provisioned(settings(&fleet.urls())).await;
    let load = Load::start(&redlock);
    let mut upgraded = Vec::new();

    for (place, old) in fleet.iter().enumerate() {
        old.kill();
        let new = RedisServer::options().binary("valkey-server").port(old.port());
        upgraded.push(new.own_clock().start().await);
        pass_one_quarantine(&redlock, &[(place, &upgraded[place])]).await;
        sleep(PAUSE).await;
    }

    assert_eq!(load.longest_gap().await, Duration::ZERO);
}

/// Processes with the old and the new list run at the same time, as in a rolling deployment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacing_one_of_three_servers_interrupts_no_lock() {
    let fleet = start(3).await;
    let old = provisioned(settings(&fleet.urls())).await;
    let old_load = Load::start(&old);
    fleet.kill(2);
    let replacement = RedisServer::options().own_clock().start().await;
    let urls = [fleet[0].url(), fleet[1].url(), replacement.url()];
    let new = Redlock::new(settings(&urls).build().unwrap());
    eventually(HANG, "the two servers that stay", async || new.ready().await).await;
    let new_load = Load::start(&new);

    pass_one_quarantine(&new, &[(2, &replacement)]).await;

    assert_eq!(old_load.longest_gap().await, Duration::ZERO);
    assert_eq!(new_load.longest_gap().await, Duration::ZERO);
}

/// Expects that the load gets no lock during one quarantine of all servers, and gets locks after
/// it.
async fn is_interrupted_once<'a>(
    load: Load,
    redlock: &Redlock,
    servers: impl IntoIterator<Item = &'a RedisServer>,
) {
    let servers: Vec<_> = servers.into_iter().enumerate().collect();
    pass_one_quarantine(redlock, &servers).await;
    let gap = load.longest_gap().await;
    assert!(gap > Duration::ZERO, "no attempt has failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_of_all_servers_at_once_interrupts_locks_for_one_quarantine() {
    for servers in [3, 1] {
        let fleet = start(servers).await;
        let redlock = provisioned(settings(&fleet.urls())).await;
        let load = Load::start(&redlock);
        for server in 0..servers {
            fleet.restart(server).await;
        }
        is_interrupted_once(load, &redlock, &fleet).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_of_one_durable_server_interrupts_locks_only_while_it_is_down() {
    let options =
        RedisServer::options().config("appendonly", "yes").config("appendfsync", "always");
    let fleet = Fleet::start_with(1, options).await;
    let redlock = provisioned(settings(&fleet.urls()).durable(true)).await;
    let load = Load::start(&redlock);
    fleet.restart(0).await;
    all_vote(&redlock).await;

    // The load ends with a lock, long before a quarantine would.
    timeout(HANG, load.longest_gap()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_of_one_server_interrupts_locks_for_one_quarantine() {
    // By default a primary waits five seconds for more replicas before it sends its data.
    let options = RedisServer::options().own_clock().config("repl-diskless-sync-delay", "0");
    let fleet = Fleet::start_with(2, options).await;
    fleet[1].follow(fleet[0].port()).await;
    let address = Proxy::in_front_of(&fleet[0]).await;
    let redlock = provisioned(settings(&[address.url()])).await;
    let load = Load::start(&redlock);

    fleet.kill(0);
    fleet[1].promote().await;
    address.lead_to(&[&fleet[1]]).await;
    is_interrupted_once(load, &redlock, [&fleet[1]]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_larger_epoch_interrupts_locks_for_one_quarantine() {
    let fleet = start(3).await;
    provisioned(settings(&fleet.urls())).await;
    let new = Redlock::new(settings(&fleet.urls()).epoch(1).build().unwrap());
    let load = Load::start(&new);
    is_interrupted_once(load, &new, &fleet).await;
}
