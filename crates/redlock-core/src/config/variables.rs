//! The environment variables that errors about the servers name.

/// The environment variable of the servers.
pub(super) const SERVERS_VARIABLE: &str = "REDLOCK_SERVERS";

/// The environment variable of the groups before a resharding.
pub(super) const PREVIOUS_VARIABLE: &str = "REDLOCK_PREVIOUS";

/// The environment variable of the epoch.
pub(super) const EPOCH_VARIABLE: &str = "REDLOCK_EPOCH";

/// The variable with the prefix of all keys.
pub(super) const KEY_PREFIX_VARIABLE: &str = "REDLOCK_KEY_PREFIX";
