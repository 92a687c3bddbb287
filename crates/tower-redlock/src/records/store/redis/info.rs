//! The settings of the server, as `INFO` reports them.

use bytes::Bytes;

use super::error::{Failure, Kind, NO_APPEND_ONLY_FILE};
use super::persistence::Persistence;

/// The prefixes of the lines of `INFO` that `records.lua` checks.
const SCRIPT_FIELDS: [&str; 2] = ["role:", "maxmemory"];

const UNKNOWN_POLICY: &str = "`RedisRecords` can't check whether Redis evicts records, because \
    `INFO` is forbidden or has no `maxmemory_policy`: make sure that the policy is `noeviction` or \
    `volatile-*`, and change it only by the steps in docs/operate/eviction.md#changing-the-policy";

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
        // In a cluster, a replica is acceptable here. It is only the first cluster node that the
        // store contacts, and redirects the store to the primary that has the records.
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

    /// Fails if an append-only file is required, and the server says that it has none.
    pub(super) fn check_persistence(&self, persistence: Persistence) -> Result<(), Failure> {
        // While Redis loads its append-only file at startup, it reports `aof_enabled:0`, so ignore
        // the field during that time. `records.lua` needs no such exception, because Redis runs no
        // scripts while it is loading.
        let is_loading = self.field("loading") == Some("1");
        let has_no_file = self.field("aof_enabled") == Some("0") && !is_loading;
        if persistence == Persistence::Required && has_no_file {
            return Err(Failure::no_file());
        }
        Ok(())
    }

    /// Warns about each setting that the store needs to check, but that the server does not report.
    pub(super) fn warn(&self, persistence: Persistence) {
        if self.hides_policy() {
            tracing::warn!("{UNKNOWN_POLICY}");
        }
        if persistence == Persistence::Required && self.field("aof_enabled").is_none() {
            tracing::warn!("{NO_APPEND_ONLY_FILE}");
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
        let mut problems = Vec::from_iter(refusal);
        if self.hides_policy() {
            problems.push(("unchecked records", UNKNOWN_POLICY.into()));
        }
        if self.field("aof_enabled") != Some("1") {
            problems.push(("records without an append-only file", NO_APPEND_ONLY_FILE.into()));
        }
        problems
    }

    fn hides_policy(&self) -> bool {
        self.field("maxmemory_policy").is_none_or(str::is_empty)
    }
}
