//! Bounded searches for the program `redlock`: the key prefixes on a server, and the servers behind its address.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::key_reader::{KeyReader, unexpected};
use crate::client::PrimaryConnection;
use crate::client::probe::runs_behind;
use crate::client::resp::Frame;
use crate::config::Config;
use crate::key::Key;
use crate::report::ServerReport;

/// The longest time of a search.
const SEARCH_TIME: Duration = Duration::from_secs(2);

/// The most calls of `SCAN` on one server, each for about a thousand keys.
const MOST_SCANS: usize = 200;

/// The most shards of a cluster that are searched.
const MOST_SHARDS: usize = 16;

/// Each probe has two connections, so a balancer that picks one of two servers at random stays unnoticed once in 2^19 times.
const PROBES: usize = 10;

impl KeyReader {
    /// Returns whether a process in the default mode has used the key prefix on this server.
    ///
    /// # Errors
    ///
    /// The reason of the server, or of the connection.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection.
    pub async fn knows_prefix(&mut self, config: &Config) -> Result<bool, ServerReport> {
        let record = Key::internal(config.key_prefix(), "node");
        self.call(async |connection: &mut PrimaryConnection| {
            connection.requests().command(2).arg("PTTL").arg(record.as_bytes());
            match connection.reply().await? {
                Frame::Integer(left) => Ok(left != -2),
                other => Err(unexpected(other)),
            }
        })
        .await
    }

    /// Returns the key prefixes that processes in the default mode have used on this server, or on any shard of its cluster.
    /// The search is bounded and needs the permission for `SCAN`, so it may miss some.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection.
    pub async fn prefixes(mut self, config: &Config) -> BTreeSet<Vec<u8>> {
        let mut found = BTreeSet::new();
        let search = async {
            let slots =
                if self.server.is_cluster() { self.first_slots().await } else { Vec::new() };
            self.add_prefixes(&mut found).await;
            for slot in slots.into_iter().take(MOST_SHARDS) {
                if let Ok(mut shard) = Self::open(&self.server.at_slot(slot), config).await {
                    shard.add_prefixes(&mut found).await;
                }
            }
        };
        let _complete_or_not = timeout(SEARCH_TIME, Box::pin(search)).await;
        found
    }

    /// Returns whether new connections to the address of this server reach different servers.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the new connections.
    pub async fn has_several_servers(&self) -> bool {
        // These addresses are found anew for each connection, and checked there.
        if self.server.is_cluster() || !self.server.sentinels.is_empty() {
            return false;
        }
        let Ok(login) = self.server.login().await else { return false };
        let probe = |_| timeout(SEARCH_TIME, runs_behind(&self.server, login.as_ref()));
        let runs = join_all((0..PROBES).map(probe)).await;
        runs.into_iter().flatten().flatten().collect::<HashSet<_>>().len() > 1
    }

    /// One slot of each shard.
    async fn first_slots(&mut self) -> Vec<u16> {
        let slots = self.call(async |connection: &mut PrimaryConnection| {
            connection.requests().command(2).arg("CLUSTER").arg("NODES");
            let Frame::Bulk(nodes) = connection.reply().await? else { return Ok(Vec::new()) };
            let first = |node: &str| node.split(' ').nth(8)?.split('-').next()?.parse().ok();
            Ok(String::from_utf8_lossy(nodes).lines().filter_map(first).collect())
        });
        slots.await.unwrap_or_default()
    }

    async fn add_prefixes(&mut self, found: &mut BTreeSet<Vec<u8>>) {
        let (end, pattern) = (Key::internal(b"", "node"), Key::internal(b"*", "node"));
        let mut cursor = 0;
        for _ in 0..MOST_SCANS {
            let Ok((next, names)) = self.scan_keys("hash", pattern.as_bytes(), cursor).await else {
                return;
            };
            let prefixes = names.iter().filter_map(|name| name.strip_suffix(end.as_bytes()));
            found.extend(prefixes.map(<[u8]>::to_vec));
            cursor = next;
            if cursor == 0 {
                return;
            }
        }
    }
}
