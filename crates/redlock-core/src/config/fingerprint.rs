//! The fingerprint of a configuration: the settings that all processes of the same servers must
//! share.
//!
//! Servers store the fingerprint, and refuse a process whose fingerprint differs. Its format is
//! therefore part of the protocol. It must not use `Debug`, because a new compiler or a renamed
//! variant may change that text.
//!
//! The seeds of a Redis Cluster are not part of the fingerprint, because processes may use
//! different seeds. Instead, each cluster gets a fingerprint that marks the cluster's own group. A
//! cluster therefore refuses a process whose configuration assigns that cluster to a different
//! group.

use crate::config::defaults::DEFAULT_MAX_READERS;
use crate::config::server::CheckedServer;
use crate::config::{CheckedGroup, Config};
use crate::protocol::ring::RingScheme;

impl Config {
    /// Returns the fingerprint for the server `at`. Errors show it to operators.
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

    /// The fingerprint after a resharding.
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

/// Returns the address in lower case, with one spelling for the local host.
fn address(server: &CheckedServer, at: Option<&CheckedServer>) -> String {
    if server.is_cluster() {
        // The result has the form `host:port/database`, so that the quarantine script treats a
        // single cluster like any single server.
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

    /// A rolling deployment mixes versions. If one of these texts changes, the servers refuse the
    /// new processes.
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
