//! Settings for tests on real servers.

use std::time::Duration;

use redlock_core::Config;
use redlock_core::config::{ConfigBuilder, Safety, Server};

use crate::LONG_TTL;

/// Settings of the guarded mode with times that a busy machine can meet. Servers have five seconds
/// to answer. Locks and quarantines last for [`LONG_TTL`].
pub fn guarded_config(servers: impl IntoIterator<Item = impl Into<Server>>) -> ConfigBuilder {
    Config::servers(servers)
        .key_prefix("")
        .ttl(LONG_TTL)
        .max_ttl(LONG_TTL)
        .server_deadline(Duration::from_secs(5))
}

/// [`guarded_config`] in the plain mode, whose servers need not be provisioned.
pub fn plain_config(servers: impl IntoIterator<Item = impl Into<Server>>) -> ConfigBuilder {
    guarded_config(servers).safety(Safety::Plain)
}
