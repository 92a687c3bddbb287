//! The configuration fingerprint: a string with the settings on which all processes that use the
//! same servers must agree, such as `ring xxh3, servers a:6379/0 b:6379/0 c:6379/0`.
//!
//! Servers store the fingerprint, and reject a process whose fingerprint differs. Its format is
//! therefore part of the protocol. Never build it from `Debug` output, because a new compiler or a
//! renamed variant may change that output.
//!
//! The seed nodes of a Redis Cluster are not part of the fingerprint, because processes may use
//! different seeds. Instead, the fingerprint that is sent to a cluster lists that cluster as
//! `this:cluster/0`, and any other cluster as `another:cluster/0`. A cluster therefore rejects a
//! process whose configuration assigns that cluster to a different group.

use crate::config::defaults::DEFAULT_MAX_READERS;
use crate::config::server::CheckedServer;
use crate::config::{CheckedGroup, Config};
use crate::protocol::ring::RingScheme;

impl Config {
    /// Returns the fingerprint to send to the server `at`, which affects the result only if it is a
    /// Redis Cluster. Errors show the fingerprint to operators.
    pub(crate) fn fingerprint(&self, at: Option<&CheckedServer>) -> String {
        let next = self.next_fingerprint(at);
        match self.previous_fingerprint(at) {
            Some(previous) => format!("{next}; before: {previous}"),
            None => next,
        }
    }

    /// During a resharding, returns the fingerprint of the old configuration, which has only the
    /// previous groups. Returns `None` at other times.
    pub(crate) fn previous_fingerprint(&self, at: Option<&CheckedServer>) -> Option<String> {
        (!self.previous.is_empty()).then(|| self.fingerprint_of(&self.previous, at))
    }

    /// Returns the fingerprint of the current groups alone, without the previous groups. It is the
    /// fingerprint that applies once a resharding has finished.
    pub(crate) fn next_fingerprint(&self, at: Option<&CheckedServer>) -> String {
        self.fingerprint_of(&self.groups, at)
    }

    fn fingerprint_of(&self, all: &[CheckedGroup], at: Option<&CheckedServer>) -> String {
        let (scheme, is_ordered) = match self.settings.ring {
            RingScheme::Xxh3 => ("xxh3", false),
            RingScheme::Ketama => ("ketama", true),
        };
        let mut groups: Vec<String> =
            all.iter().map(|group| self.group(group, all.len() == 1, at)).collect();
        if !is_ordered {
            groups.sort_unstable();
        }
        // The default `max_readers` is left out of the fingerprint, because most processes have no
        // readers.
        let readers = match self.settings.max_readers {
            DEFAULT_MAX_READERS => String::new(),
            readers => format!(", {readers} readers"),
        };
        format!("ring {scheme}, {}{readers}", groups.join(", "))
    }

    fn group(&self, group: &CheckedGroup, is_only: bool, at: Option<&CheckedServer>) -> String {
        let servers = match &self.settings.fleet {
            Some(fleet) => format!("{} servers of fleet \"{fleet}\"", group.servers().len()),
            None => {
                let mut addresses: Vec<String> =
                    group.servers().iter().map(|server| address(server, at)).collect();
                addresses.sort_unstable();
                format!("servers {}", addresses.join(" "))
            }
        };
        if is_only { servers } else { format!("group \"{}\" {servers}", group.name()) }
    }
}

/// Returns the address of `server` as the fingerprint shows it: in lower case, and with `localhost`
/// and `[::1]` written as `127.0.0.1`.
fn address(server: &CheckedServer, at: Option<&CheckedServer>) -> String {
    if server.is_cluster() {
        // Imitate the form `host:port/database`. If a configuration has only one server,
        // `quarantine.lua` ignores the `host:port` part when it compares fingerprints, and a single
        // cluster has to be treated in the same way.
        let which = if at.is_some_and(|at| server.is_same_as(at)) { "this" } else { "another" };
        return format!("{which}:cluster/0");
    }
    let address = server.stored_address().to_ascii_lowercase();
    match address.split_once(':') {
        Some(("localhost", rest)) => format!("127.0.0.1:{rest}"),
        _ => match address.strip_prefix("[::1]") {
            Some(rest) => format!("127.0.0.1{rest}"),
            None => address,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigBuilder, Group};

    fn fingerprint(config: ConfigBuilder) -> String {
        config.build().unwrap().fingerprint(None)
    }

    fn two_groups() -> [Group; 2] {
        [Group::named("us", ["redis://c"]), Group::named("eu", ["redis://b"])]
    }

    /// In a rolling deployment, old and new versions of the library share the servers. If one of
    /// these strings changed, the servers would reject the new processes.
    #[test]
    fn fingerprints_never_change() {
        let one =
            Config::servers(["redis://B:7/1", "redis://localhost", "redis://a"]).key_prefix("");
        let text = "ring xxh3, servers 127.0.0.1:6379/0 a:6379/0 b:7/1";

        assert_eq!(fingerprint(one.clone()), text);

        let text = "ring ketama, 3 servers of fleet \"eu\"";
        assert_eq!(fingerprint(one.fleet("eu").ring(RingScheme::Ketama)), text);

        let text = "ring xxh3, servers a:6379/0, 8 readers";
        assert_eq!(fingerprint(Config::servers(["redis://a"]).key_prefix("").max_readers(8)), text);

        let text = "ring xxh3, servers mymaster/1";
        assert_eq!(
            fingerprint(Config::servers(["redis+sentinel://s1,s2/mymaster/1"]).key_prefix("")),
            text
        );

        let text = "ring xxh3, group \"eu\" servers b:6379/0, group \"us\" servers c:6379/0";
        assert_eq!(fingerprint(Config::cluster(two_groups()).key_prefix("")), text);

        let grown = Config::cluster(two_groups())
            .key_prefix("")
            .previous([Group::named("eu", ["redis://b"])]);
        let text = format!("{text}; before: ring xxh3, servers b:6379/0");
        assert_eq!(fingerprint(grown.epoch(1)), text);
    }

    #[test]
    fn the_fingerprint_of_a_cluster_has_its_group_and_not_its_seeds() {
        let at_first = |config: ConfigBuilder| {
            let config = config.build().unwrap();
            config.fingerprint(config.groups[0].servers().first())
        };
        let one = Config::servers(["redis+cluster://a,b"]).key_prefix("");

        assert_eq!(at_first(one), "ring xxh3, servers this:cluster/0");

        let ring = [("us", "redis+cluster://a"), ("eu", "redis+cluster://b")];
        let ring =
            Config::cluster(ring.map(|(name, url)| Group::named(name, [url]))).key_prefix("");
        let text = "ring xxh3, group \"eu\" servers another:cluster/0, group \"us\" servers this:cluster/0";
        assert_eq!(at_first(ring), text);
    }

    #[test]
    fn the_order_of_groups_matters_only_to_a_ketama_ring() {
        let of = |ring, reversed: bool| {
            let mut groups = Vec::from(two_groups());
            if reversed {
                groups.reverse();
            }
            fingerprint(Config::cluster(groups).key_prefix("").ring(ring))
        };
        assert_eq!(of(RingScheme::Xxh3, false), of(RingScheme::Xxh3, true));
        assert_ne!(of(RingScheme::Ketama, false), of(RingScheme::Ketama, true));
    }
}
