//! Programs that only some tests need, and that `scripts/test` does not install.

use std::env;
use std::path::PathBuf;

/// A program that a machine may lack. `scripts/test-groups` has the same list.
#[derive(Clone, Copy, Debug)]
pub enum Optional {
    /// The browser and its driver.
    Chromium,
    /// The pooler for PostgreSQL.
    PgBouncer,
    /// The server and its client.
    Valkey,
}

impl Optional {
    /// Each executable, with the Debian package that installs it.
    fn executables(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Chromium => &[("chromium", "chromium"), ("chromedriver", "chromium-driver")],
            Self::PgBouncer => &[("pgbouncer", "pgbouncer")],
            Self::Valkey => &[("valkey-server", "valkey-server"), ("valkey-cli", "valkey-tools")],
        }
    }
}

/// Declares that a test needs an optional program, and panics if the program is missing.
///
/// Write `needs(Optional::Valkey);` at the start of the test itself, not in a function that it calls. A running test can't
/// report itself as skipped, so `scripts/test` searches the sources for that line, and does not start the test.
#[track_caller]
pub fn needs(program: Optional) {
    for (executable, _) in program.executables() {
        assert!(find(executable).is_some(), "{}", not_found(executable));
    }
}

/// Searches `PATH`, and then `/usr/sbin`, which Debian leaves out of the `PATH` of ordinary users.
/// `REDLOCK_TEST_SBIN` replaces that folder, so that CI can hide its programs.
pub(super) fn find(executable: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let sbin = env::var_os("REDLOCK_TEST_SBIN").unwrap_or_else(|| "/usr/sbin".into());
    let folders = env::split_paths(&path).chain([sbin.into()]);
    folders.map(|folder| folder.join(executable)).find(|file| file.is_file())
}

/// The message for a missing executable. One that is not optional is taken for a Redis server.
pub(super) fn not_found(executable: &str) -> String {
    let install = format!("{executable} was not found on PATH; install it: apt-get install -y");
    for program in [Optional::Chromium, Optional::PgBouncer, Optional::Valkey] {
        let mut executables = program.executables().iter();
        if let Some((_, package)) = executables.find(|(name, _)| *name == executable) {
            return format!(
                "{install} {package}\nWithout it, scripts/test skips the tests that begin with \
                 `needs(Optional::{program:?});`"
            );
        }
    }
    format!("{install} redis-server")
}
