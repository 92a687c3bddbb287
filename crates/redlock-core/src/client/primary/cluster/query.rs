//! Asks one node of a cluster which members the cluster has, and which of them owns the hash slot
//! of the locks.

use std::time::Duration;

use futures_util::future::join;

use super::routes::{Answer, Target};
use super::view::View;
use crate::cause::{Cause, CauseKind};
use crate::client::connection::Connection;
use crate::client::error::error_code;
use crate::client::lookup::addresses;
use crate::client::patience::Patience;
use crate::client::primary::kept::KeptConnection;
use crate::client::resp::Frame;
use crate::clock::{Moment, system_now};
use crate::config::{CheckedServer, NodeAddress};

/// The deadline for a connection to a node. The resolver and a credentials provider have their own
/// deadlines.
const CONNECT_DEADLINE: Duration = Duration::from_secs(1);

/// The deadline for the answer of a node.
const ANSWER_DEADLINE: Duration = Duration::from_secs(1);

/// If the host name of a seed has several addresses, at most this many are asked.
const MAX_SEED_ADDRESSES: usize = 16;

/// Sends `CLUSTER NODES` to `target`, and returns the answer.
pub(super) async fn ask(
    cluster: &CheckedServer,
    target: &Target,
    kept: &mut KeptConnection,
    patience: &Patience,
) -> Answer {
    let node = cluster.located_at(target.address.host.clone(), target.address.port);
    let begun_at = system_now();
    let is_new_seed = target.id.is_none() && !kept.is_open();
    let other_addresses =
        async { if is_new_seed { other_addresses_of(&node).await } else { Vec::new() } };
    let asking = async {
        // The future is boxed, because it is large.
        let connecting =
            async { Box::pin(Connection::open(&node, CONNECT_DEADLINE, patience)).await };
        let connection = kept.begin_query(connecting).await?;
        let sent_at = system_now();
        let viewing = view_of(&node, target, connection);
        let view = patience.wait_for("answer", ANSWER_DEADLINE, viewing).await;
        kept.end_query(&view);
        let view = view?;
        patience.reset();
        Ok::<(Moment, View), Cause>((sent_at, view))
    };
    let (answered, other_addresses) = join(asking, other_addresses).await;
    match answered {
        Ok((sent_at, view)) => Answer { sent_at, view: Ok(view), other_addresses },
        Err(cause) => Answer { sent_at: begun_at, view: Err(cause), other_addresses },
    }
}

/// Returns the IP addresses of a seed whose host name resolves to several, so that each address can
/// be asked separately. Otherwise returns an empty list. A connection to the host name would go to
/// whichever address accepts first, even if the node there hangs or has not joined the cluster.
async fn other_addresses_of(seed: &CheckedServer) -> Vec<NodeAddress> {
    let all = addresses(seed).await.ok().filter(|all| all.len() > 1).unwrap_or_default();
    let all = all.into_iter().take(MAX_SEED_ADDRESSES);
    all.map(|one| NodeAddress { host: one.ip().to_string(), port: one.port() }).collect()
}

/// Runs `CLUSTER NODES`. Fails if the target has a node id and a different node answers.
pub(super) async fn view_of(
    node: &CheckedServer,
    Target { address, id }: &Target,
    connection: &mut Connection,
) -> Result<View, Cause> {
    connection.requests().command(2).arg("CLUSTER").arg("NODES");
    let reply = connection.reply().await?;
    let view = decode_view(reply, node, address)?;
    // The address may have been reassigned to another node, even to a node of another cluster.
    if id.as_ref().is_some_and(|id| *id != view.myself) {
        return Err(Cause::other("another node answers at this address"));
    }
    Ok(view)
}

fn decode_view(
    reply: Frame<'_>,
    node: &CheckedServer,
    address: &NodeAddress,
) -> Result<View, Cause> {
    let has_tls = node.tls.is_some();
    let view = match reply {
        Frame::Bulk(text) => View::parse(&String::from_utf8_lossy(text), node.slot, has_tls),
        Frame::Error(error) if error_code(error) == "NOPERM" => {
            return Err(Cause::new(
                CauseKind::ClusterPermission,
                "NOPERM the user may not run CLUSTER NODES; grant it +cluster|nodes",
            ));
        }
        Frame::Error(error) if error.ends_with(b"cluster support disabled") => {
            let scheme = if has_tls { "rediss" } else { "redis" };
            return Err(Cause::new(
                CauseKind::WrongUrl,
                format!("it does not run in cluster mode; use {scheme}://{address}"),
            ));
        }
        Frame::Error(error) => return Err(Cause::of_reply(error)),
        _ => None,
    };
    view.ok_or_else(|| Cause::other("its reply to CLUSTER NODES can't be understood"))
}
