//! Faults of the servers while the process is busy, in virtual time. Work takes no virtual time, so
//! the tests move the clock for it. The benchmark of leases has such faults under real load.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use redlock_core::clock::{Clock, Moment, TokioClock};
use redlock_core::config::ConfigBuilder;
use redlock_core::testing::Cluster;
use redlock_core::{Guard, Redlock};
use tokio::task::JoinSet;
use tokio::time::{advance, sleep, timeout};

const TTL: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// A clock on which work takes time: each reading moves it forward by `cost`.
#[derive(Debug, Default)]
struct WorkClock {
    idle: TokioClock,
    cost: Mutex<Duration>,
    worked: Mutex<Duration>,
}

impl Clock for WorkClock {
    fn now(&self) -> Moment {
        let mut worked = self.worked.lock();
        *worked += *self.cost.lock();
        self.idle.now() + *worked
    }
}

fn settings(config: ConfigBuilder) -> ConfigBuilder {
    config.ttl(TTL).server_deadline(SECOND / 2)
}

async fn hold(redlock: &Redlock, count: usize) -> Vec<Guard> {
    let lock = |number| redlock.lock(format!("order:{number}")).into_future();
    try_join_all((0..count).map(lock)).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn locks_survive_a_stall_in_which_refused_renewals_keep_the_thread_busy() {
    // The renewals are due after 10 seconds, and the standby joins in after 15.
    for busy_from in [12 * SECOND, 17 * SECOND] {
        let cluster = Cluster::new(1);
        let clock = Arc::new(WorkClock::default());
        let redlock = cluster.redlock_with(|config| settings(config).clock(Arc::clone(&clock)));
        let redlock = redlock.unwrap();
        let guards = hold(&redlock, 4_000).await;
        cluster.server(0).pause();
        sleep(busy_from).await;

        // Trying each renewal once now takes longer than the pause between two tries.
        *clock.cost.lock() = MILLISECOND / 2;
        let stall_ends = clock.now() + 3 * SECOND;
        while clock.now() < stall_ends {
            advance(MILLISECOND).await;
        }
        *clock.cost.lock() = Duration::ZERO;
        cluster.server(0).resume();
        sleep(TTL).await;

        let lost = guards.iter().filter(|guard| guard.is_lost()).count();
        assert_eq!(lost, 0, "busy from {busy_from:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_quarantine_ends_on_a_saturated_runtime() {
    for (servers, client_count) in [(1, 3), (1, 8), (3, 3), (3, 8)] {
        let cluster = Cluster::new(servers);
        let redlock = cluster.redlock_with(settings).unwrap();
        drop(hold(&redlock, 8).await);
        let other_work = tokio::spawn(async {
            loop {
                advance(60 * MILLISECOND).await;
            }
        });

        cluster.servers().for_each(|server| server.restart_empty());
        let mut clients = JoinSet::new();
        for client in 0..client_count {
            let redlock = redlock.clone();
            clients.spawn(async move {
                while redlock.try_lock(format!("client:{client}")).await.is_err() {
                    sleep(MILLISECOND).await;
                }
            });
        }
        let locked = timeout(TTL + 10 * SECOND, clients.join_all()).await;

        assert!(locked.is_ok(), "{servers} server(s), {client_count} clients");
        other_work.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn locks_return_after_a_stall_although_releases_keep_arriving() {
    // In the last case, more releases are pending than one call takes.
    for (servers, per_second) in [(1, 200), (3, 200), (1, 500)] {
        let cluster = Cluster::new(servers);
        cluster.servers().for_each(|server| server.delay(35 * MILLISECOND));
        let redlock = cluster.redlock_with(settings).unwrap();
        let guards = hold(&redlock, 9 * per_second as usize).await;
        let releases = tokio::spawn(async move {
            for guard in guards {
                sleep(SECOND / per_second).await;
                drop(guard);
            }
        });

        cluster.servers().for_each(|server| server.pause());
        let unanswered = redlock.try_lock("unanswered").await;
        sleep(3 * SECOND).await;
        cluster.servers().for_each(|server| server.resume());
        sleep(2 * SECOND).await;

        assert!(unanswered.is_err());
        redlock.try_lock("unanswered").await.unwrap().release().await;
        assert!(!releases.is_finished());

        releases.await.unwrap();
        sleep(SECOND).await;
        let keys_left: usize = cluster.servers().map(|server| server.holders().len()).sum();
        assert_eq!(keys_left, 0, "{servers} server(s), {per_second} releases a second");
    }
}
