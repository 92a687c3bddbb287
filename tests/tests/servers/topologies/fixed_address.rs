//! A failover behind an address that never changes, as with a load balancer. New connections reach
//! the promoted replica, and open ones stay with the previous primary.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use redlock_core::config::{CheckPolicy, ConfigBuilder, Credentials, Server, ServerCheck};
use redlock_core::{Guard, Redlock};
use redlock_tests::{
    Fleet, HANG, Proxy, RedisServer, all_answer, eventually, guarded_config, in_long_steps_with,
    own_process, provision,
};
use tokio::net::TcpStream;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

struct Scene {
    /// The primary and the server that takes its place.
    servers: Fleet,
    address: Proxy,
}

impl Scene {
    async fn start() -> Self {
        let scene = Self::without_replication().await;
        scene.attach_replica().await;
        scene
    }

    async fn without_replication() -> Self {
        // By default a primary waits five seconds for more replicas before it sends its data.
        let options = RedisServer::options().config("repl-diskless-sync-delay", "0");
        let servers = Fleet::start_with(2, options).await;
        let address = Proxy::in_front_of(&servers[0]).await;
        Self { servers, address }
    }

    async fn attach_replica(&self) {
        self.servers[1].follow(self.servers[0].port()).await;
    }

    async fn fail_over(&self) {
        self.servers[1].promote().await;
        self.address.lead_new_connections_to(&[&self.servers[1]]);
    }

    /// A process whose locks last for `LONG_TTL`. It is connected in virtual time.
    async fn process(&self, config: ConfigBuilder) -> Redlock {
        in_long_steps_with(&self.servers, connected(config)).await
    }

    fn config(&self) -> ConfigBuilder {
        guarded_config([self.address.url()])
    }

    /// Lets virtual time pass, and returns how many connections were opened meanwhile.
    async fn connections_within(&self, time: Duration) -> u64 {
        let before = self.address.accepted();
        in_long_steps_with(&self.servers, async { sleep(time).await }).await;
        self.address.accepted() - before
    }

    /// Whether a process has begun the quarantine of the new primary.
    async fn new_primary_is_used(&self) -> bool {
        self.servers[1].command_stats().await.contains_key("script|load")
    }

    /// Opens idle connections to the primary, as other programs do. They take most of the 1,024 files
    /// that a process may usually open, so the test needs its own process.
    async fn crowd(&self, clients: usize) -> Vec<TcpStream> {
        let mut crowd = Vec::new();
        for _ in 0..clients {
            crowd.push(TcpStream::connect(("127.0.0.1", self.servers[0].port())).await.unwrap());
        }
        crowd
    }
}

async fn connected(config: ConfigBuilder) -> Redlock {
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    all_answer(&redlock).await;
    redlock
}

/// The smallest `max_ttl` that the shortest pause allows.
fn with_ttl(server: impl Into<Server>, ttl: Duration) -> ConfigBuilder {
    guarded_config([server]).ttl(ttl).max_ttl(ttl).server_deadline(ttl / 4)
}

fn on_pool(url: String) -> Server {
    let manager = RedisConnectionManager::new(url.as_str()).unwrap();
    Server::from(url).pool(Pool::builder().build_unchecked(manager))
}

async fn held(redlock: &Redlock) -> Guard {
    redlock.lock("seat").wait(HANG).await.unwrap()
}

async fn grants_no_second_lock(server_at: fn(String) -> Server) {
    let scene = Scene::start().await;
    let config = || with_ttl(server_at(scene.address.url()), 4 * SECOND);
    let holder = connected(config()).await;
    scene.fail_over().await;
    let first = held(&holder).await;

    // The rival gets the lock once the holder has lost it, or else is refused by the holder's key.
    let rival = Redlock::new(config().build().unwrap());
    let second = eventually(HANG, "the end of the quarantine", async || {
        match rival.try_lock("seat").await {
            Err(error) if !error.is_contended() => Err(error),
            decided => Ok(decided),
        }
    })
    .await;

    assert!(second.is_err() || first.is_lost(), "two holders");
}

#[tokio::test]
async fn a_failover_behind_a_fixed_address_gives_no_second_holder() {
    grants_no_second_lock(Server::from).await;
}

#[tokio::test]
async fn a_failover_behind_the_fixed_address_of_a_pool_gives_no_second_holder() {
    grants_no_second_lock(on_pool).await;
}

#[tokio::test]
async fn connect_waits_for_the_whole_quarantine_of_a_promoted_server() {
    let scene = Scene::start().await;
    let config = with_ttl(scene.address.url(), 2 * SECOND).build().unwrap();
    scene.fail_over().await;

    let connected = eventually(HANG, "an answer of the server", async || {
        match Redlock::connect(config.clone()).await {
            Err(error) if !error.is_quarantined() => Err(error),
            decided => Ok(decided),
        }
    })
    .await;

    assert!(connected.is_ok(), "{connected:?}");
}

