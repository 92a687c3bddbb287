//! Chooses the server to which a `SharedConnection` connects next.
//!
//! Usually the next server is the primary, which [`Client`] finds as for any other connection. But
//! `Client` can't find the right node of a Redis Cluster if a plain `redis://` URL names one of its
//! nodes, or if the user may not run `CLUSTER NODES`. In those cases, the connection goes to a
//! *seed*, a node that the URL lists, and follows its `MOVED` replies.

use std::time::Duration;

use tokio::time::timeout;

use crate::cause::Cause;
use crate::client::resp::Frame;
use crate::client::{Client, PrimaryConnection};
use crate::config::{CheckedServer, Endpoint, MAX_CONNECT_DEADLINE};
use crate::tasks::reporter;

/// The deadline for connecting to one of several seeds, which are the nodes that the URL names. It
/// is short, so that a seed that does not answer leaves time for the others.
const SEED_DEADLINE: Duration = Duration::from_secs(1);

/// The maximum lifetime of a connection from a pool. It is short, because a pool does not reveal
/// its host name. So DNS can't be watched, and only a new connection reaches the new primary after
/// a failover.
const POOL_AGE: Duration = Duration::from_secs(3);

/// Where to connect next, judging by how the server of the last connection has replied or failed to
/// reply.
#[derive(Default)]
pub(super) enum Hint {
    #[default]
    None,
    /// The server has stopped answering or is not a working primary, so another seed is tried
    /// first.
    Elsewhere,
    /// The server has answered `MOVED` with this `host:port`.
    Redirect(String),
}

#[derive(Clone)]
pub(super) struct ServerPicker {
    client: Client,
    /// The servers to try in turn. Empty if `client` asks Sentinels or a cluster for the primary.
    seeds: Vec<CheckedServer>,
    /// The cluster node that the last `MOVED` reply has named as the owner of the hash slot.
    owner: Option<CheckedServer>,
    has_connected: bool,
    /// How long a connection is used if neither Sentinels nor a cluster name the primary. The
    /// address may belong to a proxy, behind which only a new connection reaches the new primary
    /// after a failover.
    age: Duration,
}

impl ServerPicker {
    pub(super) fn new(server: CheckedServer, age: Duration) -> Self {
        let seeds = match server.endpoint {
            Endpoint::Tcp { .. } | Endpoint::Unix(_) => vec![server.clone()],
            Endpoint::Sentinel { .. } | Endpoint::Cluster { .. } => Vec::new(),
        };
        let age = if server.has_pool() { age.min(POOL_AGE) } else { age };
        Self { client: Client::new(server), seeds, owner: None, has_connected: false, age }
    }

    pub(super) fn server(&self) -> &CheckedServer {
        &self.client.server
    }

    /// Returns for how long a connection may be used, or `None` if the connection notices every
    /// failover by itself.
    pub(super) fn max_age(&self) -> Option<Duration> {
        (!self.seeds.is_empty()).then_some(self.age)
    }

    /// Updates `hint` if this error reply says that the next connection should go to another
    /// server.
    pub(super) fn read_hint(&self, code: &str, message: &str, hint: &mut Hint) {
        match (code, message.rsplit_once(' ')) {
            ("MOVED", Some((_, node))) if !self.client.server.has_pool() => {
                *hint = Hint::Redirect(node.into())
            }
            ("MOVED" | "READONLY" | "CLUSTERDOWN" | "MASTERDOWN", _) => *hint = Hint::Elsewhere,
            // `ASK` is deliberately not followed. While a hash slot migrates, the target node would
            // report a key that has not moved yet as missing.
            _ => {}
        }
    }

    pub(super) async fn open(&mut self, hint: Hint) -> Result<PrimaryConnection, Cause> {
        if self.seeds.is_empty() {
            let opened = Box::pin(self.client.connect(MAX_CONNECT_DEADLINE)).await;
            self.has_connected |= opened.is_ok();
            if self.has_connected || !self.fall_back_to_seeds().await {
                return opened;
            }
        }
        match hint {
            Hint::Redirect(node) => {
                self.owner = self.redirected(&node);
                if let Some(owner) = &self.owner {
                    return self.open_to(owner, MAX_CONNECT_DEADLINE).await;
                }
            }
            Hint::Elsewhere => self.seeds.rotate_left(1),
            Hint::None => {}
        }
        let deadline = if self.seeds.len() > 1 { SEED_DEADLINE } else { MAX_CONNECT_DEADLINE };
        let mut opened = self.open_to(&self.seeds[0], deadline).await;
        for _ in 1..self.seeds.len() {
            if opened.is_err() {
                self.seeds.rotate_left(1);
                opened = self.open_to(&self.seeds[0], deadline).await;
            }
        }
        // Try the target of the last redirect only after all seeds have failed, because its address
        // may belong to another server by now.
        match (opened, &self.owner) {
            (Err(cause), Some(owner)) => self.open_to(owner, deadline).await.map_err(|_| cause),
            (opened, _) => opened,
        }
    }

    /// Sends `CLUSTER NODES` to the seeds until one answers. If that seed rejects the command,
    /// switches for good to connecting to the seeds and following their redirects, and returns
    /// `true`.
    async fn fall_back_to_seeds(&mut self) -> bool {
        let seeds = self.client.server.endpoint.seeds().iter();
        let seeds: Vec<_> =
            seeds.map(|seed| self.client.server.located_at(seed.host.clone(), seed.port)).collect();
        for seed in &seeds {
            let Ok(mut connection) = self.open_to(seed, SEED_DEADLINE).await else { continue };
            connection.requests().command(2).arg("CLUSTER").arg("NODES");
            match timeout(SEED_DEADLINE, connection.reply()).await {
                Ok(Ok(Frame::Error(error)))
                    if error.starts_with(b"NOPERM ") || error.starts_with(b"ERR ") =>
                {
                    reporter::warn!(
                        server = %self.client.server.address(), error = %String::from_utf8_lossy(error),
                        "the client can't ask the cluster for its primaries, so it notices a failover late; grant the \
                         user +cluster|nodes"
                    );
                    self.seeds = seeds;
                    return true;
                }
                Ok(Ok(_)) => break,
                Ok(Err(_)) | Err(_) => {}
            }
        }
        false
    }

    /// Returns the server at `node`, the `host:port` from a `MOVED` reply. If the host is empty or
    /// `?`, the host of the current seed is used.
    fn redirected(&self, node: &str) -> Option<CheckedServer> {
        let (host, port) = node.rsplit_once(':')?;
        let host = match (host, &self.seeds.first()?.endpoint) {
            ("" | "?", Endpoint::Tcp { host, .. }) => host.as_str(),
            _ => host.trim_matches(['[', ']']),
        };
        Some(self.client.server.located_at(host.into(), port.parse().ok()?))
    }

    async fn open_to(
        &self,
        server: &CheckedServer,
        deadline: Duration,
    ) -> Result<PrimaryConnection, Cause> {
        let mut client = Client::new(server.clone());
        client.patience = self.client.patience.clone();
        // The futures are boxed, because they would otherwise make the future of each caller large.
        if server.has_pool() {
            Ok(Box::pin(client.begin(deadline)).await?.without_login())
        } else {
            Box::pin(client.connect(deadline)).await
        }
    }
}
