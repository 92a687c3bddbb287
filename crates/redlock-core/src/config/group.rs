//! Groups of servers in a configuration.

use crate::config::server::{CheckedServer, Server};

/// A set of servers that vote on the same keys. A group consists of an odd number of independent
/// servers. With several groups, each key belongs to one of them.
///
/// A list of servers converts to a group, but it is better to give each group a name:
///
/// ```
/// use redlock_core::config::Group;
/// use redlock_core::Config;
///
/// let config = Config::cluster([
///     Group::named("eu", ["redis://eu-1", "redis://eu-2", "redis://eu-3"]),
///     Group::named("us", ["redis://us-1", "redis://us-2", "redis://us-3"]),
/// ])
/// .key_prefix("locks:")
/// .build()?;
/// assert_eq!(config.groups().count(), 2);
/// # Ok::<(), redlock_core::config::ConfigError>(())
/// ```
///
/// The name decides which keys the group owns (see [`RingScheme`](crate::config::RingScheme)). An
/// unnamed group is named after the addresses of its servers. Replacing a server then changes that
/// name, and so moves keys between groups. Giving a name to an unnamed group moves keys too, so
/// follow [`docs/operate/resharding.md#naming-groups`] if several groups are already in use.
///
/// In the default mode, if there are several groups, each server remembers the name of its group,
/// and rejects a process that lists the server in another group.
#[doc = manual_links!("docs/operate/resharding.md#naming-groups")]
#[derive(Clone, Debug)]
pub struct Group {
    name: String,
    servers: Vec<Server>,
}

impl Group {
    /// Creates a group with a name. A named group keeps its keys when its servers are replaced.
    #[must_use]
    pub fn named(name: impl Into<String>, servers: impl IntoIterator<Item: Into<Server>>) -> Self {
        Self { name: name.into(), servers: servers.into_iter().map(Into::into).collect() }
    }

    pub(crate) fn unnamed(servers: Vec<Server>) -> Self {
        let mut addresses: Vec<_> = servers.iter().map(Server::address).collect();
        addresses.sort_unstable();
        Self { name: addresses.join(","), servers }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn servers(&self) -> &[Server] {
        &self.servers
    }
}

/// A group whose servers have passed validation.
#[derive(Clone, Debug)]
pub(crate) struct CheckedGroup {
    name: String,
    servers: Vec<CheckedServer>,
}

impl CheckedGroup {
    pub(super) fn new(name: &str, servers: Vec<CheckedServer>) -> Self {
        Self { name: name.into(), servers }
    }

    /// The name that decides which keys the group owns.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn servers(&self) -> &[CheckedServer] {
        &self.servers
    }

    /// Returns the name of the group and the addresses of its servers.
    pub(super) fn listed(&self) -> (&str, Vec<&str>) {
        (&self.name, self.servers.iter().map(CheckedServer::address).collect())
    }

    /// True if both groups have the same servers, in any order.
    pub(crate) fn has_servers_of(&self, other: &Self) -> bool {
        self.servers.len() == other.servers.len()
            && self.servers.iter().all(|server| other.has_server(server))
    }

    pub(crate) fn has_server(&self, server: &CheckedServer) -> bool {
        self.servers.iter().any(|one| one.is_same_as(server))
    }
}

impl<S: Into<Server>> From<Vec<S>> for Group {
    fn from(servers: Vec<S>) -> Self {
        Self::unnamed(servers.into_iter().map(Into::into).collect())
    }
}

impl<S: Into<Server>, const N: usize> From<[S; N]> for Group {
    fn from(servers: [S; N]) -> Self {
        Self::unnamed(servers.into_iter().map(Into::into).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_without_a_name_is_named_after_its_sorted_servers() {
        let group = Group::from(["redis://u:s3cret@b/1", "redis://a", "redis://C:7"]);
        assert_eq!(group.name(), "a:6379/0,b:6379/1,c:7/0");
        let other = Group::from(vec!["redis://c:7", "redis://b/1", "redis://a"]);
        assert_eq!(other.name(), group.name());
        assert_eq!(Group::named("eu", ["redis://a"]).name(), "eu");
    }
}
