//! Validates and normalizes host names and IP addresses.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// Returns the host in its canonical form: a host name in lower case and without the final dot, or
/// an IP address without brackets. Without this normalization, two spellings of one server would
/// count as two servers.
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
    let name = host.trim_suffix('.');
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
    let name = name.to_ascii_lowercase();
    if is_number(&name) {
        let fix = "its host is only a number, probably a port: write each address as host:port, without the bus port \
                   that CLUSTER NODES prints after an @";
        return Err(fix.into());
    }
    Ok(name)
}

/// True if a resolver would read `name` as a 32-bit IP address. For example, it reads `17000` as
/// `0.0.66.104`. A number that does not fit into 32 bits is a valid host name, such as the id of a
/// container.
fn is_number(name: &str) -> bool {
    let (digits, radix) = match name.strip_prefix("0x") {
        Some(digits) => (digits, 16),
        None => (name, if name.starts_with('0') { 8 } else { 10 }),
    };
    u32::from_str_radix(digits, radix).is_ok()
}

/// Returns those of `hosts` that are written with a final dot, in lower case and without the dot. A
/// DNS lookup adds the dot to these host names again.
///
/// `localhost` is left out, because it comes from `/etc/hosts`, where a name with a final dot
/// matches no line.
pub(super) fn absolute_names<'h>(hosts: impl IntoIterator<Item = &'h str>) -> Arc<[String]> {
    let names = hosts.into_iter().filter_map(|host| host.strip_suffix('.'));
    names.map(str::to_ascii_lowercase).filter(|name| name != "localhost").collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{checked, refusal};
    use crate::config::{Config, Server};

    #[test]
    fn a_host_that_is_only_a_number_is_refused_with_the_likely_cause() {
        let urls = [
            "redis+cluster://127.0.0.1:7000@17000",
            "rediss+cluster://:s3cret@127.0.0.1:7000@17000,node-1",
            "redis+cluster://a:7000@17000,b:7001@17001",
            "redis+cluster://a:7000,7001",
            "redis+sentinel://s1:26379,26380/mymaster",
            "redis://127.0.0.1:7000@17000",
            "redis://u:s3cret@6379/1",
            "valkeys://17000:6379",
            "redis://17000.",
            "redis://0",
            "redis://0x4268",
            "redis://037777777777",
        ];
        let others = [Server::new("6379"), Server::sentinel("mymaster", ["redis://26379"])];
        for server in urls.map(Server::from).into_iter().chain(others) {
            let error = refusal(server);
            assert!(error.contains("only a number") && error.contains("CLUSTER NODES"), "{error}");
        }
    }

    #[test]
    fn addresses_and_names_with_digits_are_hosts() {
        // The last two hosts are ids of Docker containers.
        for host in [
            "10.0.0.1",
            "127.1",
            "[::1]",
            "1.redis",
            "3scale",
            "0xide",
            "17000a",
            "4f2a9c1b7d3e",
            "123456789012",
        ] {
            assert_eq!(checked(Server::new(host)).address(), format!("{host}:6379/0"));
            let url = format!("redis+cluster://7000:17000@{host}:7000");
            assert_eq!(checked(url).address(), format!("cluster:{host}:7000/0"));
        }
    }

    #[test]
    fn a_final_dot_changes_no_fingerprint_and_makes_no_second_server() {
        let config = |urls: [&str; 3]| Config::servers(urls).key_prefix("").build();
        let fingerprint = |urls| config(urls).unwrap().fingerprint(None);
        assert_eq!(
            fingerprint(["redis://a.test.", "redis://b.test", "redis://localhost."]),
            fingerprint(["redis://a.test", "redis://b.test.", "redis://localhost"])
        );
        assert!(config(["redis://a.test.", "redis://a.test", "redis://b.test"]).is_err());
    }
}
