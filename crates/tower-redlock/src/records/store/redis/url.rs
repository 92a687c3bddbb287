//! Connects `RedisRecords` to a URL, which is read like that of a lock server.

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
    database by \"The URL\" in the guide `redis_records`, because it may not be that of `db`";

/// Connects to the server, and checks its settings.
///
/// This is a build boundary, so it must not become an `async fn`: see ARCHITECTURE.md.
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
    // This check comes first, because the advice for an unknown parameter is to leave it out. A
    // service that ran with such a parameter has its records in the database of the path.
    if has_ambiguous_database(address, query) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, DATABASE_FIX));
    }
    // The client chooses the version of RESP itself. An `@` suggests that the `?` is a part of the
    // password, so that parameter stays, and the URL is refused.
    let is_kept = |one: &&str| !one.starts_with("protocol=") || one.contains('@');
    let query = query.split('&').filter(is_kept).collect::<Vec<_>>().join("&");
    let url = if query.is_empty() { address.into() } else { format!("{address}?{query}") };
    SharedConnection::to(&Server::from(url)).map_err(|error| {
        let message =
            format!("`RedisRecords` can't use the URL {}: {}", error.value(), error.fix());
        io::Error::new(io::ErrorKind::InvalidInput, message)
    })
}

/// Returns whether the parameter `db` names another database than 0, in a kind of URL in which the
/// `redis` crate ignores that parameter. Records may be stored by either reading of such a URL.
fn has_ambiguous_database(address: &str, query: &str) -> bool {
    let (scheme, _) = address.split_once(':').unwrap_or_default();
    let scheme = scheme.to_ascii_lowercase();
    if scheme.ends_with("unix") || scheme.ends_with("sentinel") {
        return false;
    }
    let mut parameters = query.split('&').map(|one| percent_decode_str(one).decode_utf8_lossy());
    parameters.any(|one| one.starts_with("db=") && one != "db=0")
}