/// The rival stays with the previous primary, on which the holder's key expires.
#[tokio::test]
async fn a_holder_loses_a_lock_that_ends_within_the_pause_of_a_crowded_primary() {
    own_process!();
    let scene = Scene::start().await;
    let _crowd = scene.crowd(900).await;
    let ttl = 5 * SECOND;
    let holder = connected(with_ttl(scene.address.url(), ttl).max_ttl(6 * ttl)).await;
    let rival = connected(with_ttl(scene.servers[0].url(), ttl).max_ttl(6 * ttl)).await;
    let first = held(&holder).await;

    scene.fail_over().await;
    scene.address.cut().await;
    let _second = held(&rival).await;

    assert!(first.is_lost(), "two holders");
}

#[tokio::test]
async fn a_holder_keeps_a_lock_with_the_default_ttl_through_a_failover() {
    let scene = Scene::start().await;
    let holder = connected(with_ttl(scene.address.url(), 10 * SECOND)).await;
    scene.servers[1].promote().await;
    let guard = held(&holder).await;

    scene.fail_over().await;
    eventually(HANG, "the key on the new primary, or the end of the lock", async || {
        guard.is_lost() || scene.servers[1].get("seat").await.is_some()
    })
    .await;

    assert!(!guard.is_lost());
}

#[tokio::test]
async fn a_replica_that_attaches_later_shortens_the_pause_before_the_next_probe() {
    let scene = Scene::without_replication().await;
    let _process = scene.process(with_ttl(scene.address.url(), 30 * SECOND)).await;

    scene.attach_replica().await;
    scene.connections_within(SECOND).await;
    scene.fail_over().await;
    scene.connections_within(4 * SECOND).await;

    assert!(scene.new_primary_is_used().await);
}

#[tokio::test]
async fn a_server_without_a_replica_is_probed_every_20_seconds() {
    let scene = Scene::without_replication().await;
    let _process = scene.process(scene.config()).await;

    assert_eq!(scene.connections_within(15 * SECOND).await, 0);
    assert_eq!(scene.connections_within(10 * SECOND).await, 1);
}

#[tokio::test]
async fn all_connections_of_a_process_share_one_probe_every_2_seconds() {
    let scene = Scene::start().await;
    let _process = scene.process(scene.config().pool_size(3)).await;
    scene.connections_within(SECOND).await;

    assert_eq!(scene.connections_within(8 * SECOND).await, 4);
}

#[tokio::test]
async fn each_client_of_the_server_adds_5_ms_to_the_pause() {
    own_process!();
    let scene = Scene::start().await;
    let _crowd = scene.crowd(900).await;
    let _process = scene.process(scene.config()).await;

    assert_eq!(scene.connections_within(3 * SECOND).await, 0);
    assert_eq!(scene.connections_within(2 * SECOND).await, 1);
}

#[tokio::test]
async fn a_process_that_only_warns_of_identities_sends_no_probe() {
    let scene = Scene::start().await;
    let config = scene.config().check(ServerCheck::Identity, CheckPolicy::Warn);
    let _process = scene.process(config).await;

    assert_eq!(scene.connections_within(5 * SECOND).await, 0);
}

#[tokio::test]
async fn probes_that_fail_or_reach_a_replica_leave_the_connection_open() {
    let scene = Scene::start().await;
    let process = scene.process(scene.config()).await;

    scene.address.lead_new_connections_to(&[&scene.servers[1]]);
    assert!(scene.connections_within(3 * SECOND).await > 0);
    scene.address.lead_new_connections_to(&[&scene.servers[0]]);
    scene.servers[0].config_set("maxclients", "1").await;
    assert!(scene.connections_within(3 * SECOND).await > 0);
    scene.address.refuse().await;
    scene.connections_within(3 * SECOND).await;

    let _guard = in_long_steps_with(&scene.servers, process.try_lock("seat")).await.unwrap();
}

#[tokio::test]
async fn probes_ask_for_credentials_again_only_when_the_server_refuses_theirs() {
    let scene = Scene::start().await;
    let set_password = async |password| {
        for server in &scene.servers {
            server.run(&["ACL", "SETUSER", "me", "on", "resetpass", password, "~*", "+@all"]).await;
        }
    };
    set_password(">old").await;
    let calls = Arc::new(AtomicUsize::new(0));
    let password = Arc::new(parking_lot::Mutex::new("old"));
    let provider = {
        let calls = Arc::clone(&calls);
        let password = Arc::clone(&password);
        move || {
            calls.fetch_add(1, Ordering::Relaxed);
            let credentials = Credentials::new(*password.lock()).username("me");
            async move { Ok::<_, Infallible>(credentials) }
        }
    };
    let server = Server::from(scene.address.url()).credentials(provider);
    let _process = scene.process(guarded_config([server])).await;
    scene.connections_within(3 * SECOND).await;

    calls.store(0, Ordering::Relaxed);
    assert_eq!(scene.connections_within(4 * SECOND).await, 2);
    assert_eq!(calls.load(Ordering::Relaxed), 0);

    set_password(">new").await;
    *password.lock() = "new";
    scene.fail_over().await;
    scene.connections_within(3 * SECOND).await;
    assert!(scene.new_primary_is_used().await);
}
