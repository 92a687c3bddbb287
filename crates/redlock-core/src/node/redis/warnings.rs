//! Warnings about a server that may vote, but whose setup is risky. `redlock doctor` shows all of
//! them. The library also logs each once, except for that of [`missing_replica`].

use std::time::Duration;

use crate::client::PrimaryConnection;
use crate::client::primary::fixed_address::confirmations::misses_a_replica;
use crate::client::server_info::ServerInfo;
use crate::config::{CheckPolicy, CheckedServer, Checks, Config, Safety, ServerCheck};

/// The least time that DNS should have after a failover to update its record, and to let all cached
/// answers expire.
const TIME_FOR_DNS: Duration = Duration::from_secs(10);

/// After a failover, DNS has `max_ttl - ttl` plus this time to give all processes the new address.
/// For example, a `max_ttl` of 30 s and a TTL of 10 s leave it 21 s. The constant is the extra
/// quarantine of a promoted replica (3 s), minus the time that a process needs to act on a new
/// address (2 s).
const SPARE_TIME: Duration = Duration::from_secs(1);

/// True if this process opens a new connection (a *probe*) at intervals, to see whether the
/// server's address leads to another primary.
///
/// Sentinels and clusters need no probes, because they announce their failovers. The plain mode has
/// none either, because without a quarantine the new primary grants locks before other processes
/// can have left the previous one. Probes compare run ids, so they are also off unless the policy
/// of the identity check is `Refuse`.
pub(super) fn is_probed(server: &CheckedServer, config: &Config) -> bool {
    config.settings.safety == Safety::Guarded
        && config.check(ServerCheck::Identity) == CheckPolicy::Refuse
        && !server.is_cluster()
        && server.sentinels.is_empty()
}

/// Returns a warning if the server has a replica, and its address may stay with the old primary
/// after a failover. A pool gets no warning if it is probed. Its address is unknown, and is assumed
/// to follow the primary as a host name does.
pub(super) fn split_brain_warning(
    server: &CheckedServer,
    is_probed: bool,
    connection: &PrimaryConnection,
    info: &ServerInfo,
) -> Option<&'static str> {
    let is_protected = connection.follows_failovers()
        || info.needs_replicas_to_write()
        || is_probed && server.has_pool();
    if is_protected || !info.lists_a_replica() {
        return None;
    }
    Some(if is_probed {
        "If this primary is cut off and its replica is promoted, both can grant the same lock, \
         unless this address then leads to the new primary. If it does not, connect through one \
         that does, or through Sentinels, with the same database and key prefix."
    } else {
        "If this primary is cut off and its replica is promoted, both can grant the same lock. \
         Connect by a host name that follows the primary, or through Sentinels, with the same \
         database and key prefix."
    })
}

/// Returns a warning if a replica of a probed server is missing or does not answer. Only probes can
/// then confirm that no replica has taken over, so locks fail if new connections fail. `info` needs
/// the section `commandstats`.
pub(super) fn missing_replica(is_probed: bool, info: &ServerInfo) -> Option<&'static str> {
    (is_probed && misses_a_replica(info)).then_some(
        "A replica is missing or does not answer. Meanwhile a process refuses locks if its new \
         connections fail too, as at maxclients or with an old password. Its log names the cause.",
    )
}

/// Returns the warning for servers that [rely on DNS](relies_on_dns), if the settings leave DNS
/// less than [`TIME_FOR_DNS`] (10 s) after a failover.
pub(super) fn little_time_for_dns(config: &Config) -> Option<String> {
    let time = config.max_ttl().saturating_sub(config.ttl()).saturating_add(SPARE_TIME);
    let enough = config.ttl().saturating_add(TIME_FOR_DNS - SPARE_TIME);
    (config.settings.safety == Safety::Guarded && time < TIME_FOR_DNS).then(|| {
        format!(
            "This primary has a replica and a host name. After a failover, a lock can get two \
             holders if DNS takes more than {time:?} to give all processes the new address. Raise \
             max_ttl to {enough:?} or more."
        )
    })
}

/// True if only a change in DNS would stop this process from using the old primary after a
/// failover.
pub(super) fn relies_on_dns(connection: &PrimaryConnection, info: &ServerInfo) -> bool {
    connection.address_of_name().is_some()
        && info.lists_a_replica()
        && !info.needs_replicas_to_write()
}

/// Returns the warning if checks have passed only because the server does not report their fields.
pub(super) fn skipped_checks(info: &ServerInfo, checks: Checks) -> Option<String> {
    let mut skipped = info.skipped_checks();
    skipped.retain(|(check, _)| checks.policy(*check) != CheckPolicy::Ignore);
    let conditions: Vec<&str> = skipped.iter().map(|(_, condition)| *condition).collect();
    let settings: Vec<String> =
        skipped.iter().map(|(check, _)| format!("{}=ignore", check.variable())).collect();
    let fields: Vec<String> =
        skipped.iter().map(|(check, _)| format!("{} = 'ignore'", check.field())).collect();
    (!skipped.is_empty()).then(|| {
        format!(
            "The INFO of this server does not show that it {}. Confirm that in the settings \
             of the server, and then set {}. In a file, that is {}.",
            conditions.join(", and that it "),
            settings.join(" "),
            fields.join(", ")
        )
    })
}
