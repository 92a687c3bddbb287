//! Checks that a host name still resolves to the server of an open connection.
//!
//! A primary that is cut off can't tell a promoted replica from a dead one, and keeps granting locks. Only its name shows
//! the failover. So each connection checks the name once a second, and ends if the name leads to another server.
//! [`promotion`](crate::quarantine::promotion) makes the new primary wait for that. A server without replicas is checked too,
//! because a previous primary forgets its replica after `repl-timeout` or a restart (`model --mutant M66`, `M69`).
//!
//! A connection stays open while the resolver gives no answer, or answers that the name has no address. So an outage of
//! the resolver does not stop the locks. It has the same effect as an outdated answer.

use std::fmt;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{Fuse, FutureExt, join_all};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::identity::{MAX_ADDRESSES, info_at};
use super::lookup::{Name, Route, now, refresh};
use super::server_info::ServerInfo;
use crate::clock::Moment;
use crate::config::{CheckedServer, Endpoint};
use crate::node::lane::link::Cause;
use crate::tasks::reporter;

/// The time from one lookup to the next.
const INTERVAL: Duration = Duration::from_secs(1);

/// For how long after the start of a check the replies of the server count. Later replies wait for the next check, as
/// after the process was suspended.
const TRUST: Duration = Duration::from_secs(2);

/// The largest number of addresses that a connection remembers for its server.
const MOST_ALIASES: usize = 32;

/// An address, and the run id of the server there.
type RunAt = (IpAddr, Arc<str>);

/// Ends a connection to an address that the host name no longer leads to.
pub(super) struct NameCheck {
    target: Arc<Target>,
    /// Ends when the name leads to another server.
    watching: Fuse<Pin<Box<dyn Future<Output = Cause> + Send>>>,
    /// The result of `watching`.
    ended: Option<Cause>,
}

/// The other end of a connection.
struct Target {
    server: CheckedServer,
    name: Name,
    address: IpAddr,
    run_id: Mutex<Option<Arc<str>>>,
    /// When the last completed check began.
    checked_at: Mutex<Option<Moment>>,
}

impl NameCheck {
    /// Returns the check of a connection to `address`. `None` if the server has no name that could move.
    pub(super) fn of(server: &CheckedServer, route: &Route, address: IpAddr) -> Option<Self> {
        let Endpoint::Tcp { host, .. } = &server.endpoint else { return None };
        let name = route.name.clone().filter(|_| !is_localhost(host))?;
        let target = Arc::new(Target {
            server: server.clone(),
            address: address.to_canonical(),
            run_id: Mutex::new(name.run_id()),
            checked_at: Mutex::new(None),
            name,
        });
        let watching: Pin<Box<dyn Future<Output = Cause> + Send>> =
            Box::pin(Arc::clone(&target).watch());
        Some(Self { target, watching: watching.fuse(), ended: None })
    }

    /// The address of the server.
    pub(super) fn address(&self) -> IpAddr {
        self.target.address
    }

    /// Takes the description that the server gave in the handshake.
    pub(super) fn introduce(&mut self, info: &ServerInfo) {
        *self.target.run_id.lock() = info.run_id();
    }

    /// Ready if a reply that has arrived by now counts. Fails if the connection must not be used any longer.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Cause>> {
        if let Poll::Ready(cause) = self.watching.poll_unpin(cx) {
            self.ended = Some(cause);
        }
        let is_recent = |checked_at: Moment| now().since(checked_at) <= TRUST;
        match &self.ended {
            Some(cause) => Poll::Ready(Err(cause.clone())),
            // `watching` wakes the task when its next check is complete.
            None if !self.target.checked_at.lock().is_some_and(is_recent) => Poll::Pending,
            None => Poll::Ready(Ok(())),
        }
    }
}

impl Target {
    /// Checks the name until it leads to another server, and returns that as the reason to end the connection.
    async fn watch(self: Arc<Self>) -> Cause {
        let mut aliases = Vec::new();
        loop {
            let mut begun = now();
            if let Some((asked_at, addresses)) = refresh(&self.name, INTERVAL).await {
                if !self.is_behind(&addresses, &mut aliases).await {
                    return self.leave(&addresses);
                }
                if begun.since(asked_at) < INTERVAL {
                    begun = begun.min(asked_at);
                }
            }
            *self.checked_at.lock() = Some(begun);
            sleep(INTERVAL.saturating_sub(now().since(begun))).await;
        }
    }

    /// Whether an answer of the resolver still leads to this server. `aliases` keeps its other addresses.
    ///
    /// A server can have several addresses, of which each answer may have only some. So the run id decides.
    async fn is_behind(&self, addresses: &[IpAddr], aliases: &mut Vec<RunAt>) -> bool {
        if addresses.is_empty() || addresses.contains(&self.address) {
            return true;
        }
        let Some(own) = self.run_id.lock().clone() else { return false };
        // The run id is a guess until the handshake has confirmed it.
        aliases.retain(|(_, run)| *run == own);
        if aliases.iter().any(|(alias, _)| addresses.contains(alias)) {
            return true;
        }
        let asked = addresses.iter().take(MAX_ADDRESSES);
        let runs = join_all(asked.map(|address| self.run_at(*address))).await;
        let runs: Vec<RunAt> = runs.into_iter().flatten().collect();
        if runs.is_empty() || runs.iter().any(|(_, run)| *run != own) {
            return false;
        }
        aliases.splice(..0, runs);
        aliases.truncate(MOST_ALIASES);
        true
    }

    /// Asks the server at an address for its run id. `None` if it does not answer.
    async fn run_at(&self, address: IpAddr) -> Option<RunAt> {
        Some((address, info_at(&self.server, address, "server").await?.run_id()?))
    }

    fn leave(&self, addresses: &[IpAddr]) -> Cause {
        reporter::info!(
            server = %self.server.address(), from = %self.address, to = ?addresses,
            "the host name leads to another server; connecting to it"
        );
        Cause(format!("its host name no longer leads to {}", self.address).into())
    }
}

impl fmt::Debug for NameCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NameCheck").field("address", &self.address()).finish_non_exhaustive()
    }
}

/// Whether the name always means this machine (RFC 6761).
fn is_localhost(host: &str) -> bool {
    let last_label = host.trim_end_matches('.').rsplit('.').next();
    last_label.is_some_and(|label| label.eq_ignore_ascii_case("localhost"))
}
