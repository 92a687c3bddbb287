//! A failover behind an address that never changes, as with a load balancer. New connections reach
//! the promoted replica, and open ones stay with the previous primary.

mod probes;
mod refusals;
mod second_holders;

use std::time::Duration;

use redlock_core::config::{ConfigBuilder, Server};
use redlock_core::{Guard, Redlock};
use redlock_tests::{
    Fleet, HANG, Proxy, RedisServer, all_answer, eventually, guarded_config, in_long_steps_with,
    provision,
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
        has_replicas(&self.servers[0], 1).await;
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

    /// Changes the password of the user `name` on the servers that run. Open connections stay
    /// logged in.
    async fn set_password(&self, name: &str, password: &str) {
        let password = format!(">{password}");
        for server in self.servers.iter().filter(|server| server.is_running()) {
            let user = ["ACL", "SETUSER", name, "on", "resetpass", &password, "~*", "+@all"];
            server.run(&user).await;
        }
    }

    /// Creates the user `name` with the password `old`, and returns the URL with that login.
    async fn url_of_user(&self, name: &str) -> String {
        self.set_password(name, "old").await;
        format!("redis://{name}:old@127.0.0.1:{}", self.address.port())
    }

    /// Lets virtual time pass, and returns how many connections were opened meanwhile.
    async fn connections_within(&self, time: Duration) -> u64 {
        let before = self.address.accepted();
        in_long_steps_with(&self.servers, async { sleep(time).await }).await;
        self.address.accepted() - before
    }

    /// Whether a process has begun the quarantine of the new primary.
    async fn new_primary_is_used(&self) -> bool {
        let commands = self.servers[1].command_stats().await;
        // Redis 6.2 names no subcommands.
        commands.contains_key("script|load") || commands.contains_key("script")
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

/// Settings with the smallest `max_ttl` that is allowed.
fn with_ttl(server: impl Into<Server>, ttl: Duration) -> ConfigBuilder {
    guarded_config([server]).ttl(ttl).max_ttl(ttl).server_deadline(ttl / 4)
}

async fn held(redlock: &Redlock) -> Guard {
    redlock.lock("seat").wait(HANG).await.unwrap()
}

/// Waits until the primary lists this number of replicas as online.
async fn has_replicas(primary: &RedisServer, replicas: usize) {
    eventually(HANG, "the replicas of the primary", async || {
        let info: String = primary.try_run("INFO replication").await.unwrap();
        info.matches("state=online").count() == replicas
    })
    .await;
}
