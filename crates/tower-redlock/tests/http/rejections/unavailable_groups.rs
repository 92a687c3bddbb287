//! Which requests skip their `wait` under `on_unavailable`, while some groups of servers are down.

use std::time::Duration;

use axum::Router;
use axum::routing::post;
use futures_util::future::join_all;
use http::request::Parts;
use http::{Request, StatusCode};
use redlock_core::config::{ConfigBuilder, Group};
use redlock_core::testing::Cluster;
use redlock_core::{Config, Redlock};
use redlock_tests::{Log, own_process};
use tokio::time::{Instant, sleep};
use tower_redlock::RedlockLayer;
use tower_redlock::layer::OnUnavailable;
use tracing::Level;

use self::Outcome::{FellBack, Locked, Refused};
use self::When::{AfterWaiting, AtOnce};
use crate::support::send;

const POLICIES: [OnUnavailable; 2] = [OnUnavailable::RunUnlocked, OnUnavailable::ThisProcessOnly];
const GROUPS: [&str; 3] = ["a", "b", "c"];
const WAIT: Duration = Duration::from_secs(5);
const STALL: Duration = Duration::from_millis(1_500);
/// Long enough for a reconnection, and for a success to end an outage in the log.
const LULL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Locked,
    FellBack,
    Refused,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum When {
    AtOnce,
    AfterWaiting,
}

fn groups(names: &[&str]) -> Vec<Group> {
    let group =
        |(name, port): (&&str, u16)| Group::named(*name, [format!("redis://127.0.0.1:{port}")]);
    names.iter().zip(1..).map(group).collect()
}

/// A layer that locks the keys in the path of a request, on groups of simulated servers.
#[derive(Clone)]
struct Service {
    clusters: Vec<Cluster>,
    redlock: Redlock,
    layer: RedlockLayer,
}

impl Service {
    /// Starts a service whose group `a` is dead, as one request has found out.
    async fn with_dead_group(policy: OnUnavailable) -> Self {
        let service = Self::start(Config::cluster(groups(&GROUPS)).key_prefix(""), policy).await;
        service.pause("a");
        assert_eq!(service.request("a").await, (FellBack, AfterWaiting));
        service
    }

    async fn start(config: ConfigBuilder, policy: OnUnavailable) -> Self {
        let config = config.build().unwrap();
        let clusters: Vec<_> = config.groups().map(|_| Cluster::new(3)).collect();
        let clients = clusters.iter().map(Cluster::redlock).collect();
        let redlock = Redlock::over_clusters(clients, config);
        redlock.health().await.unwrap();
        let keys = |parts: &Parts| -> Vec<String> {
            parts.uri.path().split('/').skip(1).map(str::to_owned).collect()
        };
        let layer = RedlockLayer::new(redlock.clone(), keys).wait(WAIT).on_unavailable(policy);
        Self { clusters, redlock, layer }
    }

    /// Returns the service with clones of its layer for permits, for readers and for writers.
    fn with_shared_locks(&self) -> [Self; 3] {
        let layer = || self.layer.clone();
        let layers = [layer().permits(2).unwrap(), layer().read(), layer().write()];
        layers.map(|layer| Self { layer, ..self.clone() })
    }

    fn cluster(&self, group: &str) -> &Cluster {
        &self.clusters[GROUPS.iter().position(|name| *name == group).unwrap()]
    }

    fn pause(&self, group: &str) {
        self.cluster(group).servers().for_each(|server| server.pause());
    }

    async fn during_stall<T>(&self, group: &str, requests: impl Future<Output = T>) -> T {
        self.pause(group);
        let stall = async {
            sleep(STALL).await;
            self.cluster(group).heal();
        };
        tokio::join!(requests, stall).0
    }

    fn key(&self, group: &str, number: usize) -> String {
        let keys = (0..u32::MAX).map(|key| key.to_string());
        keys.filter(|key| self.redlock.config().group_of(key).unwrap() == group)
            .nth(number)
            .unwrap()
    }

    async fn request(&self, group: &str) -> (Outcome, When) {
        self.request_keys(vec![self.key(group, 0)]).await
    }

