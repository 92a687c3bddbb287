//! The checks of a server by its `INFO`. If `INFO` lacks the field that a check needs, the check
//! passes, and a warning lists it as skipped.

use crate::cause::Cause;
use crate::client::PrimaryConnection;
use crate::client::server_info::ServerInfo;
use crate::config::ServerCheck;

/// The sections of `INFO` that a new connection reads. The checks need most of them. `clients` has
/// the number of clients, from which the interval between two probes of the address follows.
pub(crate) const SECTIONS: [&str; 6] =
    ["server", "replication", "memory", "persistence", "stats", "clients"];

/// The oldest version of Redis on which this library is tested.
const OLDEST: (u32, u32) = (6, 2);

impl ServerInfo {
    /// Asks the server for the sections of `INFO` that the checks need.
    pub(super) async fn read_for_checks(connection: &mut PrimaryConnection) -> Result<Self, Cause> {
        for section in SECTIONS {
            connection.requests().command(2).arg("INFO").arg(section);
        }
        let mut info = Self::default();
        for _ in SECTIONS {
            info.add(&connection.reply().await?);
        }
        Ok(info)
    }

    /// Returns the checks that pass only because `INFO` lacks their fields. Each comes with the
    /// statement about the server that the check would have confirmed.
    pub(crate) fn skipped_checks(&self) -> Vec<(ServerCheck, &'static str)> {
        let has_any = |names: &[&str]| names.iter().any(|name| self.field(name).is_some());
        let shows_eviction = match (self.field("maxmemory"), self.field("maxmemory_policy")) {
            (Some("0"), _) | (_, Some("noeviction")) | (Some(_), Some(_)) => true,
            (None, _) | (_, None) => false,
        };
        let all = [
            (ServerCheck::Eviction, shows_eviction, "never evicts keys"),
            (ServerCheck::Role, has_any(&["role"]), "is a primary"),
            (ServerCheck::Identity, has_any(&["run_id"]), "is one server under one name"),
            (ServerCheck::Mode, has_any(&["redis_mode", "server_mode"]), "is not a cluster"),
            (
                ServerCheck::Version,
                has_any(&["redis_version", "valkey_version"]),
                "is Redis 6.2 or later",
            ),
            (ServerCheck::Persistence, has_any(&["aof_enabled"]), "writes an append-only file"),
        ];
        let skipped = all.into_iter().filter(|(_, is_shown, _)| !is_shown);
        skipped.map(|(check, _, condition)| (check, condition)).collect()
    }

    /// The failed checks, each with a text for the operator. [`ServerCheck::Identity`] is not among
    /// them, because it compares several servers.
    pub(crate) fn failed_checks(&self) -> Vec<(ServerCheck, String)> {
        let all = [
            (ServerCheck::Role, self.role()),
            (ServerCheck::Mode, self.mode()),
            (ServerCheck::Eviction, self.eviction()),
            (ServerCheck::Version, self.version()),
            (ServerCheck::Persistence, self.persistence()),
        ];
        all.into_iter().filter_map(|(check, text)| text.map(|text| (check, text))).collect()
    }

    fn role(&self) -> Option<String> {
        let role = self.field("role").filter(|role| *role != "master")?;
        Some(format!("its role is {role}, so connect to the primary that it copies"))
    }

    fn mode(&self) -> Option<String> {
        // Valkey calls the field `server_mode`, unless `extended-redis-compatibility` is on.
        let mode = self.field("redis_mode").or_else(|| self.field("server_mode"))?;
        if mode == "standalone" {
            return None;
        }
        Some(format!("it runs in {mode} mode; name a standalone server"))
    }

    fn eviction(&self) -> Option<String> {
        self.field("maxmemory").filter(|bytes| *bytes != "0")?;
        let policy = self.field("maxmemory_policy").filter(|policy| *policy != "noeviction")?;
        Some(format!(
            "it evicts keys when it is full (maxmemory-policy {policy}), including locks; set \
             maxmemory-policy noeviction only by the steps in \
             docs/operate/eviction.md#changing-the-policy"
        ))
    }

    fn version(&self) -> Option<String> {
        if self.field("valkey_version").is_some() {
            return None;
        }
        let version = self.field("redis_version")?;
        let mut numbers = version.split('.').map_while(|number| number.parse().ok());
        let old = (numbers.next()?, numbers.next()?) < OLDEST;
        let (major, minor) = OLDEST;
        old.then(|| format!("it is version {version}; use {major}.{minor} or later"))
    }

    fn persistence(&self) -> Option<String> {
        self.field("aof_enabled").filter(|enabled| *enabled == "0")?;
        Some(
            "it writes no append-only file; set appendonly yes by the steps in \
             docs/operate/servers.md#persistence, because an edit of its configuration alone \
             deletes its data at the next restart"
                .into(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::resp::Frame;

    fn server_info(text: &str) -> ServerInfo {
        let mut server_info = ServerInfo::default();
        server_info.add(&Frame::Nil);
        server_info.add(&Frame::Bulk(text.as_bytes()));
        server_info
    }

    fn failed_check(text: &str) -> Option<ServerCheck> {
        let failed_checks = server_info(text).failed_checks();
        assert!(failed_checks.len() <= 1, "{failed_checks:?}");
        failed_checks.first().map(|(check, _)| *check)
    }

    #[test]
    fn a_field_is_found_among_others() {
        let server_info = server_info("# Server\r\nredis_mode:standalone\r\nrun_id:abc\r\n");
        assert_eq!(server_info.run_id().as_deref(), Some("abc"));
        assert_eq!(server_info.field("run"), None);
        assert!(server_info.failed_checks().is_empty());
    }

    #[test]
    fn a_server_without_a_description_passes_all_checks() {
        let mut silent = ServerInfo::default();
        silent.add(&Frame::Nil);
        silent.add(&Frame::Integer(3));
        assert!(silent.failed_checks().is_empty());
    }

    #[test]
    fn each_check_reads_its_field() {
        for (text, check) in [
            ("role:slave", Some(ServerCheck::Role)),
            ("role:master", None),
            ("redis_mode:cluster", Some(ServerCheck::Mode)),
            ("redis_mode:sentinel", Some(ServerCheck::Mode)),
            ("redis_mode:standalone", None),
            ("server_mode:cluster", Some(ServerCheck::Mode)),
            ("server_mode:sentinel", Some(ServerCheck::Mode)),
            ("server_mode:standalone", None),
            ("maxmemory:1000\r\nmaxmemory_policy:allkeys-lru", Some(ServerCheck::Eviction)),
            ("maxmemory:1000\r\nmaxmemory_policy:noeviction", None),
            ("maxmemory:0\r\nmaxmemory_policy:allkeys-lru", None),
            ("redis_version:6.0.16", Some(ServerCheck::Version)),
            ("redis_version:6.2.0", None),
            ("redis_version:7.0.15", None),
            ("redis_version:10.0", None),
            ("redis_version:5.9\r\nvalkey_version:8.0.1", None),
            ("redis_version:7.2.4\r\nserver_name:valkey\r\nvalkey_version:9.1.2", None),
            ("redis_version:8.2.3", None),
            ("redis_version:unstable", None),
            ("aof_enabled:0", Some(ServerCheck::Persistence)),
            ("aof_enabled:1", None),
        ] {
            assert_eq!(failed_check(text), check, "{text}");
        }
    }
}
