//! Compiles the libraries that give a process another clock through `LD_PRELOAD`.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

/// Compiles C code to the file `library`.
pub(super) fn compile(code: &str, library: &Path) -> io::Result<()> {
    let source = library.with_extension("c");
    fs::write(&source, code)?;
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-O1", "-o"]).arg(library).arg(source);
    let compiled = cc.output().map_err(|error| {
        io::Error::new(error.kind(), format!("cc, for a clock: {error}; apt-get install -y gcc"))
    })?;
    if compiled.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&compiled.stderr).into_owned();
    Err(io::Error::other(format!("the clock can't be compiled: {errors}")))
}
