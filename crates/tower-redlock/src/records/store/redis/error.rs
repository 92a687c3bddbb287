//! The errors of the Redis store. Their messages tell the operator what to do.

use std::error::Error;
use std::{fmt, io};

use redlock_core::__private::client::CallError;
use redlock_core::status::CauseKind;

use crate::BoxError;

/// The message for a server without an append-only file. It points to the steps in the manual
/// instead of naming `appendonly yes`, because a server that is simply restarted with that setting
/// loses its data.
pub(super) const NO_APPEND_ONLY_FILE: &str = "the Redis of `RedisRecords` reports no append-only file, so a \
    crash may lose records, and their requests would be handled again: turn the file on only by \
    the steps in docs/operate/servers.md#persistence";

/// The error of a call to Redis.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) kind: Kind,
    message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The server has rejected the call, or the call was never sent, so nothing was written.
    Refused,
    /// Nothing was written, because the server lacks a required append-only file.
    NoFile,
    /// Nothing was written, because this server is not the primary for the records. A new
    /// connection may reach the right one.
    WrongServer,
    /// The connection is broken, so the call may or may not have run.
    Disconnected,
    /// The reply does not show whether the call has written anything.
    Unknown,
}

impl Failure {
    fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    pub(super) fn of(error: CallError, has_pool: bool) -> Self {
        match error {
            CallError::NotSent(CauseKind::Unsuitable, cause) if !has_pool => Self::new(
                Kind::Refused,
                format!(
                    "the built-in client of the store of records refuses this Redis: {cause}; if \
                     it only lacks RESP3, pass a pool to `RedisRecords::new`"
                ),
            ),
            CallError::NotSent(_, cause) => Self::new(
                Kind::Refused,
                format!("the store of records can't connect to Redis: {cause}"),
            ),
            CallError::Lost(cause) => Self::new(
                Kind::Disconnected,
                format!("the store of records has lost its connection to Redis: {cause}"),
            ),
            CallError::Server { code, message } => Self::of_server(&code, &message, has_pool),
        }
    }

    /// Converts an error reply of Redis. The codes `EVICTS` and `NOFILE` come from `records.lua`,
    /// and all others are Redis's own.
    fn of_server(code: &str, cause: &str, has_pool: bool) -> Self {
        let refused = |message: &str| Self::new(Kind::Refused, message);
        match code {
            "EVICTS" => Self::evicts(cause.trim_start_matches(code).trim()),
            "NOFILE" => Self::no_file(),
            "OOM" => refused(
                "Redis is full, so it can't store the records of new requests: raise its \
                 `maxmemory`",
            ),
            "READONLY" => Self::replica(),
            "MOVED" if has_pool => Self::new(
                Kind::WrongServer,
                "another node of this Redis Cluster has the records, and a pool can't follow them \
                 there: create the store with \
                 `RedisRecords::connect(\"redis+cluster://node1:6379,node2:6379\", …)`",
            ),
            "MOVED" => refused(&format!(
                "the nodes of the Redis Cluster keep redirecting the records ({cause}): wait \
                 until the failover or migration has finished"
            )),
            "ASK" | "TRYAGAIN" => refused(
                "the Redis Cluster is moving the slot of the records to another node: wait until \
                 the migration has finished",
            ),
            "CROSSSLOT" => refused(
                "the keys of the records are in different slots of the Redis Cluster: begin \
                 `RedisRecords::key_prefix` with a hash tag, such as `{locks}:`; records under the \
                 old prefix are then not found, so their retries are handled again",
            ),
            "NOPERM" => refused(&format!(
                "the Redis user lacks a permission ({cause}): grant those that \
                 docs/operate/records-in-redis.md#acl-permissions lists"
            )),
            "BUSY" | "CLUSTERDOWN" | "LOADING" | "MASTERDOWN" | "MISCONF" | "NOAUTH"
            | "NOREPLICAS" => {
                refused(&format!("Redis has refused a command of the store of records: {cause}"))
            }
            // Any other error may mean that the Redis user lacks a permission. If a command inside
            // a script is not permitted, Redis reports a generic error code instead of `NOPERM`.
            _ => Self::new(
                Kind::Unknown,
                format!(
                    "a command of the store of records has failed in Redis ({cause}): if the user \
                     lacks a permission, grant those that \
                     docs/operate/records-in-redis.md#acl-permissions lists"
                ),
            ),
        }
    }

    pub(super) fn evicts(policy: &str) -> Self {
        let message = format!(
            "Redis has `maxmemory-policy {policy}`, so it may evict records, and their requests \
             would be handled again: set the policy to `noeviction` or `volatile-lru` by the steps \
             in docs/operate/eviction.md#changing-the-policy, because a full server can then \
             refuse all new writes"
        );
        Self::new(Kind::Refused, message)
    }

    pub(super) fn no_file() -> Self {
        let message =
            format!("{NO_APPEND_ONLY_FILE}, or accept that risk with `Persistence::NotRequired`");
        Self::new(Kind::NoFile, message)
    }

    pub(super) fn replica() -> Self {
        let message = "this Redis server is a replica, so it may not have the latest records: \
                       connect `RedisRecords` to the primary";
        Self::new(Kind::WrongServer, message)
    }

    pub(super) fn replaced() -> Self {
        let message = "the connection to Redis was replaced during the check of its settings: \
                       repeat the request";
        Self::new(Kind::WrongServer, message)
    }

    pub(super) fn unexpected_reply() -> Self {
        Self::new(Kind::Unknown, "the store of records can't understand a reply of Redis")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for Failure {}

/// Returns true if `error` comes from the Redis store, and proves that the call has written
/// nothing.
pub(crate) fn is_refused(error: &BoxError) -> bool {
    let kind = error.downcast_ref::<Failure>().map(|failure| failure.kind);
    matches!(kind, Some(Kind::Refused | Kind::NoFile | Kind::WrongServer))
}

/// Returns true if `error` says that Redis lacks a required append-only file. The error may come
/// from a call to the store, or from one of its constructors.
#[must_use]
pub fn lacks_append_only_file(error: &(dyn Error + 'static)) -> bool {
    let failure = match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().and_then(|inner| inner.downcast_ref::<Failure>()),
        None => error.downcast_ref::<Failure>(),
    };
    failure.is_some_and(|failure| failure.kind == Kind::NoFile)
}