    async fn request_keys(&self, keys: Vec<String>) -> (Outcome, When) {
        let app = Router::new().route("/{*keys}", post(async || ())).layer(self.layer.clone());
        let began = Instant::now();
        let response = send(app, Request::post(format!("/{}", keys.join("/")))).await;
        let outcome = match response.status() {
            StatusCode::OK if response.headers().contains_key(OnUnavailable::HEADER) => FellBack,
            StatusCode::OK => Locked,
            StatusCode::SERVICE_UNAVAILABLE => Refused,
            status => panic!("unexpected status {status}"),
        };
        let when = if began.elapsed() < STALL { AtOnce } else { AfterWaiting };
        (outcome, when)
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_group_does_not_cancel_the_wait_for_a_group_that_stalls() {
    for policy in POLICIES {
        let service = Service::with_dead_group(policy).await;

        let requests = (0..50).map(|number| service.request_keys(vec![service.key("b", number)]));
        let answers = service.during_stall("b", join_all(requests)).await;

        let locked = answers.iter().filter(|answer| **answer == (Locked, AfterWaiting));
        assert_eq!(locked.count(), 50, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_keys_of_a_dead_group_skip_their_wait_while_other_groups_grant_locks() {
    for policy in POLICIES {
        let service = Service::with_dead_group(policy).await;

        for (number, pause) in [Duration::ZERO, LULL, 100 * LULL].into_iter().enumerate() {
            sleep(pause).await;
            assert_eq!(service.request("b").await, (Locked, AtOnce));

            let answer = service.request_keys(vec![service.key("a", number)]).await;
            assert_eq!(answer, (FellBack, AtOnce), "{policy:?} after {pause:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_of_two_dead_groups_is_waited_for_once() {
    for policy in POLICIES {
        let service = Service::with_dead_group(policy).await;

        service.pause("b");

        assert_eq!(service.request("b").await, (FellBack, AfterWaiting));
        assert_eq!(service.request("a").await, (FellBack, AtOnce));
        assert_eq!(service.request("b").await, (FellBack, AtOnce));
        assert_eq!(service.during_stall("c", service.request("c")).await, (Locked, AfterWaiting));
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_that_has_recovered_is_waited_for_again_while_another_stays_dead() {
    for policy in POLICIES {
        let service = Service::with_dead_group(policy).await;
        service.pause("b");
        assert_eq!(service.request("b").await.0, FellBack);

        service.cluster("a").heal();
        sleep(LULL).await;
        assert_eq!(service.request("b").await, (FellBack, AtOnce));
        assert_eq!(service.request("a").await, (Locked, AtOnce));

        assert_eq!(service.during_stall("a", service.request("a")).await, (Locked, AfterWaiting));
        assert_eq!(service.request("b").await, (FellBack, AtOnce));
    }
}

#[tokio::test(start_paused = true)]
async fn several_keys_of_one_group_skip_their_wait_only_if_that_group_is_dead() {
    for policy in POLICIES {
        let service = Service::with_dead_group(policy).await;
        let two_keys =
            |group| service.request_keys(vec![service.key(group, 0), service.key(group, 1)]);

        assert_eq!(two_keys("a").await, (Refused, AtOnce));
        assert_eq!(service.during_stall("b", two_keys("b")).await, (Locked, AfterWaiting));
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_spans_a_dead_group_is_refused_at_once_and_blames_no_other_group() {
    for policy in POLICIES {
        let service = Service::with_dead_group(policy).await;
        let across =
            |one, other| service.request_keys(vec![service.key(one, 0), service.key(other, 0)]);

        assert_eq!(across("b", "c").await, (Locked, AtOnce));
        assert_eq!(across("a", "b").await, (Refused, AtOnce));
        assert_eq!(across("b", "a").await, (Refused, AtOnce));

        assert_eq!(service.during_stall("b", service.request("b")).await, (Locked, AfterWaiting));
    }
}

#[tokio::test(start_paused = true)]
async fn permits_readers_and_writers_on_several_dead_groups_are_refused_at_once() {
    for policy in POLICIES {
        let service = Service::with_dead_group(policy).await;
        service.pause("b");
        service.pause("c");

        for shared in service.with_shared_locks() {
            assert_eq!(shared.request("b").await, (Refused, AtOnce), "{:?}", shared.layer);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn all_kinds_of_locks_skip_their_wait_while_the_only_group_is_dead() {
    for policy in POLICIES {
        let service = Service::start(Config::cluster(groups(&["a"])).key_prefix(""), policy).await;
        service.pause("a");

        assert_eq!(service.request("a").await, (FellBack, AfterWaiting));
        assert_eq!(service.request("a").await, (FellBack, AtOnce));
        for shared in service.with_shared_locks() {
            assert_eq!(shared.request("a").await, (FellBack, AtOnce), "{:?}", shared.layer);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn keys_that_move_away_from_a_dead_group_are_refused_after_one_wait() {
    for policy in POLICIES {
        let config =
            Config::cluster(groups(&GROUPS)).key_prefix("").previous(groups(&["a"])).epoch(1);
        let service = Service::start(config, policy).await;
        assert_eq!(service.request("b").await, (Locked, AtOnce));

        service.pause("a");

        assert_eq!(service.request("b").await, (Refused, AfterWaiting));
        for group in GROUPS {
            assert_eq!(service.request(group).await, (Refused, AtOnce), "{policy:?} {group}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_fallback_each_request_waits_for_a_dead_group() {
    let service =
        Service::start(Config::cluster(groups(&GROUPS)).key_prefix(""), OnUnavailable::Refuse)
            .await;
    service.pause("a");

    assert_eq!(service.request("a").await, (Refused, AfterWaiting));
    assert_eq!(service.request("a").await, (Refused, AfterWaiting));
}

#[tokio::test(start_paused = true)]
async fn two_dead_groups_are_one_outage_in_the_log() {
    own_process!();
    let log = Log::listen(Level::INFO);
    let service = Service::with_dead_group(OnUnavailable::RunUnlocked).await;

    service.pause("b");
    for group in GROUPS.repeat(2) {
        service.request(group).await;
    }
    service.clusters.iter().for_each(Cluster::heal);
    sleep(LULL).await;
    for group in GROUPS {
        assert_eq!(service.request(group).await, (Locked, AtOnce));
    }

    assert_eq!(log.lines("an outage begins").len(), 1, "{}", log.text());
    let ends = log.lines("the outage is over");
    assert_eq!(ends.len(), 1, "{}", log.text());
    assert!(ends[0].contains("requests=5"), "{ends:?}");
}
