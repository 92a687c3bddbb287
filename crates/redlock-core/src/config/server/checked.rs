//! A server whose settings have been validated, ready to connect to.

use std::fmt;
use std::sync::Arc;

use crate::config::error::ConfigError;
#[cfg(feature = "bb8-redis")]
use crate::config::server::ServerPool;
use crate::config::server::file::read_password;
use crate::config::server::{Endpoint, Fault, NodeAddress, Password, Server, Tls};

/// A server whose settings have passed validation. Validation does not connect to the server.
#[derive(Clone)]
pub(crate) struct CheckedServer {
    pub(super) address: String,
    pub(crate) endpoint: Endpoint,
    /// The host names that the user wrote with a final dot. They are stored here without the dot. A
    /// DNS lookup of such a name adds the dot again, even if a cluster node or a Sentinel has
    /// reported the name without it.
    pub(super) absolute_names: Arc<[String]>,
    pub(super) username: Option<Arc<str>>,
    pub(super) password: Password,
    pub(crate) database: u32,
    /// Set if the endpoint uses TLS.
    pub(crate) tls: Option<Arc<Tls>>,
    /// The Sentinels that report the address of this server's primary. Empty if the server does not
    /// use Sentinels.
    pub(crate) sentinels: Arc<[Self]>,
    /// The hash slot of the keys. Only used for a Redis Cluster.
    pub(crate) slot: u16,
    /// Identifies this server and its clones by pointer. If the server is a Redis Cluster, all its
    /// clones therefore share one `SharedCheck`, which keeps track of the owner of `slot`.
    pub(crate) identity: Arc<()>,
    /// If this server is a cluster node, the seeds of its cluster. They are kept because the node's
    /// TLS certificate may be issued for the host name of a seed, and not for the node's IP
    /// address.
    pub(crate) seeds_of_cluster: Arc<[NodeAddress]>,
    /// The application's connection pool, if the connections come from a pool. A pool has its own
    /// address, credentials and TLS setup.
    #[cfg(feature = "bb8-redis")]
    pub(crate) pool: Option<ServerPool>,
}

impl CheckedServer {
    /// Returns the address as errors and logs show it: `host:port/database`, `unix:/path/database`,
    /// `name/database` for a primary behind Sentinels, or `cluster:host:port/0`.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Returns the host name to pass to the DNS resolver. If the user wrote the name with a final
    /// dot, the dot is restored, because it makes the resolver skip its search domains.
    pub(crate) fn name_to_look_up(&self, host: &str) -> String {
        if self.absolute_names.iter().any(|name| name.eq_ignore_ascii_case(host)) {
            format!("{host}.")
        } else {
            host.to_owned()
        }
    }

    /// Returns the address for the configuration fingerprint, which the servers store. It differs
    /// from `address` only for a pool without an address, where it is `pool:0/0` instead of "the
    /// Redis pool".
    pub(in crate::config) fn stored_address(&self) -> String {
        #[cfg(feature = "bb8-redis")]
        if let (Some(pool), Endpoint::Tcp { host, port, .. }) = (&self.pool, &self.endpoint)
            && !pool.has_address
        {
            return format!("{host}:{port}/{}", self.database);
        }
        self.address.clone()
    }

