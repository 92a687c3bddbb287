//! Why a server has rejected a command, or why its connection has failed.

use std::fmt;
use std::sync::Arc;

/// The kind of failure behind a [`ServerAnswer::Refused`](crate::status::ServerAnswer::Refused) or
/// a [`ServerAnswer::Failed`](crate::status::ServerAnswer::Failed). Match on the kind instead of
/// searching the message, whose wording may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CauseKind {
    /// The DNS resolver of this machine has not answered the lookup of a host name.
    SlowResolver,
    /// The host name does not resolve to an address.
    UnknownHost,
    /// The network has no route to the address.
    Unreachable,
    /// Nothing listens at the address.
    ConnectionRefused,
    /// The server did not accept a connection in time, or did not answer in time.
    TimedOut,
    /// The server accepted a connection, but the TLS handshake timed out. The port may not expect
    /// TLS.
    TlsTimedOut,
    /// The connection was closed, or broke.
    Closed,
    /// A program other than Redis answers.
    NotRedis,
    /// This process rejects the server's TLS certificate, or the server rejects the client
    /// certificate.
    Certificate,

    /// The server requires authentication, and the URL has no credentials.
    MissingLogin,
    /// The server rejects the user or the password.
    WrongLogin,
    /// The server rejects credentials that come from a file or a credentials provider. The file or
    /// provider may supply newer credentials soon, so a retry may succeed.
    OutdatedLogin,
    /// The Sentinels require their own credentials, which are missing or wrong.
    SentinelLogin,
    /// The server has no password, and therefore accepts only connections from its own machine.
    ProtectedMode,
    /// The Redis user lacks the permission (ACL) for a command or a key.
    Permission,
    /// The Redis user lacks the `cluster|nodes` permission.
    ClusterPermission,
    /// The database of the URL can't be selected.
    Database,
    /// The URL is for another kind of server, such as `redis://` for a cluster.
    WrongUrl,
    /// The server can't be used for locks because of its version or one of its settings. The
    /// message says how to fix that.
    Unsuitable,

    /// The server is still loading its data.
    Loading,
    /// A script of another program blocks the server.
    Busy,
    /// The server is at its memory limit.
    OutOfMemory,
    /// The server can't write its data to disk.
    DiskError,
    /// The server has fewer replicas than its `min-replicas-to-write`.
    TooFewReplicas,
    /// Another program stores a value that is not a string, such as a list, under the key.
    WrongType,

    /// The server is not the primary, or may not be the primary any more.
    NotPrimary,
    /// No majority of the Sentinels agrees on which server is the primary.
    NoSentinelMajority,
    /// The Sentinels do not know the primary's name that is given in the URL.
    UnknownPrimary,
    /// No majority of the primaries of a Redis Cluster agrees on which cluster node owns the hash
    /// slot of the locks.
    NoClusterMajority,
    /// No cluster node serves the hash slot of the locks.
    UnassignedSlot,
    /// The hash slot of the locks is migrating to another cluster node.
    Migrating,

    /// The server rejects this process, because processes with different settings use the server.
    OtherSettings,
    /// The server has a larger [`epoch`](crate::config::ConfigBuilder::epoch) than this process.
    OldEpoch,
    /// A resharding is still moving keys to other groups, and this process lacks the
    /// [`previous`](crate::config::ConfigBuilder::previous) setting.
    Resharding,
    /// The key prefix was written in quotes, as in `"shop:"`. This process has stripped the quotes,
    /// but other processes on the server keep them as a part of the prefix, and therefore lock
    /// different keys. To share locks with those processes, keep the quotes here too, by writing
    /// `'"shop:"'`. The message also explains how to remove the quotes everywhere.
    ///
    /// Such processes go unnoticed in three cases: in the plain mode, if the Redis user may not
    /// read their keys, and if they first use the server after this process has connected.
    QuotedPrefix,

    /// Any other reason. A later version may give it its own kind.
    Other,
}

impl CauseKind {
    /// Returns `true` if every retry will fail until somebody changes a setting of this process or
    /// of the server.
    ///
    /// ```
    /// use redlock_core::status::CauseKind;
    ///
    /// assert!(CauseKind::WrongUrl.is_permanent());
    /// assert!(!CauseKind::ConnectionRefused.is_permanent());
    /// ```
    #[must_use]
    pub const fn is_permanent(self) -> bool {
        matches!(
            self,
            Self::NotRedis
                | Self::Certificate
                | Self::MissingLogin
                | Self::WrongLogin
                | Self::SentinelLogin
                | Self::ProtectedMode
                | Self::Permission
                | Self::ClusterPermission
                | Self::Database
                | Self::WrongUrl
                | Self::Unsuitable
                | Self::WrongType
                | Self::UnknownPrimary
                | Self::OtherSettings
                | Self::OldEpoch
        )
    }
}

/// A failure of a server or of its connection. Code matches on the `kind`, and operators read the
/// `message`. The code that detects the failure chooses the kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cause {
    pub(crate) kind: CauseKind,
    pub(crate) message: Arc<str>,
    pub(crate) detail: Option<Detail>,
}

/// A distinction that the library needs, and that the public [`CauseKind`] does not make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// Redis has rejected a new connection with the error that it is at `maxclients`. This detail
    /// is missing on TLS connections, where Redis can't send that error, and on the application's
    /// pool, which does not pass the error on.
    AtMaxclients,
}

impl Cause {
    pub(crate) fn new(kind: CauseKind, message: impl Into<Arc<str>>) -> Self {
        Self { kind, message: message.into(), detail: None }
    }

    pub(crate) fn with_detail(self, detail: Detail) -> Self {
        Self { detail: Some(detail), ..self }
    }

    /// Creates a failure of the kind `Other`, for cases that no code needs to tell apart.
    pub(crate) fn other(message: impl Into<Arc<str>>) -> Self {
        Self::new(CauseKind::Other, message)
    }

    /// Returns a failure of the same kind with another message. The `detail` is dropped, because a
    /// reworded failure may come from a Sentinel or another cluster node. Otherwise a Sentinel at
    /// `maxclients`, for example, would look as if the lock server itself were at `maxclients`.
    pub(crate) fn reworded(&self, message: impl Into<Arc<str>>) -> Self {
        Self::new(self.kind, message)
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Cause {}
