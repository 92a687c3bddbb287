//! Why a server has refused a command, or why its connection has failed.

use std::fmt;
use std::sync::Arc;

/// The kind of reason in [`ServerAnswer::Refused`](crate::status::ServerAnswer::Refused) or
/// [`ServerAnswer::Failed`](crate::status::ServerAnswer::Failed). Match on the kind instead of searching
/// the message, whose words may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CauseKind {
    /// The resolver of this machine has not answered for a host name.
    SlowResolver,
    /// The host name has no address.
    UnknownHost,
    /// The network has no route to the address.
    Unreachable,
    /// Nothing listens at the address.
    ConnectionRefused,
    /// The server has not accepted a connection, or has not answered, in time.
    TimedOut,
    /// The server has accepted a connection, and has not begun TLS in time.
    TlsTimedOut,
    /// The connection has ended.
    Closed,
    /// A program other than Redis answers.
    NotRedis,
    /// One side does not accept the certificate of the other side.
    Certificate,

    /// The server needs a login, and the URL has none.
    MissingLogin,
    /// The server rejects the user or the password.
    WrongLogin,
    /// The server rejects a login that comes from a file or a credentials provider. That source may
    /// supply a newer login soon.
    OutdatedLogin,
    /// The Sentinels need their own login, and it is missing or they reject it.
    SentinelLogin,
    /// The server has no password, and therefore accepts only connections from its own machine.
    ProtectedMode,
    /// The user lacks the permission for a command or a key.
    Permission,
    /// The user lacks the `cluster|nodes` permission.
    ClusterPermission,
    /// The database of the URL can't be selected.
    Database,
    /// The URL is for another kind of server, such as `redis://` for a cluster.
    WrongUrl,
    /// The server can't be used for locks because of its version or one of its settings. The
    /// message names the fix.
    Unsuitable,

    /// The server is still loading its data.
    Loading,
    /// A script of another program blocks the server.
    Busy,
    /// The server is at its memory limit.
    OutOfMemory,
    /// The server can't write its files.
    DiskError,
    /// The server has fewer replicas than its `min-replicas-to-write`.
    TooFewReplicas,
    /// Another program keeps data of another type under the key.
    WrongType,

    /// The server is not the primary, or may not be the primary any more.
    NotPrimary,
    /// No majority of the Sentinels names a primary.
    NoSentinelMajority,
    /// The Sentinels know no primary of the name in the URL.
    UnknownPrimary,
    /// No majority of the primaries of a cluster names an owner of the slot.
    NoClusterMajority,
    /// No node of the cluster serves the slot.
    UnassignedSlot,
    /// The slot is moving to another node of the cluster.
    Migrating,

    /// Processes with other settings use the server.
    OtherSettings,
    /// The server has a larger [`epoch`](crate::config::ConfigBuilder::epoch) than this process.
    OldEpoch,
    /// A resharding is still moving keys to other groups, and this process lacks the
    /// [`previous`](crate::config::ConfigBuilder::previous) setting.
    Resharding,
    /// The key prefix was written in quotes, and other processes keep these quotes as a part of the
    /// prefix. They therefore lock different keys from this process. To share their locks, keep the
    /// quotes, as in `'"shop:"'`. The message also says how to drop them for good.
    ///
    /// The check misses such processes in the plain mode, if the Redis user may not read their keys,
    /// or if they first use the server after this process has connected.
    QuotedPrefix,

    /// Any other reason. A later version may give it its own kind.
    Other,
}

impl CauseKind {
    /// Returns whether every retry will fail until somebody changes a setting of this process or of
    /// the server.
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
    /// Redis itself has refused a new connection because it is at `maxclients`. With TLS it can't
    /// send that error, and a pool does not pass it on.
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

    /// Returns a failure of the same kind with another message. It has no `detail`, so that the
    /// reported failure of a Sentinel or of another cluster node can't pass for one of the server.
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
