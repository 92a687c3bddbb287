//! Keeps the settings in a developer's shell away from the processes that tests start.

use std::env;
use std::ffi::{OsStr, OsString};
use std::process::Command;

/// The variables that the product, the examples and the clients of the servers read.
const PREFIXES: [&str; 6] =
    ["REDLOCK_", "IDEMPOTENCY_", "PAYMENTS_", "PG", "REDISCLI_", "VALKEYCLI_"];
const NAMES: [&str; 3] = ["DATABASE_URL", "RUST_LOG", "CLICOLOR_FORCE"];

/// Like [`Command::new`], but the process inherits no settings of the product and no proxy. It does
/// inherit the switches of the tests, which begin with `REDLOCK_TEST_`.
#[must_use]
pub fn clean_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for name in inherited_settings() {
        command.env_remove(name);
    }
    // Tests read the messages of shells and other tools.
    command.env("LC_ALL", "C");
    command
}

/// The variables of this process that could change the result of a test.
pub(super) fn inherited_settings() -> impl Iterator<Item = OsString> {
    env::vars_os().map(|(name, _)| name).filter(|name| is_setting(&name.to_string_lossy()))
}

fn is_setting(name: &str) -> bool {
    let has_prefix = PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let is_proxy = name.to_ascii_lowercase().ends_with("_proxy");
    (has_prefix || is_proxy || NAMES.contains(&name)) && !name.starts_with("REDLOCK_TEST_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_and_proxies_are_removed_and_the_switches_of_the_tests_stay() {
        for name in ["REDLOCK_MAX_TTL", "IDEMPOTENCY_STORE", "PGPORT", "http_proxy", "ALL_PROXY"] {
            assert!(is_setting(name), "{name}");
        }
        for name in ["REDLOCK_TEST_SERVER", "REDLOCK_TEST_POOL", "UPDATE_EXPECT", "PATH", "TMPDIR"]
        {
            assert!(!is_setting(name), "{name}");
        }
    }
}
