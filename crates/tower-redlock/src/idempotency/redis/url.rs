//! The two parameters that mean something else in a URL of the crate `redis`, with which version 0.2.2 connected.

use redlock_core::Server;

/// Returns the server of a URL, which has the same meaning as for locks.
pub(super) fn server(url: &str) -> Server {
    let url = url.trim().trim_matches(['"', '\'']);
    let Some((address, query)) = url.split_once('?') else { return url.into() };
    // The client chooses the protocol itself.
    let parameters: Vec<_> = query.split('&').filter(|one| !one.starts_with("protocol=")).collect();
    let is_socket = address.split_once(':').is_some_and(|(scheme, _)| scheme.ends_with("unix"));
    if !is_socket && parameters.iter().any(|one| one.starts_with("db=") && *one != "db=0") {
        tracing::warn!(
            "the URL of `RedisRecords` has the parameter `db`, which version 0.2.2 ignored: put the database in the path instead, and write `/0` to keep the records of that version"
        );
    }
    match parameters.is_empty() {
        true => address.into(),
        false => format!("{address}?{}", parameters.join("&")).into(),
    }
}
