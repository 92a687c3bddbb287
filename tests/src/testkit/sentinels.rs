//! A primary with a replica, and the Sentinels that monitor them.

use std::path::Path;

use redis::aio::MultiplexedConnection;
use redis::{Client, FromRedisValue, RedisResult, cmd};
use tempfile::TempDir;

use super::process::Process;
use super::server::{default_binary, free_port};
use crate::{HANG, RedisServer, eventually};

/// The name of the primary.
const PRIMARY: &str = "mymaster";

/// The password of the Sentinels. The servers have none.
const PASSWORD: &str = "sentinel";

/// A primary and its replica, which three Sentinels monitor as `mymaster`. Two of them begin a
/// failover two seconds after the primary stopped answering.
#[derive(Debug)]
pub struct Sentinels {
    servers: [RedisServer; 2],
    sentinels: Vec<Sentinel>,
}

#[derive(Debug)]
struct Sentinel {
    port: u16,
    /// `None` after it was killed.
    process: Option<Process>,
    _dir: TempDir,
}

impl Sentinels {
    /// Starts all processes, and waits until the Sentinels can fail over.
    pub async fn start() -> Self {
        // By default a primary waits five seconds for more replicas before it sends its data.
        let options = || RedisServer::options().config("repl-diskless-sync-delay", "0");
        let servers = [options().start().await, options().start().await];
        servers[1].follow(servers[0].port()).await;
        let sentinels = (0..3).map(|_| Sentinel::start(servers[0].port())).collect();
        let all = Self { servers, sentinels };
        all.hasten().await;
        all.can_fail_over().await;
        all
    }

    /// The ports of the Sentinels.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        self.sentinels.iter().map(|sentinel| sentinel.port)
    }

    /// The URL of a Sentinel on this port, with its password.
    #[must_use]
    pub fn url_of(port: u16) -> String {
        format!("redis://:{PASSWORD}@127.0.0.1:{port}")
    }

    /// The URLs of all Sentinels.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.ports().map(Self::url_of).collect()
    }

    /// The URL of the primary that names all Sentinels.
    #[must_use]
    pub fn url(&self) -> String {
        let hosts: Vec<String> = self.ports().map(|port| format!("127.0.0.1:{port}")).collect();
        format!("redis+sentinel://{}/{PRIMARY}?sentinel_password={PASSWORD}", hosts.join(","))
    }

    /// The server that most Sentinels name as the primary.
    pub async fn primary(&self) -> &RedisServer {
        let port = eventually(HANG, "the Sentinels to agree", async || {
            let mut ports = Vec::new();
            for sentinel in &self.sentinels {
                let answer = sentinel.ask::<(String, u16)>("GET-MASTER-ADDR-BY-NAME").await;
                ports.extend(answer.map(|(_, port)| port));
            }
            let votes = |port: &u16| ports.iter().filter(|other| *other == port).count();
            ports.iter().copied().find(|port| votes(port) > self.sentinels.len() / 2)
        });
        let port = port.await;
        self.servers.iter().find(|server| server.port() == port).expect("one of both servers")
    }

    /// Makes the replica the primary by `SENTINEL FAILOVER`. The previous primary still runs, and
    /// accepts writes for six seconds.
    pub async fn fail_over(&self) {
        self.can_fail_over().await;
        self.fail_over_now().await;
    }

    /// Makes the other server the primary, even if it has not become a replica since it was the
    /// primary itself.
    pub async fn fail_over_now(&self) {
        let before = self.primary().await.port();
        eventually(HANG, "a failover to begin", async || {
            self.sentinels[0].ask::<()>("FAILOVER").await
        })
        .await;
        eventually(HANG, "a failover", async || self.primary().await.port() != before).await;
    }

    /// Kills a Sentinel.
    pub fn kill(&mut self, i: usize) {
        self.sentinels[i].process = None;
    }

    /// Shortens the periods in which Sentinels notice other Sentinels and replicas. Versions before
    /// 7.0 keep the longer ones.
    async fn hasten(&self) {
        for sentinel in &self.sentinels {
            let hastened = eventually(HANG, "a Sentinel to answer", async || {
                match sentinel
                    .run::<()>(&["DEBUG", "info-period", "1000", "publish-period", "1500"])
                    .await
                {
                    Err(error) if error.is_io_error() => Err(error),
                    hastened => Ok(hastened.is_ok()),
                }
            });
            hastened.await;
        }
    }

    /// Waits until each Sentinel knows the others and the replica, which follows the primary.
    async fn can_fail_over(&self) {
        eventually(HANG, "the Sentinels to know all servers", async || {
            for sentinel in &self.sentinels {
                let known: Vec<Vec<String>> =
                    sentinel.ask("REPLICAS").await.map_err(|error| error.to_string())?;
                let is_up = |replica: &Vec<String>| {
                    let has = |field: &str, value: &str| {
                        replica.chunks(2).any(|pair| pair[0] == field && pair[1] == value)
                    };
                    has("flags", "slave") && has("master-link-status", "ok")
                };
                let others: Vec<redis::Value> =
                    sentinel.ask("SENTINELS").await.map_err(|error| error.to_string())?;
                if others.len() != 2 || known.len() != 1 || !known.iter().all(is_up) {
                    return Err(format!("{} other Sentinels, {known:?}", others.len()));
                }
            }
            Ok(())
        })
        .await;
    }
}

impl Sentinel {
    fn start(primary: u16) -> Self {
        let dir = tempfile::Builder::new().prefix("redlock-").tempdir().expect("a folder");
        let port = free_port().expect("a free port");
        let config = dir.path().join("sentinel.conf");
        let text = format!(
            "port {port}\nbind 127.0.0.1\ndir {}\nrequirepass {PASSWORD}\nsentinel sentinel-pass {PASSWORD}\n\
             sentinel monitor {PRIMARY} 127.0.0.1 {primary} 2\n\
             sentinel down-after-milliseconds {PRIMARY} 2000\nsentinel failover-timeout {PRIMARY} 5000\n",
            dir.path().display()
        );
        std::fs::write(&config, text).expect("the folder is writable");
        let arguments = [config.as_path(), Path::new("--sentinel")];
        let process = Process::start(&default_binary(), &arguments, &dir.path().join("log"), &[]);
        Self { port, process: Some(process.expect("the server is installed")), _dir: dir }
    }

    /// Runs a subcommand of `SENTINEL` about the primary.
    async fn ask<T: FromRedisValue>(&self, subcommand: &str) -> RedisResult<T> {
        self.run(&[subcommand, PRIMARY]).await
    }

    async fn run<T: FromRedisValue>(&self, subcommand: &[&str]) -> RedisResult<T> {
        let client = Client::open(Sentinels::url_of(self.port))?;
        let mut connection: MultiplexedConnection =
            client.get_multiplexed_async_connection().await?;
        cmd("SENTINEL").arg(subcommand).query_async(&mut connection).await
    }
}
