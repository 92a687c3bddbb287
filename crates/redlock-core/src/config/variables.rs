//! The names of the environment variables that validation errors refer to.

/// Lists the servers, or the groups of servers.
pub(super) const SERVERS_VARIABLE: &str = "REDLOCK_SERVERS";

/// Lists the groups of the old configuration during a resharding.
pub(super) const PREVIOUS_VARIABLE: &str = "REDLOCK_PREVIOUS";

/// Sets the `epoch`, the version number of the configuration.
pub(super) const EPOCH_VARIABLE: &str = "REDLOCK_EPOCH";

/// Sets the prefix of all keys.
pub(super) const KEY_PREFIX_VARIABLE: &str = "REDLOCK_KEY_PREFIX";
