//! Facts that a server reports about itself, for `redlock doctor`.

use std::time::Duration;

use tokio::time::Instant;

use super::key_reader::KeyReader;
use crate::cause::Cause;
use crate::client::PrimaryConnection;
use crate::client::resp::Frame;
use crate::client::server_info::ServerInfo;
use crate::config::{CheckPolicy, Config, Safety, ServerCheck};
use crate::key::Key;
use crate::node::redis::votes::decode_time;
use crate::node::redis::warnings::{
    is_probed, little_time_for_dns, missing_replica, relies_on_dns, skipped_checks,
    split_brain_warning,
};
use crate::quarantine::memory_use::{MemoryUse, Policy};
use crate::quarantine::report::Reason;
use crate::quarantine::state::SAME_MAX_TTL;
use crate::report::ServerReport;

/// The facts that a server reports about itself. Facts that the Redis user may not read are left
/// out. Like [`KeyReader`], this type is only for `redlock-cli`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ServerFacts {
    /// Pairs of a name and a value, for display.
    pub details: Vec<(&'static str, String)>,
    /// Further facts that are long, rarely useful, or part of [`memory`](Self::memory).
    pub further_details: Vec<(&'static str, String)>,
    /// Pairs of a short name and the text of a warning, which consists of whole sentences. Empty if
    /// all is well.
    pub warnings: Vec<(&'static str, String)>,
    /// The memory of the server. `None` if the server does not report its used memory or its
    /// `maxmemory`.
    pub memory: Option<MemoryFacts>,
    /// The `epoch` setting of the configuration that the server accepts. `None` if the server has
    /// no server record, the hash `{redlock}:node`.
    pub epoch: Option<u32>,
    /// The epoch of a resharding that is in progress, or `None` if there is none.
    pub resharding: Option<u32>,
    /// True if the server record shows a quarantine, in which the server grants no locks.
    pub is_quarantined: bool,
    /// True if the server is in quarantine because it has evicted keys.
    pub has_evicted: bool,
    /// The longest lock lifetime that any process has stored in the server record. The lifetime of
    /// a lock is its TTL plus the margins for clock drift and failovers.
    pub longest_lock: Duration,
    /// True if the server has idempotency records under the key prefix.
    pub has_records: bool,
}

/// The memory of a server.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct MemoryFacts {
    /// The used memory that counts towards `maxmemory`, in bytes.
    pub used: u64,
    /// The server's `maxmemory` in bytes, or `None` if it has no memory limit.
    pub limit: Option<u64>,
    /// `used` as a percentage of `limit`, or `None` if the server has no memory limit.
    pub percent: Option<u64>,
    /// True if the server uses at least 80% of its `maxmemory`, from which the library logs a
    /// warning.
    pub is_nearly_full: bool,
    /// True if the server's `maxmemory-policy` evicts keys when the memory is full.
    pub evicts: bool,
    /// True if the `maxmemory-policy` also evicts keys without a TTL, such as the server record.
    pub evicts_all_keys: bool,
    /// True if the server keeps a copy of each lock in the server record, which outlasts the
    /// eviction of the lock's key.
    pub keeps_copies: bool,
    /// The number of keys that the server has evicted.
    pub evicted_keys: Option<u64>,
}

impl ServerFacts {
    /// Returns `details`, `further_details` and `warnings` as one list of pairs of a name and a
    /// text.
    #[must_use]
    pub fn named(&self) -> Vec<(&'static str, String)> {
        [&*self.details, &self.further_details, &self.warnings].concat()
    }
}

impl MemoryFacts {
    fn of(info: &ServerInfo) -> Option<Self> {
        let number = |name| info.field(name)?.parse::<u64>().ok();
        let used = number("used_memory")?
            .saturating_sub(number("mem_not_counted_for_evict").unwrap_or_default());
        let policy = Policy::of(info.field("maxmemory_policy").unwrap_or_default());
        let memory = MemoryUse { used, limit: number("maxmemory")?, policy };
        let limit = Some(memory.limit).filter(|limit| *limit > 0);
        Some(Self {
            used,
            limit,
            percent: limit.map(|_| memory.percent()),
            is_nearly_full: memory.is_nearly_full(false),
            evicts: policy != Policy::NoEviction,
            evicts_all_keys: policy == Policy::AllKeys,
            keeps_copies: false,
            evicted_keys: number("evicted_keys"),
        })
    }
}

impl KeyReader {
    /// Returns the address of the server, as in a [`ServerReport`].
    #[must_use]
    pub fn server(&self) -> &str {
        self.server.address()
    }

    /// Returns the round-trip time to the server, as measured when the connection authenticated.
    /// Returns `None` if the connection is closed.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        self.connection.as_ref().map(PrimaryConnection::round_trip)
    }

    /// Returns what the server reports about itself.
    ///
    /// # Errors
    ///
    /// Fails if the server returns an error, or if the connection fails.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection.
    pub async fn describe(&mut self, config: &Config) -> Result<ServerFacts, ServerReport> {
        let cluster = self.cluster_facts.clone();
        let server = self.server.clone();
        self.call(async |connection: &mut PrimaryConnection| {
            let mut info = ServerInfo::read_for_checks(connection).await?;
            connection.requests().command(2).arg("INFO").arg("commandstats");
            info.add(&connection.reply().await?);
            let mut facts = of_info(&info);
            if let Some(cluster) = cluster {
                facts.details.extend(cluster.details);
                facts.warnings.extend(cluster.warnings);
            }
            let is_probed = is_probed(&server, config);
            let missing = missing_replica(is_probed, &info);
            facts.warnings.extend(missing.map(|text| ("missing replica", text.into())));
            let cut_off = split_brain_warning(&server, is_probed, connection, &info);
            facts.warnings.extend(cut_off.map(|text| ("cut-off primary", text.into())));
            if relies_on_dns(connection, &info) {
                let dns = little_time_for_dns(config);
                facts.warnings.extend(dns.map(|text| ("time for DNS", text)));
            }
            let skipped = skipped_checks(&info, config.settings.checks);
            facts.warnings.extend(skipped.map(|text| ("skipped checks", text)));
            facts.details.extend(clock(connection, config).await?);
            add_idempotency_records(&mut facts, connection, config).await?;
            if config.settings.safety == Safety::Guarded {
                add_record(&mut facts, connection, config).await?;
                facts.warnings.extend(lengths(connection, config).await?);
                facts.warnings.extend(backups(&info));
            }
            Ok(facts)
        })
        .await
    }

    /// Returns the facts of [`describe`](Self::describe) as one list of names and texts, as
    /// [`ServerFacts::named`] does.
    ///
    /// # Errors
    ///
    /// Fails if the server returns an error, or if the connection fails.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection.
    pub async fn facts(
        &mut self,
        config: &Config,
    ) -> Result<Vec<(&'static str, String)>, ServerReport> {
        Ok(self.describe(config).await?.named())
    }
}

