//! Parses the URL for `RedisRecords::connect`, which has the form of a lock server's URL, and
//! checks the server.

use std::io;

use percent_encoding::percent_decode_str;
use redlock_core::__private::client::SharedConnection;
use redlock_core::config::Server;
use tokio::time::timeout;

use super::keyspace::{Keyspace, PrefixSource, SyncFuture};
use super::persistence::Persistence;
use crate::store_call::{STORE_WAIT, no_answer};

const DATABASE_FIX: &str = "the URL of `RedisRecords` has the parameter `db`, but only its path \
    may name the database, as in redis://host/3: if the service has records, first find their \
    database by the steps in the API docs of `RedisRecords::connect`, \
    because it may not be that of `db`";

/// Connects to the server, and checks its settings.
///
/// This is a build boundary (see ARCHITECTURE.md): it must not become an `async fn`, whose body
/// would be compiled in the application's crate.
pub(super) fn connect(url: &str, persistence: Persistence) -> SyncFuture<'_, io::Result<Keyspace>> {
    Box::pin(async move {
        // The connection of this keyspace is used only to check the server's settings. The store
        // connects again later, because its key prefix may still change, and in a cluster the
        // prefix decides which node has the records.
        let keyspace = Keyspace::new(&parse(url)?, persistence);
        let Ok(info) = timeout(STORE_WAIT, keyspace.read_info()).await else {
            return Err(io::Error::new(io::ErrorKind::TimedOut, no_answer(STORE_WAIT)));
        };
        let info = info.map_err(io::Error::other)?;
        info.check().map_err(io::Error::other)?;
        info.check_persistence(persistence).map_err(io::Error::other)?;
        Ok(keyspace.with_prefix("", PrefixSource::Missing))
    })
}

fn parse(url: &str) -> io::Result<SharedConnection> {
    let url = url.trim().trim_matches(['"', '\'']);
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    // Check for `db` before the general parser sees the URL. That parser may report `db` as an
    // unknown parameter, and simply advise removing it. But the operator first has to find out
    // which database has the records: a client that ignored `db` has stored them in the database of
    // the URL's path.
    if has_ambiguous_database(address, query) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, DATABASE_FIX));
    }
    // Drop the `protocol` parameter, because the client chooses the RESP version itself. But if the
    // parameter contains an `@`, the `?` before it is probably a part of the password. Keep it
    // then, so that the parser rejects the URL.
    let is_kept = |one: &&str| !one.starts_with("protocol=") || one.contains('@');
    let query = query.split('&').filter(is_kept).collect::<Vec<_>>().join("&");
    let url = if query.is_empty() { address.into() } else { format!("{address}?{query}") };
    SharedConnection::to(&Server::from(url)).map_err(|error| {
        let message =
            format!("`RedisRecords` can't use the URL {}: {}", error.value(), error.fix());
        io::Error::new(io::ErrorKind::InvalidInput, message)
    })
}

/// Returns true if the URL has a `db` parameter other than 0, and is neither for a Unix socket nor
/// for Sentinels.
///
/// In such a URL, the `redis` crate ignores `db`, while the client of `redlock-core` obeys it. So
/// existing records may be in either of two databases.
fn has_ambiguous_database(address: &str, query: &str) -> bool {
    let (scheme, _) = address.split_once(':').unwrap_or_default();
    let scheme = scheme.to_ascii_lowercase();
    if scheme.ends_with("unix") || scheme.ends_with("sentinel") {
        return false;
    }
    let mut parameters = query.split('&').map(|one| percent_decode_str(one).decode_utf8_lossy());
    parameters.any(|one| one.starts_with("db=") && one != "db=0")
}
