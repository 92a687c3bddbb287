//! Queries of the `redlock` CLI: the key prefixes on a server, whether it accepts writes, and
//! the servers behind its address.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;

use super::key_reader::{KeyReader, unexpected};
use crate::client::PrimaryConnection;
use crate::client::lookup::route;
use crate::client::probe::RunIdCollector;
use crate::client::resp::Frame;
use crate::config::Config;
use crate::key::Key;
use crate::report::ServerReport;

/// The longest time for all probes of one address.
const PROBE_TIME: Duration = Duration::from_secs(2);

/// The largest number of shards of a cluster that `prefixes` searches.
const MAX_SHARDS: usize = 16;

/// How often `has_several_servers` probes an address. Each time it opens two connections. If a load
/// balancer picks one of two servers at random, the chance that all 20 connections reach the same
/// server is 1 in 2^19.
const PROBES: usize = 10;

impl KeyReader {
    /// Returns true if a process in the default mode has used the key prefix on this server.
    ///
    /// # Errors
    ///
    /// Fails if the server returns an error, or if the connection fails.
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

    /// Returns the key prefixes that processes in the default mode have used on this server, or on
    /// any shard of its cluster. The result may be incomplete: the search stops after the time
    /// `limit`, covers at most 16 shards besides that of this server, and finds nothing if the
    /// Redis user may not run `SCAN`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection.
    pub async fn prefixes(mut self, config: &Config, limit: Duration) -> BTreeSet<Vec<u8>> {
        let mut found = BTreeSet::new();
        let search = async {
            let slots =
                if self.server.is_cluster() { self.first_slots().await } else { Vec::new() };
            self.add_prefixes(&mut found).await;
            for slot in slots.into_iter().take(MAX_SHARDS) {
                if let Ok(mut shard) = Self::open(&self.server.at_slot(slot), config).await {
                    shard.add_prefixes(&mut found).await;
                }
            }
        };
        let _complete_or_not = timeout(limit, Box::pin(search)).await;
        found
    }

    /// Returns true if new connections to the address of this server reach different servers, as
    /// they do behind a load balancer.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the new connections.
    pub async fn has_several_servers(&self) -> bool {
        // With a cluster or Sentinels, each connection looks up the primary and checks it by
        // itself.
        if self.server.is_cluster() || !self.server.sentinels.is_empty() {
            return false;
        }
        let Ok(login) = self.server.login().await else { return false };
        let probes = RunIdCollector::default();
        // The probes run one after the other, because the server may have few connections to spare.
        let probing = async {
            for _ in 0..PROBES {
                probes.ask_behind(&self.server, login.as_ref()).await;
                if !probes.run_ids().is_empty()
                    && let Ok(route) = route(&self.server).await
                {
                    probes.ask_in_turn(&self.server, login.as_ref(), &route).await;
                }
            }
        };
        let _complete_or_not = timeout(PROBE_TIME, probing).await;
        probes.run_ids().len() > 1
    }

    /// Tests whether the server accepts writes, by sending a write that changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if the server rejects writes, for example because its memory is full, or if the
    /// connection fails.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection.
    pub async fn try_write(&mut self, config: &Config) -> Result<(), ServerReport> {
        let missing = Key::internal(config.key_prefix(), "missing");
        self.call(async |connection: &mut PrimaryConnection| {
            connection.requests().command(4).arg("SET").arg(missing.as_bytes()).arg("").arg("XX");
            match connection.reply().await? {
                error @ Frame::Error(_) => Err(unexpected(error)),
                _ => Ok(()),
            }
        })
        .await
    }

    /// Returns one hash slot of each shard of the cluster, by which that shard can be reached.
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
        let end = Key::internal(b"", "node");
        let pattern = Key::internal(b"*", "node");
        let mut cursor = 0;
        loop {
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