fn of_info(info: &ServerInfo) -> ServerFacts {
    // The facts keep the names of their fields in `INFO`, because operators know these names.
    let fields = |names: &[&'static str]| {
        names.iter().filter_map(|name| Some((*name, info.field(name)?.to_owned()))).collect()
    };
    ServerFacts {
        details: fields(&[
            "valkey_version",
            "redis_version",
            "role",
            "server_mode",
            "redis_mode",
            "aof_enabled",
            "maxmemory_policy",
        ]),
        further_details: fields(&[
            "maxmemory",
            "used_memory",
            "mem_not_counted_for_evict",
            "evicted_keys",
            "run_id",
        ]),
        memory: MemoryFacts::of(info),
        ..ServerFacts::default()
    }
}

/// Measures one round trip to the server, and how far the server's clock is from ours.
async fn clock(
    connection: &mut PrimaryConnection,
    config: &Config,
) -> Result<Vec<(&'static str, String)>, Cause> {
    let sent_at = Instant::now();
    let before = config.clock.unix_micros();
    connection.requests().command(1).arg("TIME");
    let reply = connection.reply().await?;
    let round_trip = sent_at.elapsed();
    let mut facts = vec![("round trip", millis(round_trip))];
    if let Some(theirs) = decode_time(&reply).map(Duration::from_micros) {
        let ours = Duration::from_micros(before) + round_trip / 2;
        let difference = millis(theirs.abs_diff(ours));
        let side = if theirs < ours { "behind" } else { "ahead" };
        facts.push(("clock", format!("{difference} {side}")));
    }
    Ok(facts)
}

/// Reads fields of the server record. `None` if the user may not read them.
async fn fields<const N: usize>(
    connection: &mut PrimaryConnection,
    config: &Config,
    names: [&str; N],
) -> Result<Option<[Option<String>; N]>, Cause> {
    let record = Key::internal(config.key_prefix(), "node");
    {
        let mut read = connection.requests().command(2 + N);
        read.arg("HMGET").arg(record.as_bytes());
        for name in names {
            read.arg(name);
        }
    }
    let Frame::Array(values) = connection.reply().await? else { return Ok(None) };
    let text = |value: Frame<'_>| match value {
        Frame::Bulk(text) => Some(String::from_utf8_lossy(text).into_owned()),
        _ => None,
    };
    Ok(values.exactly().map(|all| all.map(text)))
}

