//! The spelling of host names and IP addresses.

use std::net::{IpAddr, Ipv6Addr};

/// Returns the host in its one spelling: names in lower case and without the final dot, addresses without
/// brackets. Otherwise two spellings of one server would count as two servers.
pub(super) fn checked_host(host: &str) -> Result<String, String> {
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    if let Ok(address) = bare.parse::<Ipv6Addr>().map(IpAddr::V6).or_else(|_| host.parse()) {
        if address.is_unspecified() {
            return Err(
                "this is an address to listen on, and clients can't connect to it: give the address of the server"
                    .into(),
            );
        }
        return Ok(address.to_string());
    }
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.contains(',') {
        let fix =
            "write each server as a separate string, or redis+cluster://node1,node2 for a cluster";
        return Err(fix.into());
    }
    if name.is_empty() || !name.chars().all(is_name) {
        return Err("it is not a host: use a name or an IP address here, or a whole URL with \
                    Server::from"
            .into());
    }
    Ok(name.to_ascii_lowercase())
}
