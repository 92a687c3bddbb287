//! Validates the servers and groups. For example, each group needs an odd number of servers, and no
//! server may be listed twice.

use std::collections::HashMap;

use crate::config::check::clusters::check_cluster_group;
use crate::config::variables::{EPOCH_VARIABLE, PREVIOUS_VARIABLE, SERVERS_VARIABLE};
use crate::config::{CheckedGroup, Config, ConfigError, Group, Safety, Server};

const MAX_SERVERS: usize = 63;

/// The method or environment variable that has supplied the servers. It decides the field name in
/// errors, such as `cluster[0].servers[1]` or `REDLOCK_SERVERS[0][1]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::config) enum Source {
    Servers,
    Cluster,
    Previous,
    Environment,
    /// `REDLOCK_PREVIOUS`, which lists the old groups during a resharding.
    PreviousEnvironment,
    Memory,
}

impl Source {
    fn field(self) -> &'static str {
        match self {
            Self::Servers | Self::Memory => "servers",
            Self::Cluster => "cluster",
            Self::Previous => "previous",
            Self::Environment => SERVERS_VARIABLE,
            Self::PreviousEnvironment => PREVIOUS_VARIABLE,
        }
    }

    /// The name of the epoch setting in errors about these groups.
    fn epoch(self) -> &'static str {
        match self {
            Self::PreviousEnvironment => EPOCH_VARIABLE,
            _ => "epoch",
        }
    }

    fn group(self, group: usize) -> String {
        match self {
            Self::Servers | Self::Memory => self.field().into(),
            Self::Cluster | Self::Previous | Self::Environment | Self::PreviousEnvironment => {
                format!("{}[{group}]", self.field())
            }
        }
    }

    fn server(self, group: usize, server: usize) -> String {
        match self {
            Self::Servers | Self::Memory => format!("servers[{server}]"),
            Self::Cluster | Self::Previous => {
                format!("{}[{group}].servers[{server}]", self.field())
            }
            Self::Environment | Self::PreviousEnvironment => {
                format!("{}[{group}][{server}]", self.field())
            }
        }
    }
}

/// Checks all groups and their servers.
pub(in crate::config) fn check_groups(
    source: Source,
    groups: &[Group],
    key_prefix: &str,
) -> Result<Vec<CheckedGroup>, ConfigError> {
    if groups.is_empty() {
        let fix = "a cluster needs a group of servers: name at least one";
        return Err(ConfigError::new(source.field(), "(empty)", fix));
    }
    // Check every URL before checking the groups, because the errors about groups show addresses.
    // An unescaped `,` or `;` in a password splits its URL, and a part of the password could then
    // be shown as an address.
    let check_servers = |(index, group): (usize, &Group)| {
        let check = |(server_index, server): (usize, &Server)| match server.check() {
            Ok(server) => Ok(server.with_slot_of(key_prefix)),
            Err(error) => Err(error.of(source.server(index, server_index))),
        };
        group.servers().iter().enumerate().map(check).collect()
    };
    let servers: Vec<Vec<_>> =
        groups.iter().enumerate().map(check_servers).collect::<Result<_, _>>()?;
    let mut servers_seen = FirstSeen::new();
    let mut names_seen = FirstSeen::new();
    let mut checked = Vec::with_capacity(groups.len());
    for (index, (group, servers)) in groups.iter().zip(servers).enumerate() {
        let field = source.group(index);
        for (server_index, server) in group.servers().iter().enumerate() {
            check_is_new(server, source.server(index, server_index), &mut servers_seen)?;
        }
        check_is_alone(&field, group.servers())?;
        check_cluster_group(&field, group, groups.len() == 1)?;
        check_count(&field, servers.len())?;
        check_name(group.name(), field, &mut names_seen)?;
        checked.push(CheckedGroup::new(group.name(), servers));
    }
    Ok(checked)
}

