//! A separate wall clock for a server. A preloaded library adds the number in a file to the system
//! time.
//!
//! Only the wall clock changes. The library uses system calls and allocates nothing, because the
//! allocator of the server reads the clock itself.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::testkit::preload;

/// Compiles the library. The clock is right at first.
pub(super) fn build(dir: &Path) -> io::Result<()> {
    set(dir, 0)?;
    preload::compile(include_str!("clock.c"), &library(dir))
}

/// The environment variables for a server with a separate clock.
pub(super) fn environment(dir: &Path) -> Vec<(&'static str, PathBuf)> {
    vec![("LD_PRELOAD", library(dir)), ("REDLOCK_CLOCK", file(dir))]
}

/// Sets how far the clock is ahead. The file is never replaced, because the server has mapped it.
pub(super) fn set(dir: &Path, ahead_millis: i64) -> io::Result<()> {
    use std::io::Write as _;
    let micros = ahead_millis.saturating_mul(1_000);
    let mut options = fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(false).open(file(dir))?;
    file.write_all(&micros.to_ne_bytes())
}

fn library(dir: &Path) -> PathBuf {
    dir.join("clock.so")
}

fn file(dir: &Path) -> PathBuf {
    dir.join("clock")
}
