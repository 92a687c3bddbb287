//! Groups in which some servers answer later than the default deadline. The time advances only as
//! the test says.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, LONG_TTL, Proxy, all_vote, in_long_steps_with, lock_server, provision};
use tokio::time::{Instant, sleep};

/// The default deadline, and the short wait for a new connection after it.
const LONGEST_WAIT: Duration = Duration::from_millis(600);

/// How long a slow server takes to answer.
const SLOW: Duration = Duration::from_millis(800);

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
        let config = Config::servers(proxies.iter().map(|proxy| lock_server(proxy.url())));
        let redlock = Redlock::new(config.ttl(LONG_TTL).max_ttl(LONG_TTL).build().unwrap());
        in_long_steps_with(&servers, async {
            provision(&redlock).await;
            all_vote(&redlock).await;
        })
        .await;
        Self { servers, proxies, redlock }
    }

    /// Lets the group learn the speed of its servers. Then returns how many of three locks it
    /// grants.
    async fn granted_of_three(&self) -> usize {
        in_long_steps_with(&self.servers, async {
            self.redlock.health().await.unwrap();
            sleep(2 * SLOW).await;
            let mut granted = 0;
            for key in ["a", "b", "c"] {
                granted += usize::from(self.redlock.try_lock(key).await.is_ok());
            }
            granted
        })
        .await
    }

    /// Repeats a call for several answers of a slow server, and returns its longest time.
    async fn longest_time_of(&self, call: impl AsyncFn()) -> Duration {
        in_long_steps_with(&self.servers, async {
            let end = Instant::now() + 4 * SLOW;
            let mut longest = Duration::ZERO;
            while Instant::now() < end {
                let began = Instant::now();
                call().await;
                longest = longest.max(began.elapsed());
                sleep(BETWEEN_CALLS).await;
            }
            longest
        })
        .await
    }
}

#[tokio::test]
async fn one_slow_server_of_three_does_not_slow_the_health_check() {
    let scene = Scene::start().await;
    scene.proxies[2].delay_replies(SLOW);

    let checking = async || drop(scene.redlock.health().await.unwrap());
    let longest = scene.longest_time_of(checking).await;

    assert!(longest <= LONGEST_WAIT, "{longest:?}");
}

#[tokio::test]
async fn one_slow_server_of_three_does_not_prolong_a_split_vote() {
    let scene = Scene::start().await;
    for server in [0, 2] {
        scene.servers[server].set_foreign("busy", "rival", LONG_TTL).await;
    }
    scene.proxies[2].delay_replies(SLOW);

    let locking = async || drop(scene.redlock.try_lock("busy").await.unwrap_err());
    let longest = scene.longest_time_of(locking).await;

    assert!(longest <= LONGEST_WAIT, "{longest:?}");
}

#[tokio::test]
async fn slow_servers_get_more_time_if_they_are_the_majority() {
    for slow_servers in [2, 3] {
        let scene = Scene::start().await;
        for proxy in &scene.proxies[..slow_servers] {
            proxy.delay_replies(SLOW);
        }
        assert_eq!(scene.granted_of_three().await, 3, "{slow_servers} slow servers");
    }
}

#[tokio::test]
async fn a_slow_server_gets_more_time_while_another_is_down() {
    let scene = Scene::start().await;
    scene.proxies[0].refuse().await;
    scene.proxies[0].cut().await;
    scene.proxies[2].delay_replies(SLOW);
    assert_eq!(scene.granted_of_three().await, 3);
}

#[tokio::test]
async fn a_slow_server_gets_more_time_while_another_is_in_quarantine() {
    let scene = Scene::start().await;
    scene.servers[0].run(&["FLUSHALL"]).await;
    scene.proxies[2].delay_replies(SLOW);
    assert_eq!(scene.granted_of_three().await, 3);
}
