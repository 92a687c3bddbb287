//! The safety modes and the checks of servers.

/// The safety mode, which decides what happens to a server that may have forgotten locks.
///
/// All processes that share locks should use the same mode. Both modes store a lock under the same
/// Redis key, so a lock in one mode still excludes locks in the other mode, and locks of other
/// Redlock clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Safety {
    /// The default mode. A server that lost its data may have forgotten a lock that is still held,
    /// and could grant it a second time. So the server does not vote until all such locks have
    /// expired. This *quarantine*, which the Redlock algorithm calls a delayed restart, lasts one
    /// [`max_ttl`](crate::config::ConfigBuilder::max_ttl). In this mode, every lock also has a
    /// [fencing token](crate::FencingToken).
    ///
    /// A server is put into quarantine after a restart, a flush, a restore from a backup, or a
    /// failover and failback. The same happens if the key `{redlock}:fence` is deleted, or when the
    /// server [evicts](ServerCheck::Eviction) a key for the first time.
    ///
    /// A server that is used for locks for the first time votes at once, provided that it has been
    /// running for one `max_ttl`. But if it has or had a replica, is behind Sentinel or in a Redis
    /// Cluster, or runs Redis 6.2, it begins with a quarantine regardless of its uptime. See
    /// [`docs/operate/servers.md#downtime`] for the downtime after each event.
    ///
    /// Each server stores two extra keys under the key prefix, `{redlock}:node` and
    /// `{redlock}:fence`. Together they take less than 150 kilobytes, or a few megabytes on a
    /// server that has evicted keys.
    ///
    /// [`docs/SAFETY.md#limits`] has the common limits of this mode. The following ones are rare.
    ///
    /// # Data loss that the library can't detect
    ///
    /// In these cases, the server's answers don't reveal that it has lost data, so no quarantine
    /// begins, or it ends too soon:
    ///
    /// - You put old data back in a way that Redis does not report. So on a server that is in use,
    ///   never swap its database away and back with `SWAPDB`, run `DEBUG RELOAD NOSAVE`, or
    ///   `RESTORE` the library's own keys after a `FLUSHALL`.
    /// - You flush Valkey right after changing `lua-enable-insecure-api` with `CONFIG SET`. That
    ///   change empties the script cache. The library relies on a script in that cache to tell a
    ///   flushed server from one that has never granted a lock. Without that script, a `FLUSHALL`
    ///   can skip the quarantine. Change this setting in the configuration file, and restart the
    ///   server.
    /// - Your pool selects a database with `SELECT` in its connection customizer, and its Redis
    ///   user lacks the `client|info` permission. The library then can't find out which database
    ///   has the locks, so the quarantine of a single server may end too soon after a flush. Set
    ///   [`Server::database`](crate::config::Server::database) to the number that the customizer
    ///   selects.
    ///
    /// # Redis Cluster
    ///
    /// In a cluster, all locks are on one primary, the *owner*. A lock can get a second holder in
    /// these cases:
    ///
    /// - You run `CLUSTER FAILOVER TAKEOVER` during a partition, while most primaries are still on
    ///   the old owner's side. The result is a split brain: each side names a different owner, and
    ///   both owners grant locks.
    /// - You abandon a migration with `CLUSTER SETSLOT … STABLE` after a lock has already moved to
    ///   the target node. The owner then lacks that lock, and none of its answers reveals the loss.
    ///   Finish the migration with `redis-cli --cluster fix` instead.
    /// - You point an address in your cluster URL at another cluster, while the old cluster still
    ///   runs.
    ///
    /// In the last case, a running process switches as soon as the old cluster fails to confirm its
    /// owner. One answer that is more than a second late can be enough. A service then logs the
    /// warning `the seeds now lead to another cluster`, where the *seeds* are the nodes in your
    /// URL. The `redlock` CLI prints nothing. The library can't reject the new cluster, because a
    /// cluster that you have rebuilt at the same addresses looks no different.
    #[doc = manual_links!("docs/operate/servers.md#downtime", "docs/SAFETY.md#limits")]
    #[default]
    Guarded,
    /// The plain mode, which is the Redlock algorithm as published. A server that restarts without
    /// its data votes at once, and may grant locks that are still held. There are no fencing
    /// tokens, and the servers store nothing but the locks.
    ///
    /// If your service uses the `IdempotencyLayer` of `tower-redlock`, reconcile all interrupted
    /// requests before you change to this mode. A layer in the plain mode can't reconcile a request
    /// that began in the default mode.
    ///
    /// In this mode, the `rerun_after` of `tower-redlock` can charge twice if the record store
    /// applies a write very late. Without fencing tokens, the removal of a record after `not_done`
    /// or `discard` can delete the record of a rerun. If that rerun is interrupted too, the next
    /// run does not look up its charge. A late in-progress record can likewise replace that of a
    /// rerun, and shorten the next delay.
    Plain,
}

