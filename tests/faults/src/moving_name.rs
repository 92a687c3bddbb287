//! A run on a primary with a replica, behind a host name that follows each failover.
//!
//! Each client has its own name, which stands for the resolver of its machine. Every second
//! resolver is late, within the documented limit. The previous primary stays reachable for all
//! clients until it becomes the replica of the new one.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use redlock_core::internals::resolve_by;
use redlock_tests::{Proxy, RedisServer, free_port};
use tokio::time::sleep;

use super::processes::{Job, Processes};
use super::resharding::Groups;
use super::{Fault, Kind, Options, Switch, setup, single_server};

/// By how much `max_ttl` exceeds the time to live of the locks. Resolvers may lag by one second
/// more.
pub(crate) const MAX_TTL_MARGIN: Duration = Duration::from_secs(3);

/// The time by which the late resolvers lag. It leaves a second for a busy machine.
const LAG: Duration = Duration::from_secs(3);

/// The time by which a quarantine after a failover exceeds `max_ttl`, and some time for locks after
/// it.
const BEYOND_QUARANTINE: Duration = Duration::from_secs(6);

const ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 2), Ipv4Addr::new(127, 0, 0, 3)];

/// Two servers at the same port of the two [`ADDRESSES`].
pub(crate) struct Pair {
    servers: [RedisServer; 2],
    proxies: [Proxy; 2],
    primary: usize,
    clients: usize,
    /// For how long the previous primary stays a primary after the last resolver has followed.
    rivalry: Duration,
    folder: PathBuf,
}

impl Pair {
    pub(crate) async fn start(options: &Options, folder: &Path) -> Self {
        // Without a file from the replication, a restart loses all data.
        let server = RedisServer::options().config("repl-diskless-load", "swapdb");
        let start = || server.clone().config("repl-diskless-sync-delay", "0").start();
        let servers: [RedisServer; 2] = tokio::join!(start(), start()).into();
        servers[1].follow(servers[0].port()).await;
        if options.guard == Switch::On {
            let operator = setup::operator(options, &[servers[0].url()], Groups::One);
            redlock_tests::provision(&operator).await;
        }
        let port = free_port().expect("a free port");
        let proxy = |side: usize| Proxy::start_at((ADDRESSES[side], port), servers[side].port());
        let proxies = tokio::join!(proxy(0), proxy(1)).into();
        let rivalry = options.ttl + MAX_TTL_MARGIN + BEYOND_QUARANTINE;
        let clients = options.clients;
        let folder = folder.to_owned();
        let pair = Self { servers, proxies, primary: 0, clients, rivalry, folder };
        (0..clients).for_each(|client| pair.lead_to_primary(client));
        pair
    }

    fn lead_to_primary(&self, client: usize) {
        let file = self.folder.join(host(client));
        let next = self.folder.join("next.address");
        fs::write(&next, ADDRESSES[self.primary].to_string()).expect("an address can be written");
        fs::rename(next, file).expect("an address can be replaced");
    }

    fn late_clients(&self) -> impl Iterator<Item = usize> {
        (1..self.clients).step_by(2)
    }

    /// Promotes the replica, and moves the names of the timely clients.
    async fn promote(&mut self) {
        self.primary = 1 - self.primary;
        self.servers[self.primary].promote().await;
        (0..self.clients).step_by(2).for_each(|client| self.lead_to_primary(client));
    }

    async fn move_late_names(&self) {
        sleep(LAG).await;
        self.late_clients().for_each(|client| self.lead_to_primary(client));
    }

    async fn replicate(&self) {
        self.servers[1 - self.primary].follow(self.servers[self.primary].port()).await;
    }
}

impl single_server::Service for Pair {
    fn urls(&self, client: usize) -> Vec<String> {
        vec![format!("redis://{}:{}", host(client), self.proxies[0].port())]
    }

    async fn inject(&mut self, fault: &Fault, load: &Processes) {
        let previous = self.primary;
        match fault.kind {
            Kind::Kill => self.servers[previous].restart().await,
            Kind::Crash => {
                self.servers[previous].kill();
                self.promote().await;
                let restarting = async {
                    self.servers[previous].restart().await;
                    // New processes know only what the restarted server says of itself.
                    for client in self.late_clients() {
                        load.replace(client).await;
                    }
                };
                tokio::join!(restarting, self.move_late_names());
                sleep(self.rivalry).await;
            }
            Kind::Failover => {
                self.promote().await;
                tokio::join!(self.replicate(), self.move_late_names());
            }
            Kind::Takeover => {
                self.promote().await;
                self.move_late_names().await;
                sleep(self.rivalry).await;
            }
            other => unreachable!("{other:?} is no fault behind a name"),
        }
        self.replicate().await;
    }

    async fn keys(&self) -> usize {
        self.servers[self.primary].keys().await.len()
    }
}

fn host(client: usize) -> String {
    format!("client-{client}.test")
}

/// Answers the lookups of a client process from the files that the run writes.
pub(crate) fn resolve_from_files(job: &Job) {
    for host in (0..job.options.clients).map(host) {
        let file = job.folder.join(&host);
        resolve_by(&host, move || {
            let address: IpAddr = fs::read_to_string(&file)?.parse().map_err(io::Error::other)?;
            Ok(vec![address])
        });
    }
}