/// Checks the groups from before a resharding. A previous group and a current group must have
/// either exactly the same servers, or none in common.
pub(in crate::config) fn check_previous(
    source: Source,
    previous: &[Group],
    groups: &[CheckedGroup],
    epoch: u32,
    safety: Safety,
    key_prefix: &str,
) -> Result<Vec<CheckedGroup>, ConfigError> {
    if previous.is_empty() {
        return Ok(Vec::new());
    }
    if epoch == 0 && safety == Safety::Guarded {
        let fix = "the epoch must be larger than the epoch of the processes that use the previous groups: set a \
            larger one";
        return Err(ConfigError::new(source.epoch(), 0, fix));
    }
    let previous = check_groups(source, previous, key_prefix)?;
    for (index, old) in previous.iter().enumerate() {
        let is_in =
            |group: &&CheckedGroup| old.servers().iter().any(|server| group.has_server(server));
        if let Some(group) = groups.iter().find(is_in)
            && !group.has_servers_of(old)
        {
            let fix = format!(
                "this group shares only some servers with the group {}: change the servers of a group or the \
                 groups, not both at once",
                group.name()
            );
            return Err(ConfigError::new(source.group(index), old.name(), fix));
        }
    }
    Ok(previous)
}

/// Checks that the configuration fingerprints before and after a resharding differ. Otherwise the
/// servers could not tell old processes from new ones.
pub(in crate::config) fn check_fingerprints(
    source: Source,
    config: &Config,
) -> Result<(), ConfigError> {
    let differs = |server| {
        config.previous_fingerprint(server).is_none_or(|old| old != config.next_fingerprint(server))
    };
    let mut servers = config.all_groups().flat_map(CheckedGroup::servers);
    if differs(None) || servers.any(|server| differs(Some(server))) {
        return Ok(());
    }
    let fix = match &config.settings.fleet {
        None if config.all_groups().count() > config.groups.len() => {
            "the servers identify a primary by its name, and this name is taken: give the new primary another name \
             in the configuration of its Sentinels"
        }
        None => "the previous groups are the same as the current groups: leave `previous` out",
        Some(_) => {
            "with a `fleet` name, only the names and sizes of groups are compared: give a group with other servers \
             another name, or replace the servers of a single group one after the other"
        }
    };
    Err(ConfigError::new(source.field(), "(the same groups)", fix))
}

/// If there are several servers, rejects a `bb8-redis` pool that was given without an address. All
/// processes have to identify the servers by the same addresses, and a pool does not reveal its
/// own.
#[cfg(feature = "bb8-redis")]
pub(in crate::config) fn check_pools(
    groups: &[Group],
    previous: &[Group],
) -> Result<(), ConfigError> {
    let servers = || groups.iter().chain(previous).flat_map(Group::servers);
    if servers().count() == 1 || !servers().any(Server::is_unnamed_pool) {
        return Ok(());
    }
    let fix = "with several servers, each pool needs an address that is the same in all processes: write \
        Server::new(\"redis-1\").pool(pool)";
    Err(ConfigError::new("servers", "(a pool)", fix))
}

/// Maps each server or group name to the field in which it first appeared, for errors about
/// duplicates.
type FirstSeen = HashMap<String, String>;

fn check_is_new(server: &Server, field: String, seen: &mut FirstSeen) -> Result<(), ConfigError> {
    for identity in server.identities() {
        if let Some(first) = seen.insert(identity, field.clone()) {
            let fix = format!(
                "it is the same server as {first}, even if the database differs, and one server has one vote: name \
                 another server"
            );
            return Err(ConfigError::new(field, server.address(), fix));
        }
    }
    Ok(())
}

