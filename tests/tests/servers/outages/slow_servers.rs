//! Groups in which some servers answer later than the default deadline. The time advances only as
//! the test says.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, LONG_TTL, Proxy, all_vote, in_long_steps_with, lock_server, provision};
use tokio::time::{Instant, sleep};

/// How long a slow server takes to answer. A call that does not wait for it takes about half as
/// long: the default deadline, and ten round trips for a new connection.
const SLOW: Duration = Duration::from_millis(1_100);

const BETWEEN_CALLS: Duration = Duration::from_millis(100);

struct Scene {
    servers: Fleet,
    proxies: Vec<Proxy>,
    redlock: Redlock,
}

impl Scene {
    async fn start() -> Self {
        let servers = Fleet::start(3).await;
        let proxies = join_all(servers.iter().map(Proxy::in_front_of)).await;
        let config =
            Config::servers(proxies.iter().map(|proxy| lock_server(proxy.url()))).key_prefix("");
        let redlock = Redlock::new(config.ttl(LONG_TTL).max_ttl(LONG_TTL).build().unwrap());
        Self { servers, proxies, redlock }
    }

    /// Connects, and runs `work`. No real time passes in between, in which a busy machine could make
    /// a server look slow.
    async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let connected = Box::pin(async {
            provision(&self.redlock).await;
            all_vote(&self.redlock).await;
            work.await
        });
        in_long_steps_with(&self.servers, connected).await
    }

    /// Makes servers slow, and lets the group notice that. Then returns how many of three locks the
    /// group grants.
    async fn granted_of_three(&self, slow_servers: &[usize]) -> usize {
        self.redlock.health().await.unwrap();
        for &server in slow_servers {
            self.proxies[server].delay_replies(SLOW);
        }
        self.redlock.health().await.unwrap();
        sleep(2 * SLOW).await;

        let mut granted = 0;
        for key in ["a", "b", "c"] {
            granted += usize::from(self.redlock.try_lock(key).await.is_ok());
        }
        granted
    }

    /// Makes the last server slow, and repeats a call for several of its answers. Returns the
    /// longest time of a call.
    async fn longest_time_of(&self, call: impl AsyncFn()) -> Duration {
        self.proxies[2].delay_replies(SLOW);
        let end = Instant::now() + 4 * SLOW;
        let mut longest = Duration::ZERO;
        while Instant::now() < end {
            let began = Instant::now();
            call().await;
            longest = longest.max(began.elapsed());
            sleep(BETWEEN_CALLS).await;
        }
        longest
    }
}

#[tokio::test]
async fn one_slow_server_of_three_does_not_slow_the_health_check() {
    let scene = Scene::start().await;

    let checking = async || drop(scene.redlock.health().await.unwrap());
    let longest = scene.run(scene.longest_time_of(checking)).await;

    assert!(longest < SLOW, "{longest:?}");
}

#[tokio::test]
async fn one_slow_server_of_three_does_not_prolong_a_split_vote() {
    let scene = Scene::start().await;

    let locking = async || drop(scene.redlock.try_lock("busy").await.unwrap_err());
    let splitting = async {
        for server in [0, 2] {
            scene.servers[server].set_foreign("busy", "rival", LONG_TTL).await;
        }
        scene.longest_time_of(locking).await
    };
    let longest = scene.run(splitting).await;

    assert!(longest < SLOW, "{longest:?}");
}

#[tokio::test]
async fn slow_servers_get_more_time_if_they_are_the_majority() {
    for slow_servers in [&[0, 1][..], &[0, 1, 2]] {
        let scene = Scene::start().await;

        let granted = scene.run(scene.granted_of_three(slow_servers)).await;

        assert_eq!(granted, 3, "slow servers: {slow_servers:?}");
    }
}

#[tokio::test]
async fn a_slow_server_gets_more_time_while_another_is_down() {
    let scene = Scene::start().await;

    let locking = async {
        scene.proxies[0].refuse().await;
        scene.proxies[0].cut().await;
        scene.granted_of_three(&[2]).await
    };

    assert_eq!(scene.run(locking).await, 3);
}

#[tokio::test]
async fn a_slow_server_gets_more_time_while_another_is_in_quarantine() {
    let scene = Scene::start().await;

    let locking = async {
        scene.servers[0].run(&["FLUSHALL"]).await;
        scene.granted_of_three(&[2]).await
    };

    assert_eq!(scene.run(locking).await, 3);
}
