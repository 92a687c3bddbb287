//! A slow clock for a child process, for short deadlines of the product that have no setting and
//! that virtual time can't reach.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use super::{clean_command, preload};

/// Starts programs in which `Instant` and tokio's timers run 40 times slower, so that a busy
/// machine meets their deadlines. Leases still follow the real clock.
#[derive(Debug)]
pub struct SlowClock {
    preloaded: PathBuf,
    _dir: TempDir,
}

impl SlowClock {
    /// Compiles the library that slows the clock down. Panics if this fails.
    #[must_use]
    pub fn build() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let preloaded = dir.path().join("slow_clock.so");
        preload::compile(include_str!("slow_clock.c"), &preloaded).unwrap();
        Self { preloaded, _dir: dir }
    }

    /// Like [`clean_command`], on this clock.
    #[must_use]
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = clean_command(program);
        command.env("LD_PRELOAD", &self.preloaded);
        command
    }
}