    /// True if the connections to this server come from the application's `bb8-redis` pool.
    #[cfg_attr(
        not(feature = "bb8-redis"),
        allow(clippy::unused_self, reason = "only pools differ")
    )]
    pub(crate) fn has_pool(&self) -> bool {
        cfg_select! {
            feature = "bb8-redis" => self.pool.is_some(),
            _ => false,
        }
    }

    /// Returns the number of the database that stores the locks. For a pool, the number is known
    /// only after the pool has made a connection.
    pub(crate) fn database_in_use(&self) -> u32 {
        #[cfg(feature = "bb8-redis")]
        if let Some(pool) = &self.pool {
            return pool.database();
        }
        self.database
    }

    /// True if the server is configured with a user name, a password, a password file or a
    /// credentials provider.
    pub(crate) fn has_login(&self) -> bool {
        self.username.is_some() || !matches!(self.password, Password::Fixed(None))
    }

    /// True if the connections to this server can receive push messages. Connections from a pool
    /// can't.
    pub(crate) fn gets_notifications(&self) -> bool {
        !self.has_pool()
    }

    /// True if `self` and `other` are the same database of the same server. Two primaries behind
    /// Sentinels are the same only if they have the same name and also share a Sentinel. Two Redis
    /// Clusters are the same if they share a seed.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        if self.is_cluster() {
            return self.endpoint.seeds().iter().any(|seed| other.endpoint.seeds().contains(seed));
        }
        let is_shared = |sentinel: &Self| {
            other.sentinels.iter().any(|another| another.address == sentinel.address)
        };
        self.address == other.address
            && (self.sentinels.is_empty() || self.sentinels.iter().any(is_shared))
    }

    /// Returns a copy of this server with a fixed address: the address that its Sentinels have
    /// reported, or the address of one node of its cluster.
    pub(crate) fn located_at(&self, host: String, port: u16) -> Self {
        let endpoint = Endpoint::Tcp { host, port, tls: self.tls.is_some() };
        let seeds_of_cluster = self.endpoint.seeds().into();
        Self { endpoint, sentinels: Arc::default(), seeds_of_cluster, ..self.clone() }
    }

    /// Returns a copy of this server that uses the hash slot of `key`.
    pub(crate) fn for_key(&self, key: &str) -> Self {
        self.clone().with_slot_of(key)
    }

    /// Returns a copy of this cluster that uses another hash slot. The copy gets a new `identity`,
    /// so that the owner of that hash slot is checked separately.
    pub(crate) fn at_slot(&self, slot: u16) -> Self {
        Self { slot, identity: Arc::default(), ..self.clone() }
    }

    /// Removes the database number from the address that errors and logs show, because a Sentinel
    /// has no databases.
    pub(super) fn into_sentinel(self, server: &Server) -> Self {
        Self { address: server.identity(), ..self }
    }
}

impl fmt::Debug for CheckedServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

impl Server {
    /// Checks the settings of the server, and whether its files can be used.
    pub(crate) fn check(&self) -> Result<CheckedServer, ConfigError> {
        if let Some(Fault { value, fix }) = &self.fault {
            return Err(ConfigError::new("servers", value, fix));
        }
        let error = |fix: String| ConfigError::new("servers", self.address(), fix);
        #[cfg(feature = "bb8-redis")]
        if let Some(pool) = &self.pool {
            return match self.endpoint {
                Endpoint::Tcp { .. } => Ok(self.behind(pool)),
                Endpoint::Unix(_) | Endpoint::Sentinel { .. } => Err(error(
                    "a pool can only be added to a server with a host: use Server::new".into(),
                )),
                Endpoint::Cluster { .. } => Err(error(
                    "a pool can't follow the nodes of a cluster: leave the pool out".into(),
                )),
            };
        }
        if self.is_cluster() && self.database > 0 {
            return Err(error(
                "a cluster has only database 0 for locks: leave out the database number".into(),
            ));
        }
        let sentinels = self.check_sentinels()?;
        let tls = match (self.endpoint.has_tls(), self.tls.is_empty()) {
            (true, _) => Some(self.tls.check().map_err(error)?),
            (false, true) => None,
            (false, false) => {
                let fix = "certificates have no effect without TLS: leave out ssl(false)";
                return Err(error(fix.into()));
            }
        };
        if let Password::File(path) = &self.password {
            // A relative path may really be the password, which the user entered here by mistake.
            // Reject such a path before `read_password`, whose error would print it.
            if path.is_relative() {
                let fix = "password_file needs an absolute path, such as /run/secrets/redis";
                return Err(error(fix.into()));
            }
            read_password(path).map_err(error)?;
        }
        let of_sentinels = sentinels.iter().flat_map(|sentinel| &*sentinel.absolute_names);
        let absolute_names = self.absolute_names.iter().chain(of_sentinels).cloned().collect();
        Ok(CheckedServer {
            address: self.address(),
            endpoint: self.endpoint.clone(),
            absolute_names,
            username: self.username.clone(),
            password: self.password.clone(),
            database: self.database,
            tls: tls.map(Arc::new),
            sentinels: sentinels.into(),
            slot: 0,
            identity: Arc::default(),
            seeds_of_cluster: Arc::default(),
            #[cfg(feature = "bb8-redis")]
            pool: None,
        })
    }
}
