//! The signals that the caller of `redlock` has told it to ignore, as `nohup` does.

use std::fs;

use rustix::process::Signal;

/// Returns whether this process ignores a signal, or `None` on systems without `/proc`.
pub(crate) fn is_ignored(signal: Signal) -> Option<bool> {
    let status = fs::read("/proc/self/status").ok()?;
    let status = String::from_utf8_lossy(&status);
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    Some(u64::from_str_radix(mask.trim(), 16).ok()? >> (signal.as_raw() - 1) & 1 == 1)
}
