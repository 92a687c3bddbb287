//! Validates a configuration that contains a Redis Cluster.

use crate::config::server::{DEFAULT_PREFIX, hash_tag, with_hash_tag};
use crate::config::{ConfigBuilder, ConfigError, Group, Server};

impl ConfigBuilder {
    /// Returns the key prefix to use. If the configured prefix is empty and all servers are Redis
    /// Clusters, that is `DEFAULT_PREFIX`, because a cluster needs a hash tag.
    ///
    /// If there are other servers beside the clusters, an empty prefix stays empty, because
    /// `DEFAULT_PREFIX` would rename the keys on those servers too. A process that uses only those
    /// servers would still have no prefix, and could hold the same lock as this process.
    pub(in crate::config) fn effective_key_prefix(&self) -> &str {
        let has_only_clusters = self.has_cluster() && self.all_servers().all(Server::is_cluster);
        let prefix = self.key_prefix.as_deref().unwrap_or_default();
        if prefix.is_empty() && has_only_clusters { DEFAULT_PREFIX } else { prefix }
    }

    /// If a server is a Redis Cluster, rejects `durable`, and rejects a key prefix without a hash
    /// tag.
    pub(in crate::config) fn check_cluster_settings(&self) -> Result<(), ConfigError> {
        if !self.has_cluster() {
            return Ok(());
        }
        if self.settings.durable {
            let fix =
                "a replica that the cluster promotes can lack the last writes: remove this setting";
            return Err(ConfigError::new("durable", true, fix));
        }
        let prefix = self.effective_key_prefix();
        if hash_tag(prefix.as_bytes()).is_some() {
            return Ok(());
        }
        // Return an error instead of silently adding a hash tag. ACL patterns and other processes
        // rely on the prefix exactly as it was configured.
        let tagged = with_hash_tag(prefix);
        let mut fix = format!(
            "a Redis Cluster needs a hash tag in the prefix, so that all keys are in one slot: write \"{tagged}\""
        );
        if !self.all_servers().all(Server::is_cluster) {
            fix += ", after you have stopped all processes that use the other servers with another prefix";
        }
        fix += "; if the service has idempotency records, keep their key prefix with `RedisRecords::key_prefix`";
        Err(ConfigError::new("key_prefix", format!("\"{}\"", prefix.escape_debug()), fix))
    }

    pub(super) fn has_cluster(&self) -> bool {
        self.all_servers().any(Server::is_cluster)
    }

    fn all_servers(&self) -> impl Iterator<Item = &Server> {
        self.groups.iter().chain(&self.previous).flat_map(Group::servers)
    }
}

/// Rejects a group that contains a Redis Cluster together with any other server.
///
/// If there are several groups, this also rejects an unnamed group that contains a cluster. The
/// name decides which keys the group owns, and the default name would change whenever the seed
/// nodes in the URL change.
pub(super) fn check_cluster_group(
    field: &str,
    group: &Group,
    is_only_group: bool,
) -> Result<(), ConfigError> {
    let Some(cluster) = group.servers().iter().find(|server| server.is_cluster()) else {
        return Ok(());
    };
    let fix = if group.servers().len() > 1 {
        "a Redis Cluster must be the only server of its group, because its nodes are not independent: name this \
         cluster alone, with all seeds in one URL, as in redis+cluster://node1,node2"
    } else if !is_only_group && group.name() == cluster.address() {
        "the name of a group decides which keys it owns, and must not change with the seeds of its cluster: give \
         the group a name, as in eu=redis+cluster://node1,node2"
    } else {
        return Ok(());
    };
    Err(ConfigError::new(field, cluster.address(), fix))
}

#[cfg(test)]
mod tests {
    use crate::config::check::tests::assert_refused;
    use crate::config::environment::tests::build;
    use crate::config::tests::addresses;
    use crate::config::variables::SERVERS_VARIABLE;
    use crate::config::{Config, ConfigBuilder, Group};

    const CLUSTER: &str = "redis+cluster://a,b";

    fn one() -> ConfigBuilder {
        Config::servers([CLUSTER]).key_prefix("")
    }

    #[test]
    fn no_prefix_on_a_cluster_is_one_with_a_hash_tag() {
        assert_eq!(one().build().unwrap().key_prefix(), b"{locks}:");
        let own = one().key_prefix("eu:{foo}:").build().unwrap();
        assert_eq!(own.key_prefix(), b"eu:{foo}:");
        assert_eq!(own.groups[0].servers()[0].slot, 12_182);
    }

    #[test]
    fn a_prefix_without_a_hash_tag_is_refused_with_one_that_is_accepted() {
        for (prefix, fix) in [
            ("app:", "{app}:"),
            ("app", "{app}:"),
            ("eu:app:", "{eu:app}:"),
            ("{app:", "{app}:"),
            ("{}:app:", "{app}:"),
            ("{}", "{locks}:"),
            ("my $app:", "{myapp}:"),
            ("redlock:", "{locks}:"),
        ] {
            let value = format!("{prefix:?}");
            let write = format!("write {fix:?}");
            assert_refused(one().key_prefix(prefix), "key_prefix", &value, &write);
            assert!(one().key_prefix(fix).build().is_ok(), "{fix}");
        }
        let variables = [(SERVERS_VARIABLE, CLUSTER), ("REDLOCK_KEY_PREFIX", "app:")];
        assert_eq!(build(&variables).unwrap_err().field(), "REDLOCK_KEY_PREFIX");
    }