/// Adds the epoch, the configuration and the quarantine from the server record.
async fn add_record(
    facts: &mut ServerFacts,
    connection: &mut PrimaryConnection,
    config: &Config,
) -> Result<(), Cause> {
    let names =
        ["epoch", "config", "id", "why", "number", "unproven", "evicted", "resharding", "longest"];
    let Some(fields) = fields(connection, config, names).await? else { return Ok(()) };
    let [Some(epoch), Some(processes), id, why, number, unproven, evicted, resharding, longest] =
        fields
    else {
        facts.details.push(("state", "no process of this lock service has connected".into()));
        return Ok(());
    };
    facts.epoch = epoch.parse().ok();
    facts.longest_lock = Duration::from_millis(longest.and_then(|ms| ms.parse().ok()).unwrap_or(0));
    facts.resharding = resharding.and_then(|epoch| epoch.parse().ok());
    facts.details.push(("epoch", epoch));
    facts.details.extend(facts.resharding.map(|epoch| ("resharding", epoch.to_string())));
    facts.further_details.push(("configuration", processes));
    let evicted_in = evicted.as_deref().and_then(|evicted| evicted.split_once(' '));
    let evicted = evicted_in.filter(|(its_number, _)| Some(*its_number) == number.as_deref());
    let keeps_copies = evicted.is_some_and(|(_, notice)| notice.ends_with(" quarantine=over"));
    let is_evicted = evicted.is_some() && !keeps_copies;
    if let Some(memory) = &mut facts.memory {
        memory.keeps_copies = keeps_copies;
    }
    let is_unproven = unproven.is_some() && unproven == number.map(|number| format!("#{number}"));
    let reason = match why.and_then(|why| Reason::of(&why)) {
        _ if is_evicted && config.check(ServerCheck::Eviction) == CheckPolicy::Refuse => {
            Some(Reason::Evicted)
        }
        _ if id.is_some_and(|id| !id.is_empty()) => None,
        Some(_) if is_unproven => Some(Reason::Unproven),
        reason => reason,
    };
    facts.is_quarantined = reason.is_some();
    facts.has_evicted = reason == Some(Reason::Evicted);
    facts.details.extend(reason.map(|reason| ("quarantine", reason.to_string())));
    Ok(())
}

/// Adds the number of idempotency records, from the two indexes that `RedisRecords` keeps.
async fn add_idempotency_records(
    facts: &mut ServerFacts,
    connection: &mut PrimaryConnection,
    config: &Config,
) -> Result<(), Cause> {
    let [all, unfinished] = ["records:expiry", "records:unfinished"]
        .map(|name| Key::internal(config.key_prefix(), name));
    // Look for records with `ZREVRANGE` first. An ACL user that has only the permissions for locks
    // may not run `ZCARD`, and each denied command adds a line to the server's `ACL LOG`.
    connection.requests().command(4).arg("ZREVRANGE").arg(all.as_bytes()).arg("0").arg("0");
    let Frame::Array(mut last) = connection.reply().await? else { return Ok(()) };
    facts.has_records = last.next().is_some();
    if !facts.has_records {
        return Ok(());
    }
    for (name, index) in [("idempotency records", all), ("unfinished records", unfinished)] {
        connection.requests().command(2).arg("ZCARD").arg(index.as_bytes());
        let count = match connection.reply().await? {
            Frame::Integer(count) => count.to_string(),
            _ => "unknown without the permission +zcard".into(),
        };
        facts.details.push((name, count));
    }
    Ok(())
}

/// Returns a warning if the locks of one process outlast the quarantine of another process.
async fn lengths(
    connection: &mut PrimaryConnection,
    config: &Config,
) -> Result<Option<(&'static str, String)>, Cause> {
    let fields = fields(connection, config, ["longest", "asked", "until", "shortest"]).await?;
    connection.requests().command(1).arg("TIME");
    let now = decode_time(&connection.reply().await?).unwrap_or_default() / 1_000;
    let Some([Some(longest), asked, until, Some(shortest)]) = fields else { return Ok(None) };
    let is_over = |end: &str| end.parse().is_ok_and(|end: u64| end <= now);
    let Some((shortest, end)) = shortest.split_once(' ') else { return Ok(None) };
    let longest_has_ended =
        asked.as_ref() == Some(&longest) && until.as_deref().is_some_and(is_over);
    if is_over(end) || longest_has_ended {
        return Ok(None);
    }
    let [longest, shortest] = [longest.as_str(), shortest]
        .map(|ms| Duration::from_millis(ms.parse().unwrap_or_default()).as_secs_f64());
    Ok((longest > shortest).then(|| {
        let warning = format!(
            "The locks of one process last up to {longest:.1} s, but another process with a shorter max_ttl ends a \
             quarantine after {shortest:.1} s: {SAME_MAX_TTL}."
        );
        ("different max_ttl", warning)
    }))
}

/// Returns a warning if the quarantine script can't tell a backup from a failover. It checks the
/// same statistics as the script's `role_changes` function.
fn backups(info: &ServerInfo) -> Option<(&'static str, String)> {
    let is_redis_6 = info.field("redis_version").is_some_and(|version| version.starts_with('6'));
    let reset = if is_redis_6 { "config" } else { "config|resetstat" };
    let was_run = |command: &&str| {
        let counts = info.field(&format!("cmdstat_{command}"));
        counts.is_some_and(|counts| !counts.starts_with("calls=0,"))
    };
    [reset, "failover"].into_iter().find(was_run).map(|command| {
        let warning = format!(
            "A backup that connects as a replica, such as `redis-cli --rdb`, triggers a quarantine: after {}, the \
             statistics can't tell it from a failover. Back up with BGSAVE until the server is restarted.",
            command.replace('|', " ").to_uppercase()
        );
        ("backups", warning)
    })
}

fn millis(duration: Duration) -> String {
    format!("{:.1} ms", duration.as_secs_f64() * 1_000.0)
}
