//! Servers that hide what the default mode needs, as the proxies of some managed services do.
//!
//! The default mode detects a loss of data by a change of the replication id, which a script has to
//! read from `INFO`. A server that hides the id, or keeps it through a loss, works only in the
//! plain mode. Such a server often fails other checks too, so the first error about it names all
//! the settings that have to change.

use super::cluster_mode::adapt_checks;
use crate::cause::{Cause, CauseKind};
use crate::client::PrimaryConnection;
use crate::client::error::error_code;
use crate::client::resp::Frame;
use crate::client::server_info::ServerInfo;
use crate::config::{CheckPolicy, CheckedServer, Checks, with_hash_tag};
use crate::key::Key;

/// A script that returns 1 if scripts may run `INFO`, and 0 otherwise.
const READS_INFO: &str = "return type(redis.pcall('INFO', 'replication')) == 'string' and 1 or 0";

/// Builds the error for a server without a usable replication id. The fields are the settings on
/// which its advice depends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Diagnosis<'a> {
    pub(super) server: &'a CheckedServer,
    pub(super) checks: Checks,
    pub(super) key_prefix: &'a [u8],
    /// True if the server has rejected the configured database number.
    pub(super) lacks_database: bool,
}

impl Diagnosis<'_> {
    /// Returns the error for a server without a usable replication id, and `None` for any other
    /// server. The diagnosis writes nothing to the server.
    pub(super) async fn of(
        self,
        connection: &mut PrimaryConnection,
        info: &ServerInfo,
    ) -> Option<Cause> {
        let flaw = info.flaw_of_replication_id();
        // A denied `INFO`, a replica and a Sentinel each have their own error, which advises a
        // better fix than the plain mode. But if the server is known to keep its replication id
        // through a loss (`flaw`), the permission for `INFO` would not help, so go on.
        let lacks_permission = info.is_refused() && flaw.is_none();
        if lacks_permission || info.is_replica() || info.field("redis_mode") == Some("sentinel") {
            return None;
        }
        let requests = connection.requests();
        let key = Key::internal(self.key_prefix, "preflight");
        requests.command(4).arg("EVAL").arg(READS_INFO).arg("1").arg(key.as_bytes());
        // Test whether one script may use two lock keys. A cluster answers `CROSSSLOT`, unless the
        // prefix has a hash tag.
        let [one, other] = [b"a", b"b"].map(|name| [self.key_prefix, name].concat());
        requests.command(5).arg("EVAL").arg("return 1").arg("2").arg(one).arg(other);
        let reason = match connection.reply().await {
            Ok(Frame::Integer(0)) => "its scripts can't read INFO",
            Ok(Frame::Integer(_)) if !info.has_replication_id() => "it reports no replication id",
            _ => flaw?,
        };
        let needs_tag = match connection.reply().await {
            Ok(Frame::Error(error)) => error_code(error) == "CROSSSLOT",
            _ => false,
        };
        Some(Cause::new(CauseKind::Unsuitable, self.advice(reason, info, needs_tag)))
    }

    /// Like [`of`](Self::of), but first reads `INFO` from the connection.
    pub(super) async fn of_new(self, mut connection: PrimaryConnection) -> Option<Cause> {
        let info = ServerInfo::read_for_checks(&mut connection).await.ok()?;
        self.of(&mut connection, &info).await
    }

    fn advice(self, reason: &str, info: &ServerInfo, needs_tag: bool) -> String {
        let mut settings = String::from("REDLOCK_SAFETY=plain");
        let mut fields = String::from("safety = 'plain'");
        for (check, _) in adapt_checks(info.failed_checks(), info, self.server) {
            if self.checks.policy(check) == CheckPolicy::Refuse {
                settings += &format!(" {}=warn", check.variable());
                fields += &format!(", {} = 'warn'", check.field());
            }
        }
        if needs_tag {
            let prefix = with_hash_tag(&String::from_utf8_lossy(self.key_prefix));
            settings += &format!(" REDLOCK_KEY_PREFIX={prefix}");
            fields += &format!(", key_prefix = '{prefix}'");
        }
        let database =
            if self.lacks_database { ", and remove the database from its URL" } else { "" };
        let steps = if needs_tag || self.lacks_database {
            " (in a running service, by the steps in \
             docs/operate/servers.md#changing-the-servers)"
        } else {
            ""
        };
        format!(
            "{reason}, so the default mode can't detect a loss of data; to use the plain mode, set \
             {settings} in all processes (in a file: {fields}){database}{steps}; there are no fencing \
             tokens then, and a lock can get a second holder after a restart, a failover or an eviction"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Server;

    #[test]
    fn the_advice_turns_the_mode_check_off_only_if_the_url_is_not_that_of_a_cluster() {
        let mut info = ServerInfo::default();
        info.add(&Frame::Bulk(b"redis_mode:cluster"));
        for (url, is_named) in [("redis://a", true), ("redis+cluster://a", false)] {
            let server = &Server::from(url).check().unwrap();
            let checks = Checks::default();
            let diagnosis = Diagnosis { server, checks, key_prefix: b"", lacks_database: false };
            let advice = diagnosis.advice("hidden", &info, false);
            assert_eq!(advice.contains("REDLOCK_CHECKS_MODE=warn"), is_named, "{advice}");
            assert_eq!(advice.contains("checks.mode = 'warn'"), is_named, "{advice}");
        }
    }
}