    #[test]
    fn the_advice_to_change_the_prefix_says_how_records_keep_theirs() {
        let untagged = one().key_prefix("app:");

        assert_refused(untagged, "key_prefix", "\"app:\"", "`RedisRecords::key_prefix`");
    }

    #[test]
    fn beside_other_servers_a_cluster_has_no_default_prefix() {
        let groups = [Group::named("eu", [CLUSTER]), Group::named("us", ["redis://c"])];
        for mixed in [
            Config::cluster(groups),
            one().previous([["redis://c"]]).epoch(1),
            Config::servers(["redis://c"]).previous([[CLUSTER]]).epoch(1),
        ] {
            assert_refused(mixed.clone(), "key_prefix", "\"\"", "stopped all processes");
            assert!(mixed.key_prefix("{app}:").build().is_ok());
        }
    }

    #[test]
    fn a_cluster_is_alone_in_its_group_and_not_durable() {
        let address = "cluster:a:6379/0";
        let fix = "all seeds in one URL";
        let three = Config::servers([CLUSTER, "redis://c", "redis://d"]).key_prefix("{app}:");
        assert_refused(three, "servers", address, fix);
        assert_refused(Config::servers([CLUSTER, "redis+cluster://c"]), "servers", address, fix);
        assert_refused(one().durable(true), "durable", "true", "can lack the last writes");
    }

    #[test]
    fn clusters_in_a_ring_have_names_and_share_no_seed() {
        let unnamed = Config::cluster([[CLUSTER], ["redis+cluster://c"]]);
        assert_refused(unnamed, "cluster[0]", "cluster:a:6379/0", "give the group a name");
        let twice = [Group::named("eu", [CLUSTER]), Group::named("us", ["redis+cluster://c,b"])];
        let field = "cluster[1].servers[0]";
        assert_refused(Config::cluster(twice), field, "cluster:c:6379/0", "the same server");
    }

    #[test]
    fn keys_can_move_from_one_cluster_to_another() {
        let from = |old: &str| one().previous([[old]]).epoch(1);
        assert_eq!(from("redis+cluster://c").build().unwrap().all_groups().count(), 2);
        let same = from("redis+cluster://b,c");
        assert_refused(same, "previous", "(the same groups)", "leave `previous` out");
    }

    #[test]
    fn commas_also_separate_the_seeds_of_a_cluster() {
        let groups = |list| build(&[(SERVERS_VARIABLE, list)]);
        for list in ["redis+cluster://:p@a, b:7000, c", "'redis+cluster://a,b,c/0'"] {
            let config = groups(list).unwrap();
            assert_eq!(config.groups[0].servers()[0].endpoint.seeds().len(), 3, "{list}");
        }
        let config = groups("eu=rediss+cluster://a,b;us=redis+cluster://c,d").unwrap();

        assert_eq!(addresses(&config), [["cluster:a:6379/0"], ["cluster:c:6379/0"]]);

        let error = groups("redis+cluster://a,redis+cluster://b").unwrap_err();
        assert!(error.to_string().contains("all seeds in one URL"), "{error}");
    }

    #[test]
    fn other_spellings_of_a_cluster_lead_to_its_url_and_show_no_password() {
        for list in [
            "redis-cluster://a:1?node=b:2",
            "rediscluster://a:1",
            "redis://a:1,b:2,c:3",
            "redis://a,b,c",
            "a:1,b:2",
            "redis://a:1?addr=b:2",
            "redis://a,redis://b,redis://c,redis://d",
            "redis+cluster://a;b",
            "redis+cluster://a:1/0,b:2/0",
            "redis+cluster://a:1,redis://b:2",
            "redis+cluster://s3cret:1;s3cret?x=y@a",
        ] {
            let error = build(&[(SERVERS_VARIABLE, list)]).unwrap_err();
            assert!(error.field().starts_with(SERVERS_VARIABLE), "{list}: {error}");
            assert!(error.fix().contains("redis+cluster://node1"), "{list}: {error}");
            assert!(!error.to_string().contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn a_missing_or_unknown_scheme_is_named_as_the_cause() {
        for (list, cause) in [
            ("redis-cluster://a:1", "its scheme is unknown"),
            ("a:1,b:2", "has no scheme"),
            ("10.0.0.1:1,10.0.0.2:2", "has no scheme"),
            ("redis://a,b,c", "has no scheme"),
            ("redis+cluster://a;b", "has no scheme"),
        ] {
            let error = build(&[(SERVERS_VARIABLE, list)]).unwrap_err();
            assert!(error.fix().contains(cause), "{list}: {error}");
        }
    }

    #[test]
    fn the_quarantine_of_a_cluster_is_longer() {
        // `max_ttl` (30 s) and `OLD_PRIMARY_GRACE` (3 s), plus a drift of 1% and 2 ms.
        assert_eq!(one().build().unwrap().quarantine().as_millis(), 33_332);
    }
}
