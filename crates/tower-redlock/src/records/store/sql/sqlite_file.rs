//! Opens or creates the file that a SQLite URL names.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf, absolute};

use percent_encoding::percent_decode_str;
use sqlx::AnyPool;
use sqlx::any::{AnyConnectOptions, AnyPoolOptions};

/// Opens the database file. A missing file is created only if the URL has `mode=rwc`. Otherwise a
/// service that is started in the wrong directory would silently begin without its records.
pub(super) async fn connect(
    pool: AnyPoolOptions,
    database: AnyConnectOptions,
) -> Result<AnyPool, sqlx::Error> {
    let url = &database.database_url;
    let path = path_in(url.as_str())?;
    // The path `:memory:`, as in `file::memory:`, is not a missing file: SQLite opens an in-memory
    // database for it.
    let is_missing = path != Path::new(":memory:") && matches!(path.try_exists(), Ok(false));
    let may_create = url.query_pairs().any(|(name, value)| name == "mode" && value == "rwc");
    if is_missing && may_create {
        create_for_owner(&path)?;
    }
    match pool.connect_with(database).await {
        Err(sqlx::Error::Database(_)) if is_missing && !may_create => Err(missing(&path)),
        connected => connected,
    }
}

/// Extracts the file path from the URL in the way that SQLx does. What looks like a host is a part
/// of the path, so `sqlite://data/records.db` means `data/records.db`.
fn path_in(url: &str) -> Result<PathBuf, sqlx::Error> {
    let rest = url.trim_start_matches("sqlite://").trim_start_matches("sqlite:");
    let (path, _parameters) = rest.split_once('?').unwrap_or((rest, ""));
    let path = percent_decode_str(path.trim_start_matches("file:")).decode_utf8_lossy();
    // For an empty path, SQLite would open a temporary database, which is deleted when its
    // connection closes.
    if path.trim().is_empty() {
        let fix = "the SQLite URL names no file: write it as sqlite:///var/lib/app/records.db";
        return Err(sqlx::Error::Configuration(fix.into()));
    }
    Ok(path.into_owned().into())
}

/// Creates an empty file that only its owner can read, because it will hold responses. SQLite gives
/// its journals the same permissions.
///
/// Call this only if the file does not exist. On Unix, closing any descriptor of a file releases
/// all of the process's locks on that file, including those that SQLite holds.
fn create_for_owner(path: &Path) -> Result<(), sqlx::Error> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let Err(error) = options.append(true).create(true).open(path) else { return Ok(()) };
    let fix = format!(
        "the SQLite file {} can't be created ({error}): name a folder that can be written",
        shown(path)
    );
    Err(sqlx::Error::Configuration(fix.into()))
}

/// Returns the error for a missing file. Its source has the kind `NotFound`, by which
/// `redlock records` recognizes the error and omits the advice to create the file.
fn missing(path: &Path) -> sqlx::Error {
    let fix = format!(
        "the SQLite file {} does not exist: name the file that has the records, or for a new \
         service create this one with `touch` and `chmod 600`",
        shown(path)
    );
    sqlx::Error::Configuration(io::Error::new(io::ErrorKind::NotFound, fix).into())
}

fn shown(path: &Path) -> String {
    absolute(path).as_deref().unwrap_or(path).display().to_string()
}
