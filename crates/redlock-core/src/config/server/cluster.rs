//! A Redis Cluster as one server: its seeds (the cluster nodes listed in its URL), and the hash
//! slot that contains all lock keys.

use std::fmt;

use crc::{CRC_16_XMODEM, Crc};

use crate::config::server::{CheckedServer, Endpoint, Server};

/// The key prefix that replaces an empty prefix if all servers are Redis Clusters.
pub(in crate::config) const DEFAULT_PREFIX: &str = "{locks}:";

/// The number of hash slots in every Redis Cluster.
const SLOTS: u16 = 16_384;

/// The address of a node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct NodeAddress {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl Server {
    pub(in crate::config) fn is_cluster(&self) -> bool {
        !self.endpoint.seeds().is_empty()
    }
}

impl Endpoint {
    /// The nodes through which a process first contacts a cluster. Empty for other endpoints.
    pub(crate) fn seeds(&self) -> &[NodeAddress] {
        match self {
            Self::Cluster { seeds, .. } => seeds,
            Self::Tcp { .. } | Self::Unix(_) | Self::Sentinel { .. } => &[],
        }
    }
}

impl CheckedServer {
    pub(crate) fn is_cluster(&self) -> bool {
        !self.endpoint.seeds().is_empty()
    }

    /// Sets the hash slot of this server to the slot of the keys that have this prefix.
    pub(in crate::config) fn with_slot_of(mut self, key_prefix: &str) -> Self {
        self.slot = hash_tag(key_prefix.as_bytes()).map_or(0, slot_of);
        self
    }
}

/// Returns the hash tag of a key prefix: the text between the first `{` and the next `}`. The tag
/// decides the hash slot of every key with this prefix. Returns `None` if the tag is missing or
/// empty, because a cluster then hashes the whole key.
pub(crate) fn hash_tag(key_prefix: &[u8]) -> Option<&[u8]> {
    let begin = key_prefix.iter().position(|byte| *byte == b'{')?;
    let rest = key_prefix.get(begin + 1..)?;
    let tag = rest.get(..rest.iter().position(|byte| *byte == b'}')?)?;
    (!tag.is_empty()).then_some(tag)
}

/// Returns a prefix with a hash tag that an error can recommend in place of `key_prefix`, such as
/// `{app}:` for `app:`. The result has no character that needs quotes in a shell.
pub(crate) fn with_hash_tag(key_prefix: &str) -> String {
    let is_plain = |character: char| character.is_alphanumeric() || ":-_./".contains(character);
    let name = key_prefix.replace(|character: char| !is_plain(character), "");
    match name.trim_matches(':') {
        // `{redlock}` can't be recommended, because the library reserves it for its own keys.
        "" | "redlock" => DEFAULT_PREFIX.into(),
        name => format!("{{{name}}}:"),
    }
}

/// Computes the hash slot of a hash tag, with the CRC16 (XMODEM) of the Redis Cluster
/// specification.
fn slot_of(tag: &[u8]) -> u16 {
    const CRC16: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);
    CRC16.checksum(tag) % SLOTS
}

#[cfg(test)]
mod tests {
    use super::super::tests::{checked, login, refusal};
    use super::*;

    fn seeds(server: &CheckedServer) -> Vec<String> {
        server.endpoint.seeds().iter().map(NodeAddress::to_string).collect()
    }

    #[test]
    fn a_url_of_a_cluster_has_a_login_and_seeds() {
        let server = checked("redis+cluster://u:p%40ss@A,b:7000, [::1],a:6379");
        assert_eq!(server.address(), "cluster:a:6379/0");
        assert_eq!(login(&server), Some((Some("u".to_owned()), "p@ss".to_owned())));
        assert_eq!(seeds(&server), ["a:6379", "b:7000", "[::1]:6379"]);
        assert!(server.tls.is_none());
    }

    #[test]
    fn a_url_of_a_cluster_is_read_in_any_spelling() {
        for (url, has_tls) in [
            ("redis+cluster://a,b/", false),
            ("redis+cluster://a,b/0", false),
            ("redis+cluster://a,b?db=0", false),
            ("valkey+cluster://:p@a,b", false),
            (" \"Redis+Cluster://a , B.\"\r\n", false),
            ("rediss+cluster://a,b", true),
            ("valkeys+cluster://a,b/0", true),
        ] {
            let server = checked(url);
            assert_eq!(seeds(&server), ["a:6379", "b:6379"], "{url}");
            assert_eq!(server.tls.is_some(), has_tls, "{url}");
        }
        assert!(checked(Server::from("redis+cluster://a").ssl(true)).tls.is_some());
    }

    #[test]
    fn the_error_of_a_cluster_has_its_value_and_the_fix() {
        let masked = "redis+cluster://***";
        for (server, value, fix) in [
            (Server::from("redis+cluster://"), masked, "redis+cluster://node1:6379,node2"),
            ("redis+cluster://a,,b".into(), masked, "redis+cluster://node1:6379,node2"),
            ("redis+cluster://a,b:x".into(), masked, "port"),
            ("redis+cluster://a,b:0".into(), masked, "port"),
            ("redis+cluster://a/name".into(), masked, "a number"),
            ("redis+cluster://a?ca=/ca.pem".into(), masked, "need TLS"),
            ("redis+cluster://a?sentinel_password=s3cret".into(), masked, "the only parameters"),
            ("redis+cluster://u:x/s3cret@a".into(), masked, "a number"),
            ("redis+cluster://s3cret:1/x@a".into(), masked, "a number"),
            ("redis+cluster://s3cret?x@a".into(), masked, "the only parameters"),
            ("redis+cluster://s3cret#x@a".into(), masked, "the only parameters"),
            ("redis+cluster://u:s3cret".into(), masked, "port"),
            ("http+cluster://a".into(), "***", "redis://host:6379"),
            ("redis+cluster://a/1".into(), "cluster:a:6379/1", "only database 0"),
            (Server::from("redis+cluster://a").port(1), "cluster:a:6379 with port 1", "seed"),
        ] {
            let error = refusal(server);
            assert!(error.starts_with(&format!("servers = {value}: ")), "{error}");
            assert!(error.contains(fix), "{error}");
        }
    }

    #[test]
    fn the_hash_tag_is_between_the_first_braces() {
        for (prefix, tag) in [
            ("{app}:", Some("app")),
            ("eu:{app}:{b}", Some("app")),
            ("}{{app}}", Some("{app")),
            ("app:", None),
            ("{app:", None),
            ("{}{app}:", None),
        ] {
            assert_eq!(hash_tag(prefix.as_bytes()), tag.map(str::as_bytes), "{prefix}");
        }
    }

    #[test]
    fn slots_are_those_of_the_cluster_specification() {
        assert_eq!(slot_of(b"123456789"), 0x31C3);
        assert_eq!(slot_of(b"foo"), 12_182);
    }
}
