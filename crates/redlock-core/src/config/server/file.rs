//! Reads files with passwords, certificates and keys.
//!
//! Errors never quote the content of a file, because it may be secret.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::config::text;

/// The largest size of a file, in bytes. A longer file is a mistake, such as the path of a device.
const MAX_SIZE: u64 = 1 << 20;

/// Limits the concurrent file reads of this process. A read on a hung network file system occupies
/// a thread of tokio's blocking pool, which the application needs too.
static READS: Semaphore = Semaphore::const_new(8);

/// Reads the whole file, and converts it with [`in_utf8`]. The error names the path.
pub(in crate::config) fn read(path: &Path) -> Result<Vec<u8>, String> {
    let mut content = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_SIZE + 1).read_to_end(&mut content));
    match read {
        // The user has given a URL instead of a path. Leave it out of the error, because it may
        // contain a password.
        Err(_) if path.to_string_lossy().contains("://") => {
            Err("a URL can't be read: write the path of a file".to_owned())
        }
        Err(error) => {
            let path = path.display();
            Err(format!(
                "{path} can't be read ({error}): correct the path or the permissions of the file"
            ))
        }
        Ok(_) if content.len() as u64 > MAX_SIZE => {
            Err(format!("{} is longer than {} MiB", path.display(), MAX_SIZE >> 20))
        }
        Ok(_) => Ok(in_utf8(content)),
    }
}

/// Converts the content of a file to UTF-8 without a byte-order mark.
///
/// Editors on Windows begin a file with a byte-order mark, which would become a part of the
/// password, or hide the first certificate. PowerShell writes UTF-16, which is recognized by its
/// byte-order mark. Any other content is returned unchanged, so the caller still has to reject
/// invalid UTF-8.
#[must_use]
pub fn in_utf8(content: Vec<u8>) -> Vec<u8> {
    let text = match &*content {
        [0xEF, 0xBB, 0xBF, utf_8 @ ..] => return utf_8.to_vec(),
        [0xFF, 0xFE, utf_16 @ ..] => String::from_utf16le(utf_16),
        [0xFE, 0xFF, utf_16 @ ..] => String::from_utf16be(utf_16),
        _ => return content,
    };
    text.map_or(content, String::into_bytes)
}

/// Reads the password from the first line of the file.
pub(super) fn read_password(path: &Path) -> Result<Arc<str>, String> {
    let content = read(path)?;
    let lines = std::str::from_utf8(&content)
        .map_err(|_| format!("{} has no password in UTF-8", path.display()))?;
    match lines.lines().next().map(text::secret) {
        None | Some("") => Err(format!("{} has no password in its first line", path.display())),
        Some(password) => Ok(password.into()),
    }
}

/// Runs `work` on a thread that may block, because a file may be on a network file system. This
/// function has no deadline, so its callers have to set one.
pub(super) async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let read = READS.acquire().await;
    let work = move || {
        let _read = read;
        work()
    };
    spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(format!("reading files failed ({error})")))
}