fn check_name(name: &str, group: String, seen: &mut FirstSeen) -> Result<(), ConfigError> {
    let field = format!("{group}.name");
    if name.is_empty() {
        let fix = "the name decides which keys the group owns: give it a name";
        return Err(ConfigError::new(field, "(empty)", fix));
    }
    let Some(first) = seen.insert(name.to_owned(), group) else { return Ok(()) };
    let fix = format!(
        "{first} has the same name, and the name decides which keys a group owns: give each group \
         its own name"
    );
    Err(ConfigError::new(field, name.escape_debug(), fix))
}

/// Rejects a group that contains a server behind Sentinels together with any other server.
fn check_is_alone(field: &str, servers: &[Server]) -> Result<(), ConfigError> {
    match servers.iter().find(|server| server.is_found_by_sentinels()) {
        Some(server) if servers.len() > 1 => {
            let fix = "a group of several servers needs independent ones, but a failover replaces this server by \
                its replica: name each server by its own address and without Sentinel, or use this server alone";
            Err(ConfigError::new(field, server.address(), fix))
        }
        _ => Ok(()),
    }
}

fn check_count(field: &str, servers: usize) -> Result<(), ConfigError> {
    let error = |fix: String| Err(ConfigError::new(field, format!("{servers} servers"), fix));
    if servers == 0 {
        return error("a lock needs a server: name one, or better three or five".into());
    }
    if servers > MAX_SERVERS {
        return error(format!(
            "every lock is sent to all servers of its group: name at most {MAX_SERVERS}, and use groups to spread \
             keys"
        ));
    }
    if servers.is_multiple_of(2) {
        return error(format!(
            "an even number of servers tolerates no more failures than one server fewer: name {} or {}; if they are \
             the nodes of a cluster, write one URL, as in redis+cluster://node1,node2",
            servers - 1,
            servers + 1
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::check::tests::assert_refused;
    use crate::config::{Config, ConfigBuilder, Group, Server};

    #[test]
    fn a_group_needs_an_odd_number_of_servers() {
        let servers =
            |count| Config::servers((0..count).map(|i| format!("redis://h{i}"))).key_prefix("");

        assert_refused(servers(0), "servers", "0 servers", "three or five");
        assert_refused(servers(2), "servers", "2 servers", "name 1 or 3");
        assert_refused(
            servers(4),
            "servers",
            "4 servers",
            "no more failures than one server fewer",
        );
        assert_refused(servers(65), "servers", "65 servers", "at most 63");
        assert_refused(servers(64), "servers", "64 servers", "at most 63");
        for count in [1, 3, 5, 63] {
            assert!(servers(count).build().is_ok());
        }

        let even =
            Config::cluster([vec!["redis://a"], vec!["redis://b", "redis://c"]]).key_prefix("");
        assert_refused(even, "cluster[1]", "2 servers", "name 1 or 3");
    }

    #[test]
    fn a_cluster_needs_a_group() {
        let none: [Group; 0] = [];
        assert_refused(Config::cluster(none), "cluster", "(empty)", "at least one");
    }

    #[test]
    fn a_server_can_be_named_only_once() {
        let same = ["redis://a/0", "redis://b", "rediss://u:p@A:6379/1"];

        assert_refused(
            Config::servers(same).key_prefix(""),
            "servers[2]",
            "a:6379/1",
            "same server as servers[0], even if the database differs",
        );

        let across = Config::cluster([Group::named("x", ["redis://a"]), ["redis://a/1"].into()])
            .key_prefix("");
        let first = "same server as cluster[0].servers[0]";
        assert_refused(across, "cluster[1].servers[0]", "a:6379/1", first);
        assert!(
            Config::servers(["redis://a:1", "redis://a:2", "redis://a:3"])
                .key_prefix("")
                .build()
                .is_ok()
        );
    }

    #[cfg(unix)]
    #[test]
    fn a_unix_socket_can_be_named_only_once() {
        let same = ["unix:///s?db=1", "redis://s", "redis+unix:///s"];
        let builder = Config::servers(same).key_prefix("");
        assert_refused(builder, "servers[2]", "unix:/s/0", "same server as servers[0]");
    }

    #[test]
    fn each_group_needs_its_own_name() {
        let groups = |name, other| {
            Config::cluster([Group::named(name, ["redis://a"]), Group::named(other, ["redis://b"])])
                .key_prefix("")
        };
        assert!(groups("eu", "us").build().is_ok());
        assert_refused(groups("eu", "eu"), "cluster[1].name", "eu", "cluster[0] has the same name");
        assert_refused(groups("eu", ""), "cluster[1].name", "(empty)", "give it a name");
    }

    #[test]
    fn a_previous_group_has_the_servers_of_a_present_one_or_none_of_them() {
        let groups = || [Group::named("eu", ["redis://a"]), Group::named("us", ["redis://b"])];
        let config = |previous: Vec<Group>| {
            Config::cluster(groups()).key_prefix("").previous(previous).epoch(1)
        };

        assert!(config(vec![["redis://a"].into()]).build().is_ok());
        assert!(config(vec![["redis://c"].into()]).build().is_ok());

        let mixed = config(vec![["redis://a", "redis://c", "redis://d"].into()]);
        let name = "a:6379/0,c:6379/0,d:6379/0";
        assert_refused(mixed, "previous[0]", name, "shares only some servers with the group eu");

        let even = config(vec![["redis://a", "redis://c"].into()]);
        assert_refused(even, "previous[0]", "2 servers", "name 1 or 3");

        let epoch = config(vec![["redis://a"].into()]).epoch(0);
        assert_refused(epoch, "epoch", "0", "set a larger one");

        let same = Config::cluster(groups()).key_prefix("").previous(groups()).epoch(1);
        assert_refused(same, "previous", "(the same groups)", "leave `previous` out");

        let moved = [Group::named("eu", ["redis://a"]), Group::named("us", ["redis://c"])];
        let fleet = Config::cluster(groups()).key_prefix("").previous(moved).epoch(1).fleet("all");
        assert_refused(fleet, "previous", "(the same groups)", "another name");
    }

    /// The primary `mymaster` of the Sentinels at these hosts.
    fn primary<const N: usize>(sentinels: [&str; N]) -> Server {
        Server::sentinel("mymaster", sentinels.map(|host| format!("redis://{host}")))
    }

    #[test]
    fn primaries_with_one_name_are_one_server_if_they_share_a_sentinel() {
        let groups = |us: Server| {
            let eu = Group::named("eu", [primary(["eu-1", "eu-2"])]);
            Config::cluster([eu, Group::named("us", [us])]).key_prefix("")
        };
        let config = groups(primary(["us-1", "us-2"]));
        assert!(config.clone().build().is_ok());
        let same = groups(primary(["EU-2", "eu-3"]));
        assert_refused(same, "cluster[1].servers[0]", "mymaster/0", "same server as cluster[0]");

        let all = |previous: Server| {
            let config = config.clone().previous([[previous]]).epoch(1).build().unwrap();
            config.all_groups().count()
        };
        assert_eq!(all(primary(["us-1", "us-2"])), 2);
        assert_eq!(all(primary(["old-1", "old-2"])), 3);
    }

    #[test]
    fn keys_do_not_move_between_primaries_with_one_name() {
        let config: ConfigBuilder = Config::servers([primary(["new-1"])]).key_prefix("");
        let moved = config.previous([[primary(["old-1"])]]).epoch(1);
        assert_refused(moved, "previous", "(the same groups)", "give the new primary another name");
    }

    #[test]
    fn an_invalid_server_is_reported_by_its_position() {
        let bad = Config::servers(["redis://a", "bad", "redis://c"]).key_prefix("");
        assert_refused(bad, "servers[1]", "***", "redis://host:6379");
        let bad = Config::cluster([["redis://u:secret@a/x"]]).key_prefix("");
        assert_refused(bad, "cluster[0].servers[0]", "redis://***", "a number");
    }
}