/// A condition that is checked on every new connection to a server. A [`CheckPolicy`] decides what
/// happens to a server that fails the check.
///
/// A managed service may leave a less important field out of `INFO`, such as the eviction policy.
/// The library then accepts the server, skips the check that needs this field, and logs a warning
/// unless the policy of that check is `Ignore`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ServerCheck {
    /// The server is a primary. A replica would lose the locks written to it when it next syncs
    /// with its primary.
    Role,
    /// Each configured address leads to exactly one server, and no two addresses lead to the same
    /// server. A server with two addresses would vote twice. If an address led to several servers,
    /// processes could lock the same key on different servers.
    ///
    /// To detect an address that leads to several servers, the check compares the run ids that the
    /// connections to that address report. That needs the permission to run `INFO`.
    ///
    /// A server can move from one configured address to another, for example after a DNS change. It
    /// votes under its new address once the old address leads to another server, and all
    /// connections that reached it through the old address have closed.
    ///
    /// # One host name for several servers
    ///
    /// The library rejects a host name that leads to several servers only if it notices the second
    /// server while it connects. It waits 100 ms for that server after the first has answered,
    /// because a longer wait would delay every connection to a name with one dead address. So it
    /// can miss a second server that is stalled or far away. It also can't detect:
    ///
    /// - a load balancer that always sends one process to the same server;
    /// - a host name that resolves differently on different machines;
    /// - a proxy that speaks the Redis protocol.
    ///
    /// # Failing probes
    ///
    /// A process sends [probes](crate::config::Server#probes) to notice a failover. Normally, it
    /// stops locking when its probes fail and a replica is missing. It can't apply that rule in the
    /// following cases, so it can stay with the old primary, and a lock can get a second holder:
    ///
    /// - Your managed service hides its replica.
    /// - The replica had already been missing for 10 minutes when the probes began to fail, so that
    ///   the process considers it removed.
    /// - The process has only ever seen a different replica, for example because it started in the
    ///   middle of the failover.
    Identity,
    /// The server is not in cluster mode, unless it is configured with the URL of a
    /// [Redis Cluster](crate::config::Server#redis-cluster). Cluster nodes can't be listed as
    /// separate servers, because they are not independent, and the hash slot of the locks may move
    /// away from any one node.
    Mode,
    /// The server can't evict a lock without the library noticing. A server can evict keys if it
    /// has a `maxmemory`, and a `maxmemory-policy` other than `noeviction`.
    ///
    /// With the default policy, [`Refuse`](CheckPolicy::Refuse), the result depends on the safety
    /// mode. In the default mode, a server that can evict keys still votes, unless its `INFO` lacks
    /// the `evicted_keys` counter that reveals evictions. Its first eviction begins one quarantine.
    /// After that quarantine, the server keeps an eviction-proof copy of each lock. The log warns
    /// when a server has used 80% of its memory limit. The plain mode can't detect evictions, so it
    /// rejects every server that can evict keys. See [`docs/operate/eviction.md`] for how the
    /// copies work, and which eviction policy to choose.
    ///
    /// With [`Warn`](CheckPolicy::Warn) or [`Ignore`](CheckPolicy::Ignore), this process ignores
    /// the quarantine after an eviction. It can therefore acquire an evicted lock that another
    /// process still holds, even if that holder uses `Refuse`. So locks are safe from evictions
    /// only if all processes use `Refuse`.
    ///
    /// # Evictions that the library can't detect
    ///
    /// The library notices an eviction by reading the server's count of evicted keys. It can miss
    /// one in three cases:
    ///
    /// - `CONFIG RESETSTAT` resets the count first. The eviction is missed if that happens before
    ///   the library has read the higher count on all of its open connections.
    /// - A server without a memory limit gets one, and evicts a lock within 50 ms. After a server
    ///   has reported that it has no limit, the library doesn't ask again for that long.
    /// - A `durable` server evicts a lock, and restarts before any process has noticed. This
    ///   matters only if its eviction policy was set with `CONFIG SET` alone. The restart then
    ///   erases both the count and the policy, so the server looks as if it could never have
    ///   evicted a key.
    #[doc = manual_links!("docs/operate/eviction.md")]
    Eviction,
    /// The server is Redis 6.2 or later, or Valkey. The default mode can't work on older versions,
    /// so it rejects an older server even with [`Warn`](CheckPolicy::Warn). Only
    /// [`Ignore`](CheckPolicy::Ignore) turns the check off. The plain mode is not tested on older
    /// versions.
    Version,
    /// The server writes an append-only file, so that a restart does not lose all locks.
    Persistence,
}

impl ServerCheck {
    /// Returns the name of the field that sets the policy of this check in a configuration file.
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
    /// The server is rejected, and does not vote. Lock errors and a warning in the log give the
    /// reason.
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
