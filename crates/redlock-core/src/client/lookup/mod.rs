//! DNS lookups of host names.
//!
//! The system's resolver can take many seconds, because it waits for each name server that is down.
//! So each lookup runs on its own thread, and continues when its caller gives up. The next
//! connection to the same host name then gets the result.
//!
//! All connections of the process share each result for a second, so that reconnecting during an
//! outage of a server does not flood the resolver. Sharing does not delay the detection of a
//! failover, because `PrimaryCheck` measures the age of a result from the start of its lookup.
//!
//! While the resolver gives no answer, a connection uses the *last known* addresses, which are
//! those from the resolver's last answer. Every new answer replaces them, even the answer that the
//! host name does not exist.

mod last_known;
mod shared;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::last_known::Name;
#[cfg(feature = "__verify")]
pub(crate) use self::shared::replaced;
use crate::cause::{Cause, CauseKind};
use crate::clock::Moment;
use crate::config::{CheckedServer, Endpoint};

/// How long a new connection waits for the lookup of a name that has no last known address.
const LOOKUP_WAIT: Duration = Duration::from_secs(30);

/// The addresses of a server, and how they were found.
#[derive(Clone, Debug, Default)]
pub(crate) struct Route {
    pub(crate) addresses: Vec<SocketAddr>,
    /// The host name that was looked up. It is `None` if no lookup was needed.
    pub(crate) name: Option<Name>,
    /// Whether the addresses come from an earlier answer, because the resolver gave none this time.
    pub(crate) is_last_known: bool,
}

impl Route {
    /// Records the run id of the server that this route has reached. If the route uses last known
    /// addresses, checks the run id instead, and fails unless it equals the one recorded earlier.
    ///
    /// While the resolver gives no answer, a last known address may have been reassigned to another
    /// server, which would grant locks that other processes hold. An unchanged run id proves that
    /// the address still reaches the same server process.
    pub(crate) fn reached(&self, run_id: Option<&Arc<str>>) -> Result<(), Cause> {
        let Some(name) = &self.name else { return Ok(()) };
        if !self.is_last_known {
            name.note_run_id(run_id);
        } else if run_id.is_none() || name.run_id().as_ref() != run_id {
            let doubt =
                "the server at its last known address has restarted, or may be a different server";
            let resolver = slow_resolver();
            return Err(resolver.reworded(format!("{resolver}, and {doubt}")));
        }
        Ok(())
    }
}

/// The cause to report while connecting still waits for the resolver.
pub(crate) fn slow_resolver() -> Cause {
    Cause::new(
        CauseKind::SlowResolver,
        "the resolver of this machine has not answered for its host name",
    )
}

/// Adds to `cause` that the resolver has not answered, if a lookup for this server is still
/// running.
pub(crate) fn blame_resolver(server: &CheckedServer, cause: Cause) -> Cause {
    let resolver = slow_resolver();
    if is_looking_up(server) && cause.kind != resolver.kind {
        resolver.reworded(format!("{cause}: {resolver}"))
    } else {
        cause
    }
}

/// Returns the socket addresses of a server, after looking up its host name if it has one. The list
/// is empty if the server has no TCP endpoint, as with a Unix socket, or is reached through a pool.
pub(crate) async fn addresses(server: &CheckedServer) -> Result<Vec<SocketAddr>, Cause> {
    Ok(route(server).await?.addresses)
}

/// Returns the current addresses of a server, or the last known ones while the resolver gives no
/// answer.
pub(crate) async fn route(server: &CheckedServer) -> Result<Route, Cause> {
    if server.has_pool() {
        return Ok(Route::default());
    }
    let Endpoint::Tcp { host, port, .. } = &server.endpoint else { return Ok(Route::default()) };
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(Route { addresses: vec![(address, *port).into()], ..Route::default() });
    }
    let name = Name::of(server.address(), server.name_to_look_up(host));
    let mut route = route_by(name).await?;
    route.addresses.iter_mut().for_each(|address| address.set_port(*port));
    Ok(route)
}

async fn route_by(name: Name) -> Result<Route, Cause> {
    let mut result = shared::take_recent(&name.host);
    if result.is_none() {
        let mut lookup = shared::look_up(&name.host, shared::REUSE)?;
        result = lookup.briefly().await;
        if result.is_none() && name.addresses().is_none() {
            result = lookup.within(LOOKUP_WAIT).await;
        }
        result = shared::take_recent(&name.host).or(result);
    }
    if result.as_ref().is_none_or(|result| result.is_unanswered)
        && let Some(addresses) = name.addresses()
    {
        return Ok(Route { addresses, name: Some(name), is_last_known: true });
    }
    let addresses = result.ok_or_else(slow_resolver)?.addresses?;
    name.note_answer();
    Ok(Route { addresses, name: Some(name), is_last_known: false })
}

/// Returns the start time of the latest lookup of `name`, and the addresses from the resolver's
/// last answer.
///
/// If the latest lookup has ended and began at least `max_age` ago, begins a new one first. Waits
/// for a running lookup until 500 ms after its start (`KNOWN_NAME_WAIT`), so the addresses may come
/// from an earlier lookup. Returns `None` if no thread can be started for the lookup.
pub(crate) async fn refresh(name: &Name, max_age: Duration) -> Option<(Moment, Vec<IpAddr>)> {
    let mut lookup = shared::look_up(&name.host, max_age).ok()?;
    lookup.briefly().await;
    Some((lookup.began, shared::last_ips(&name.host)))
}

/// Whether a lookup of one of this server's host names is still running.
pub(crate) fn is_looking_up(server: &CheckedServer) -> bool {
    last_known::hosts_of(server.address()).iter().any(|host| shared::is_running(host))
}
