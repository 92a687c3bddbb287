//! The safety modes and the checks of servers.

/// The safety mode, which decides what happens to a server that may have forgotten locks.
///
/// All processes that share locks should use the same mode. Both modes keep the token under the
/// same key, so a lock in one mode excludes locks in the other mode, and locks of other Redlock
/// clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Safety {
    /// The [default mode](crate::guide::default_mode). A server that lost its data may have
    /// forgotten a lock that is still held, and could grant it a second time. So it does not vote
    /// until all such locks have expired. This *quarantine* takes one
    /// [`max_ttl`](crate::config::ConfigBuilder::max_ttl). Every lock has a
    /// [fencing token](crate::FencingToken).
    ///
    /// A server is in quarantine after a restart, a flush, a restore from a backup, or a failover
    /// and failback. The same happens if the key `{redlock}:fence` is deleted, or if the server
    /// [evicts](ServerCheck::Eviction) its first key. A server that is used for the first time
    /// votes at once if it has run for one `max_ttl`. It still begins with a quarantine if it has
    /// or had a replica, is behind Sentinel or in a cluster, or runs Redis 6.2. The guide has a
    /// table of the [downtime](crate::guide::servers#downtime).
    ///
    /// Each server stores two extra keys under the key prefix, `{redlock}:node` and
    /// `{redlock}:fence`. Together they take less than 150 kilobytes, or a few megabytes on a
    /// server that has evicted keys.
    #[default]
    Guarded,
    /// The published algorithm. A server that restarts without its data votes at once, and may
    /// grant locks that are still held. There are no fencing tokens, and the servers store nothing
    /// but the locks.
    Plain,
}

/// A check of a server, which every new connection makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ServerCheck {
    /// The server is a primary. A replica forgets writes when it next syncs.
    Role,
    /// Each configured name leads to exactly one server, and no two names lead to the same server.
    /// A server with two names would vote twice. With a name that leads to several servers,
    /// processes could lock the same key on different servers.
    ///
    /// To detect a name with several servers, the check compares the run ids of connections to that
    /// address, which needs the permission to run `INFO`. It does not detect a load balancer that
    /// always sends one process to the same server.
    ///
    /// A server can move from one name to another. It votes under the new name once the old name has
    /// reached another server, and the old name's connections to it have ended.
    Identity,
    /// The server is not in cluster mode, unless its URL names a
    /// [Redis Cluster](crate::config::Server#redis-cluster). The nodes of a cluster are not independent,
    /// and a single node may lose the slot of the locks.
    Mode,
    /// The server can't evict a lock without the library noticing. A server can evict keys if it
    /// has a `maxmemory`, and a `maxmemory-policy` other than `noeviction`.
    ///
    /// With [`Refuse`](CheckPolicy::Refuse), a server that can evict keys still votes in the
    /// default mode, unless its `INFO` has no `evicted_keys`. Its first eviction begins one
    /// quarantine, after which locks [outlast evictions](crate::guide::eviction). The log warns
    /// when a server is 80% full. The plain mode can't detect evictions, so it refuses every server
    /// that can evict keys.
    ///
    /// With [`Warn`](CheckPolicy::Warn) or [`Ignore`](CheckPolicy::Ignore), this process ignores
    /// the quarantine after an eviction, so an evicted lock can get a second holder. This process
    /// can become that second holder even if the first holder has the default policy. Locks are
    /// therefore safe from evictions only if all processes have the default policy.
    Eviction,
    /// The server is Redis 6.2 or later, or Valkey. The default mode can't work on older versions,
    /// and refuses them unless the policy is [`Ignore`](CheckPolicy::Ignore). The plain mode is not
    /// tested on them.
    Version,
    /// The server writes an append-only file, so that a restart does not lose all locks.
    Persistence,
}

impl ServerCheck {
    /// The field of a configuration file with the policy of this check.
    pub(crate) const fn field(self) -> &'static str {
        match self {
            Self::Role => "checks.role",
            Self::Identity => "checks.identity",
            Self::Mode => "checks.mode",
            Self::Eviction => "checks.eviction",
            Self::Version => "checks.version",
            Self::Persistence => "checks.persistence",
        }
    }
}

/// The policy for servers that fail a [`ServerCheck`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CheckPolicy {
    /// The server does not vote. Errors and a warning in the log give the reason.
    Refuse,
    /// The server votes, and a warning is logged.
    Warn,
    /// The server votes.
    Ignore,
}

/// The policies of all checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Checks([CheckPolicy; 6]);

impl Default for Checks {
    fn default() -> Self {
        let mut checks = Self([CheckPolicy::Refuse; 6]);
        checks.set(ServerCheck::Version, CheckPolicy::Warn);
        // Persistence is not required, because a server that loses its data goes into quarantine.
        checks.set(ServerCheck::Persistence, CheckPolicy::Ignore);
        checks
    }
}

impl Checks {
    pub(super) fn set(&mut self, check: ServerCheck, policy: CheckPolicy) {
        self.0[check as usize] = policy;
    }

    pub(crate) fn policy(&self, check: ServerCheck) -> CheckPolicy {
        self.0[check as usize]
    }
}
