//! Finds the command's program before the key is locked.

use std::env::{split_paths, var_os};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::failure::Failure;

/// Returns the path of a program that exists and is executable. It searches `PATH` as the system
/// does.
pub(super) fn find(program: &OsStr) -> Result<PathBuf, Failure> {
    search(program).map_err(|error| Failure::of_start(program, &error.into()))
}

fn search(program: &OsStr) -> Result<PathBuf, Errno> {
    if program.as_bytes().contains(&b'/') {
        return check(program.into());
    }
    // Without `PATH`, the system searches folders of its own choice, so the program can't be
    // checked here.
    let Some(folders) = var_os("PATH") else { return Ok(program.into()) };
    let mut error = Errno::NOENT;
    for folder in split_paths(&folders) {
        match check(folder.join(program)) {
            Ok(file) => return Ok(file),
            Err(Errno::ACCESS) => error = Errno::ACCESS,
            Err(_) => {}
        }
    }
    Err(error)
}

fn check(path: PathBuf) -> Result<PathBuf, Errno> {
    access(&path, Access::EXEC_OK)?;
    if !path.is_file() {
        return Err(Errno::ACCESS);
    }
    Ok(path)
}
