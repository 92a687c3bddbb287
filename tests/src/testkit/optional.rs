//! Programs that only some tests need, and that `scripts/test` does not install.

use std::env;
use std::path::PathBuf;
use std::process::Command;

use super::server::default_binary;

/// A program that a machine may lack. `scripts/test-groups` has the same list.
#[derive(Clone, Copy, Debug)]
pub enum Optional {
    /// The browser and its driver.
    Chromium,
    /// The pooler for PostgreSQL.
    PgBouncer,
    /// Redis 7.0 or later, or Valkey, as the server of the tests.
    /// [`RedisCluster`](crate::RedisCluster) uses settings and commands that Redis 6.2 lacks, such
    /// as `cluster-port`.
    Redis7,
    /// The server and its client.
    Valkey,
}

impl Optional {
    /// Each executable, with the Debian package that installs it.
    fn executables(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Chromium => &[("chromium", "chromium"), ("chromedriver", "chromium-driver")],
            Self::PgBouncer => &[("pgbouncer", "pgbouncer")],
            Self::Redis7 => &[],
            Self::Valkey => &[("valkey-server", "valkey-server"), ("valkey-cli", "valkey-tools")],
        }
    }
}

/// Declares that a test needs an optional program, and panics if the program is missing.
///
/// Write `needs(Optional::Valkey);` at the start of the test itself, not in a function that it
/// calls. A running test can't report itself as skipped, so `scripts/test` searches the sources for
/// that line, and does not start the test.
#[track_caller]
pub fn needs(program: Optional) {
    if matches!(program, Optional::Redis7) {
        let server = default_binary();
        let version = Command::new(&server).arg("--version").output();
        let version = version.unwrap_or_else(|_| panic!("{}", not_found(&server))).stdout;
        assert!(
            !String::from_utf8_lossy(&version).contains(" v=6."),
            "this test needs Redis 7.0 or Valkey; scripts/test skips it on Redis 6.2"
        );
    }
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
