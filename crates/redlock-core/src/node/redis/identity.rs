//! Checks that the configured servers are different ones, and that each address leads to one of them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::connection::Connection;
use super::lookup::addresses;
use super::server_info::ServerInfo;
use crate::config::{CheckedServer, Endpoint, Login};
use crate::node::lane::link::Cause;

/// The largest number of addresses of one host name that are compared.
pub(super) const MAX_ADDRESSES: usize = 4;

/// Connections to a host name with one address, which may be that of a load balancer.
const TRIES: usize = 2;

/// The deadline for asking the server at one address.
const PROBE_DEADLINE: Duration = Duration::from_secs(1);

/// The run id of each server of a `Redlock`. Two addresses with the same run id would count the vote of
/// one server twice.
#[derive(Debug, Default)]
pub(crate) struct Identities {
    /// The address of each server, and its run id. Primaries of different Sentinels can have the same address, which is
    /// their name, so the pointers are compared.
    runs: Mutex<Vec<(Arc<str>, Arc<str>)>>,
}

impl Identities {
    /// Records the run id of a server, and returns an error if another server has it.
    pub(crate) fn register(&self, address: &Arc<str>, run_id: &Arc<str>) -> Result<(), String> {
        let mut runs = self.runs.lock();
        if let Some((other, _)) =
            runs.iter().find(|(other, id)| !Arc::ptr_eq(other, address) && id == run_id)
        {
            return Err(format!("it is the same server as {other}, name independent servers"));
        }
        runs.retain(|(other, _)| !Arc::ptr_eq(other, address));
        runs.push((Arc::clone(address), Arc::clone(run_id)));
        Ok(())
    }
}

/// The run ids of the servers behind further connections to the same address. Failed connections are
/// ignored.
pub(crate) async fn runs_behind(server: &CheckedServer, login: Option<&Login>) -> Vec<Arc<str>> {
    let addresses = addresses(server).await.unwrap_or_default();
    let tried: Vec<Option<SocketAddr>> = match addresses.len() {
        0 | 1 => vec![None; TRIES],
        _ => addresses.into_iter().take(MAX_ADDRESSES).map(Some).collect(),
    };
    let infos = tried.into_iter().map(|address| read_info(server, address, login, "server"));
    join_all(infos).await.into_iter().filter_map(|info| info.ok()?.run_id()).collect()
}

/// A section of the `INFO` of the server at an address that its host name has or had. `None` if it does not answer in time.
pub(super) async fn info_at(
    server: &CheckedServer,
    address: IpAddr,
    section: &str,
) -> Option<ServerInfo> {
    let Endpoint::Tcp { port, .. } = server.endpoint else { return None };
    let asking = async {
        let login = server.login().await.ok()?;
        read_info(server, Some(SocketAddr::new(address, port)), login.as_ref(), section).await.ok()
    };
    timeout(PROBE_DEADLINE, asking).await.ok()?
}

/// Asks the server at one address, or at any address of its name.
async fn read_info(
    server: &CheckedServer,
    address: Option<SocketAddr>,
    login: Option<&Login>,
    section: &str,
) -> Result<ServerInfo, Cause> {
    let mut connection = Connection::open_at(server, address, login).await?;
    connection.requests().command(2).arg("INFO").arg(section);
    let mut server_info = ServerInfo::default();
    server_info.add(&connection.reply().await?);
    Ok(server_info)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_with_two_addresses_is_refused_and_a_restarted_server_is_not() {
        let identities = Identities::default();
        let (a, b): (Arc<str>, Arc<str>) = ("a:1".into(), "b:1".into());
        identities.register(&a, &"run-1".into()).unwrap();
        let refused = identities.register(&b, &"run-1".into()).unwrap_err();
        assert!(refused.contains("same server as a:1"), "{refused}");
        identities.register(&a, &"run-2".into()).unwrap();
        identities.register(&b, &"run-1".into()).unwrap();
        // Primaries of different Sentinels can have one name.
        let other = Arc::from(&*a);
        let refused = identities.register(&other, &"run-2".into()).unwrap_err();
        assert!(refused.contains("same server as a:1"), "{refused}");
    }
}
