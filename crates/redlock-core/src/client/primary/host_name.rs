//! Detects failovers through DNS: a connection ends when its host name resolves to another server.
//!
//! A server that shows no replica is checked too, because a previous primary forgets its replica
//! after `repl-timeout` or a restart. It then looks like a standalone server, and would keep
//! granting locks while the new primary does too (`model --mutant M66`, `M69`).
//!
//! A connection stays open while the resolver gives no answer, or answers that the host name has no
//! address. So during an outage of the resolver a failover goes unnoticed, just as with an outdated
//! answer.

use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::check::{Confirmed, INTERVAL, PrimaryCheck, Source};
use crate::cause::{Cause, CauseKind};
use crate::client::lookup::{Name, Route, refresh};
use crate::client::probe::{MAX_ADDRESSES, info_at};
use crate::clock::system_now;
use crate::config::{CheckedServer, Endpoint};
use crate::tasks::reporter;

/// The maximum length of `Peer::other_addresses`.
const MAX_OTHER_ADDRESSES: usize = 32;

/// Returns the check for a connection to `address`. Returns `None` if the server was configured
/// without a host name, or with `localhost` or a name below it, which always means this machine.
pub(in crate::client) fn check(
    server: &CheckedServer,
    route: Route,
    address: IpAddr,
) -> Option<PrimaryCheck> {
    let Endpoint::Tcp { host, .. } = &server.endpoint else { return None };
    if is_localhost(host) {
        return None;
    }
    let name = route.name?;
    let address = address.to_canonical();
    let confirmed = Confirmed::new(None);
    let peer = Peer { server: server.clone(), address, other_addresses: Vec::new() };
    let watching = peer.watch(name, Arc::clone(&confirmed));
    Some(PrimaryCheck::new(Source::HostName(address), confirmed, watching))
}

/// The server that a connection has reached, and the IP address at which it was reached.
struct Peer {
    server: CheckedServer,
    address: IpAddr,
    /// Other addresses of the same server.
    other_addresses: Vec<IpAddr>,
}

impl Peer {
    /// Looks the host name up once a second, and renews `confirmed` each time. When the name
    /// resolves to another server, returns the reason to end the connection.
    async fn watch(mut self, name: Name, confirmed: Arc<Confirmed>) -> Cause {
        loop {
            let mut begun = system_now();
            if let Some((sent_at, addresses)) = refresh(&name, INTERVAL).await {
                if !self.is_reached_at(&addresses).await {
                    return self.leave(&addresses);
                }
                if begun.since(sent_at) < INTERVAL {
                    begun = begun.min(sent_at);
                }
            }
            confirmed.renew(begun);
            sleep(INTERVAL.saturating_sub(system_now().since(begun))).await;
        }
    }

    /// Returns `true` if the `addresses` from a DNS answer still lead to the connected server, or
    /// if the list is empty.
    ///
    /// A server can have several addresses, of which each answer may list only some. So if an
    /// answer lists only unknown addresses, the servers there are asked for their run ids. The
    /// result is then `true` only if the connected server and at least one of them answer, all with
    /// the same run id.
    async fn is_reached_at(&mut self, addresses: &[IpAddr]) -> bool {
        let is_known =
            |address: &IpAddr| *address == self.address || self.other_addresses.contains(address);
        if addresses.is_empty() || addresses.iter().any(is_known) {
            return true;
        }
        let asked = addresses.iter().take(MAX_ADDRESSES);
        let others = join_all(asked.map(|address| self.run_id_at(*address)));
        let (own, others) = tokio::join!(self.run_id_at(self.address), others);
        let Some((_, own)) = own else { return false };
        let others: Vec<_> = others.into_iter().flatten().collect();
        if others.is_empty() || others.iter().any(|(_, run_id)| *run_id != own) {
            return false;
        }
        self.other_addresses.splice(..0, others.into_iter().map(|(address, _)| address));
        self.other_addresses.truncate(MAX_OTHER_ADDRESSES);
        true
    }

    /// Asks the server at an address for its run id. `None` if it does not answer.
    async fn run_id_at(&self, address: IpAddr) -> Option<(IpAddr, Arc<str>)> {
        Some((address, info_at(&self.server, address, "server").await?.run_id()?))
    }

    fn leave(&self, addresses: &[IpAddr]) -> Cause {
        reporter::info!(
            server = %self.server.address(), from = %self.address, to = ?addresses,
            "the host name leads to another server; connecting to it"
        );
        Cause::new(
            CauseKind::NotPrimary,
            format!("its host name no longer leads to {}", self.address),
        )
    }
}

/// Whether the name always means this machine (RFC 6761).
fn is_localhost(host: &str) -> bool {
    let last_label = host.trim_end_matches('.').rsplit('.').next();
    last_label.is_some_and(|label| label.eq_ignore_ascii_case("localhost"))
}
