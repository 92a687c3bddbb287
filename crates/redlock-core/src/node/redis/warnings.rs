//! Warnings about a server that votes. The log has each of them once, and `redlock doctor` shows them.

use super::hidden::variable;
use crate::client::PrimaryConnection;
use crate::client::server_info::ServerInfo;
use crate::config::{CheckPolicy, Checks};

/// Returns the warning if nothing would lead a connection away from a primary that is cut off.
pub(super) fn cut_off_primary(
    connection: &PrimaryConnection,
    info: &ServerInfo,
) -> Option<&'static str> {
    let is_protected = connection.follows_failovers() || info.needs_replicas_to_write();
    (info.lists_a_replica() && !is_protected).then_some(
        "If this primary is cut off and its replica is promoted, both can grant the same lock, because an IP address, \
         localhost, a Unix socket or a pool does not show the failover. Connect with the URL of a host name that follows \
         the primary, or of Sentinels.",
    )
}

/// Returns the warning if checks have passed only because the server does not report their fields.
pub(super) fn skipped_checks(info: &ServerInfo, checks: Checks) -> Option<String> {
    let mut skipped = info.skipped_checks();
    skipped.retain(|(check, _)| checks.policy(*check) != CheckPolicy::Ignore);
    let conditions: Vec<&str> = skipped.iter().map(|(_, condition)| *condition).collect();
    let settings: Vec<String> =
        skipped.iter().map(|(check, _)| format!("{}=ignore", variable(*check))).collect();
    (!skipped.is_empty()).then(|| {
        format!(
            "The INFO of this server does not show that it {}. Confirm that in the settings of the server, and then set {}.",
            conditions.join(", and that it "),
            settings.join(" ")
        )
    })
}
