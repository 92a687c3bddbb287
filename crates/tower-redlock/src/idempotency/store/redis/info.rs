//! The settings of the server, as `INFO` reports them.

use bytes::Bytes;

use super::error::{Failure, Kind};

/// The prefixes of the lines of `INFO` that `records.lua` checks.
const SCRIPT_FIELDS: [&str; 2] = ["role:", "maxmemory"];

/// The reply to `INFO`. It is empty if the server forbids the command.
#[derive(Default)]
pub(super) struct Info(pub(super) String);

impl Info {
    fn field(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    pub(super) fn is_cluster(&self) -> bool {
        self.field("cluster_enabled") == Some("1")
    }

    /// Returns the lines of `INFO` to pass to `records.lua`, on servers that forbid `INFO` in
    /// scripts. The result is never empty, because an empty argument tells the script to run `INFO`
    /// itself.
    pub(super) fn for_script(&self) -> Bytes {
        let is_read = |line: &&str| SCRIPT_FIELDS.iter().any(|field| line.starts_with(field));
        let lines: Vec<&str> = self.0.lines().filter(is_read).collect();
        format!("\n{}", lines.join("\r\n")).into()
    }

    /// Fails if the server is a replica or may evict records. `records.lua` makes the same check.
    /// But `connect` can't run that script, because the key prefix is still unknown, so it calls
    /// this method instead.
    pub(super) fn check(&self) -> Result<(), Failure> {
        // A replica is acceptable as the first node of a cluster, because it redirects the store to
        // its primary.
        if self.field("role") == Some("slave") && !self.is_cluster() {
            return Err(Failure::replica());
        }
        match self.field("maxmemory_policy").unwrap_or_default() {
            "" | "noeviction" => Ok(()),
            policy if policy.starts_with("volatile-") => Ok(()),
            policy if policy.starts_with("allkeys-") && self.field("maxmemory") == Some("0") => {
                Ok(())
            }
            policy => Err(Failure::evicts(policy)),
        }
    }

    /// Warns about a server that may lose records.
    pub(super) fn warn(&self) {
        for (_, risk) in self.risks() {
            tracing::warn!("{risk}");
        }
    }

    /// Returns the server's problems for the report of `redlock doctor`, as pairs of a short name
    /// and a message.
    pub(super) fn diagnose(&self) -> Vec<(&'static str, String)> {
        let refusal = self.check().err().map(|failure| {
            let is_replica = failure.kind == Kind::WrongServer;
            let name = if is_replica { "records on a replica" } else { "evictable records" };
            (name, format!("new requests that need an idempotency record are refused: {failure}"))
        });
        refusal.into_iter().chain(self.risks().map(|(name, risk)| (name, risk.into()))).collect()
    }

    fn risks(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let unknown_policy = self.field("maxmemory_policy").is_none_or(str::is_empty).then_some((
            "unchecked records",
            "`RedisRecords` can't check whether Redis evicts records, because `INFO` is forbidden \
             or has no `maxmemory_policy`: make sure that the policy is `noeviction` or \
             `volatile-*`, although a full server can then refuse all new writes",
        ));
        let no_file = (self.field("aof_enabled") != Some("1")).then_some((
            "records without an append-only file",
            "the Redis of `RedisRecords` reports no append-only file, so a restart may lose \
             records, and their requests would be handled again: set `appendonly yes` by the \
             steps of \"Persistence\" in the guide `servers` of redlock-core, because an edit of \
             its configuration alone deletes its data at the next restart",
        ));
        unknown_policy.into_iter().chain(no_file)
    }
}
