//! A server whose address comes from Sentinels.

use std::time::Duration;

use crate::config::ConfigError;
use crate::config::server::{CheckedServer, Endpoint, Fault, Server};

/// The port of a Sentinel whose URL has none.
const SENTINEL_PORT: u16 = 26379;

/// How long a process may keep using its connection to a primary after a majority of the Sentinels
/// (or of a Redis Cluster's primaries) last confirmed that primary's address.
///
/// After a failover, the quarantine of the new primary begins when the first process uses it. Other
/// processes may keep acquiring locks on the previous primary for up to `OLD_PRIMARY_GRACE`, so
/// `Config::quarantine` is longer by that time.
pub(crate) const OLD_PRIMARY_GRACE: Duration = Duration::from_secs(3);

const NAME_FIX: &str = "it is not the name of a primary: write the name that follows `sentinel monitor` in the \
                        configuration of the Sentinels, such as mymaster";

impl Server {
    /// Creates a server whose address comes from Redis Sentinel. The server is whichever primary
    /// the `sentinels` currently monitor under the name `primary`.
    ///
    /// ```
    /// use redlock_core::config::Server;
    /// use redlock_core::Config;
    ///
    /// let sentinels = ["redis://s1:26379", "redis://s2:26379", "redis://s3:26379"];
    /// let primary = Server::sentinel("mymaster", sentinels).username("locker").auth("secret");
    /// let config = Config::servers([primary]).key_prefix("locks:").build()?;
    /// assert_eq!(config.groups().next().unwrap().1, ["mymaster/0"]);
    /// # Ok::<(), redlock_core::config::ConfigError>(())
    /// ```
    ///
    /// The other methods of [`Server`] set the credentials, the database and the TLS settings of
    /// the primary. Each Sentinel takes its credentials and TLS settings from its own URL, and its
    /// port is 26379 by default. List all Sentinels, and list the same ones in all processes.
    ///
    /// Each new connection asks the Sentinels for the address of the primary, and open connections
    /// ask again once a second. A majority of the Sentinels has to agree. See
    /// [`docs/operate/failovers.md#sentinel`] for what your Sentinels need to make a failover safe.
    ///
    /// This server must be the only one in its group. A group of several servers needs independent
    /// ones, but a failover replaces this server with a replica, which is not independent of its
    /// primary. If the group has further servers, [`build`](crate::config::ConfigBuilder::build)
    /// returns an error.
    ///
    /// # Host names and TLS
    ///
    /// By default, Sentinels identify the primary by its IP address. With TLS, the certificate of
    /// each Redis server therefore has to contain that server's IP address.
    ///
    /// If your certificates contain only host names, set `resolve-hostnames yes` and
    /// `announce-hostnames yes` on the Sentinels. On each Redis server, also set
    /// `replica-announce-ip` to that server's own host name. Otherwise the Sentinels name the
    /// promoted replica by its IP address, and TLS connections fail after the first failover.
    ///
    /// Prefer IP addresses if you can, because with `resolve-hostnames yes`, each lost DNS query
    /// blocks a Sentinel for 5 seconds. While most Sentinels are blocked, no majority confirms the
    /// primary. New locks are then rejected, and held locks can be lost.
    ///
    /// To go back to IP addresses, change one Sentinel at a time:
    ///
    /// 1. Stop the Sentinel, and undo the settings above.
    /// 2. Delete the lines `known-replica` and `known-sentinel` from its configuration file.
    /// 3. Give `sentinel monitor` an IP address, and make sure that `sentinel announce-ip` is not a
    ///    host name. Then start the Sentinel again.
    ///
    /// # Moving a running service to Sentinel
    ///
    /// If your service connects to the primary directly, a Sentinel URL counts as another list of
    /// servers. Follow [`docs/operate/servers.md#changing-the-list-of-servers-with-a-new-epoch`],
    /// and keep your key prefix. Prevent failovers until all processes with the old URL have
    /// stopped.
    ///
    /// **Carry the database number over to the new URL.** It follows the name of the primary, so
    /// `redis://host/3` becomes `redis+sentinel://s1,s2,s3/mymaster/3`. If you leave it out, the
    /// processes use database 0, where they see neither the locks that are held nor your
    /// idempotency records.
    #[doc = manual_links!(
        "docs/operate/failovers.md#sentinel",
        "docs/operate/servers.md#changing-the-list-of-servers-with-a-new-epoch",
    )]
    #[must_use]
    pub fn sentinel(
        primary: impl Into<String>,
        sentinels: impl IntoIterator<Item: Into<Self>>,
    ) -> Self {
        let sentinels = sentinels.into_iter().map(Into::into).collect();
        match checked_name(primary.into()) {
            Ok(primary) => Self::at(Endpoint::Sentinel { primary, tls: false }).found_by(sentinels),
            // Hide the invalid name, because it may be a URL with a password.
            Err(fix) => Self::unusable(Fault::new("***", fix)),
        }
    }

    pub(super) fn found_by(self, sentinels: Vec<Self>) -> Self {
        let with_port = |sentinel: Self| match (&sentinel.endpoint, sentinel.has_port) {
            (Endpoint::Tcp { .. }, false) => sentinel.port(SENTINEL_PORT),
            _ => sentinel,
        };
        Self { sentinels: sentinels.into_iter().map(with_port).collect(), ..self }
    }

    /// Returns the strings that identify the server. Two servers are the same if they have one of
    /// these strings in common. A Redis Cluster has one string for each seed. A primary behind
    /// Sentinels has one for each Sentinel, such as `mymaster of s1:26379`, because unrelated sets
    /// of Sentinels may use the same name for their primaries.
    pub(in crate::config) fn identities(&self) -> Vec<String> {
        if self.is_cluster() {
            return self.endpoint.seeds().iter().map(ToString::to_string).collect();
        }
        let identity = self.identity();
        if self.sentinels.is_empty() {
            return vec![identity];
        }
        let sentinels = self.sentinels.iter();
        sentinels.map(|sentinel| format!("{identity} of {}", sentinel.identity())).collect()
    }

    /// True if Sentinels supply the address of the current primary.
    pub(crate) fn is_found_by_sentinels(&self) -> bool {
        matches!(self.endpoint, Endpoint::Sentinel { .. })
    }

    /// Checks the Sentinels of this server and returns them. The list is empty if the server has
    /// its own address.
    pub(super) fn check_sentinels(&self) -> Result<Vec<CheckedServer>, ConfigError> {
        if self.is_found_by_sentinels() && self.sentinels.is_empty() {
            let fix = "it has no Sentinels: name all of them, such as redis://s1:26379";
            return Err(ConfigError::new("servers", self.address(), fix));
        }
        let mut checked: Vec<CheckedServer> = Vec::with_capacity(self.sentinels.len());
        for (index, sentinel) in self.sentinels.iter().enumerate() {
            let position = format!("sentinels[{index}] of {}", self.identity());
            let server = sentinel
                .check()
                .map_err(|error| error.because_of(&position))?
                .into_sentinel(sentinel);
            let fix = if sentinel.is_found_by_sentinels() || sentinel.is_cluster() {
                "each Sentinel needs a host: write redis://host:26379"
            } else if sentinel.database > 0 {
                "a Sentinel has no databases: leave out the number, and set it as the database of the primary"
            } else if checked.iter().any(|other| other.address() == server.address()) {
                "this Sentinel is named twice, but has only one vote: name it once"
            } else {
                checked.push(server);
                continue;
            };
            return Err(ConfigError::new("servers", sentinel.address(), fix).because_of(&position));
        }
        Ok(checked)
    }
}

pub(super) fn checked_name(name: String) -> Result<String, &'static str> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if !name.is_empty() && name.chars().all(is_name) { Ok(name) } else { Err(NAME_FIX) }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{checked, login, refusal};
    use super::*;

    const SENTINELS: [&str; 3] = ["redis://s1", "redis://s2:7000", "redis://:word@s3"];

    fn addresses(server: &CheckedServer) -> Vec<&str> {
        server.sentinels.iter().map(CheckedServer::address).collect()
    }

    #[test]
    fn sentinels_have_their_own_port_and_password() {
        let server = checked(Server::sentinel("mymaster", SENTINELS).auth("secret").database(2));
        assert_eq!(server.address(), "mymaster/2");
        assert_eq!(login(&server), Some((None, "secret".to_owned())));
        assert_eq!(addresses(&server), ["s1:26379", "s2:7000", "s3:26379"]);
        assert_eq!(login(&server.sentinels[0]), None);
        assert_eq!(login(&server.sentinels[2]), Some((None, "word".to_owned())));
    }

    #[test]
    fn a_url_can_name_sentinels() {
        let url = "redis+sentinel://u:p%40ss@s1,s2:7000,[::1]/myMaster/2?sentinel_password=a%2Fb";
        let server = checked(url);

        assert_eq!(server.address(), "myMaster/2");
        assert_eq!(login(&server), Some((Some("u".to_owned()), "p@ss".to_owned())));
        assert_eq!(addresses(&server), ["s1:26379", "s2:7000", "[::1]:26379"]);
        for sentinel in server.sentinels.iter() {
            assert_eq!(login(sentinel), Some((None, "a/b".to_owned())));
        }
        assert!(server.tls.is_none());

        let server = checked("valkeys+sentinel://s1/a?sentinel_username=u");
        assert!(server.tls.is_some());
        assert!(server.sentinels[0].tls.is_some());
        assert_eq!(login(&server), None);
        assert_eq!(login(&server.sentinels[0]), Some((Some("u".to_owned()), String::new())));
    }

    #[test]
    fn the_error_of_a_server_with_sentinels_has_its_value_and_the_fix() {
        let none: [&str; 0] = [];
        let named = |sentinel: &str| Server::sentinel("a", ["redis://s1", sentinel]);
        for (server, value, fix) in [
            (Server::sentinel("a", none), "a/0", "name all of them"),
            (Server::sentinel("", SENTINELS), "***", "sentinel monitor"),
            (Server::sentinel("redis://:s3cret@a", SENTINELS), "***", "sentinel monitor"),
            (Server::sentinel("a", SENTINELS).port(1), "a with port 1", "leave it out"),
            (named("s3cret"), "***", "sentinels[1] of a: it is not a URL"),
            (named("redis://s2/1"), "s2:26379/1", "sentinels[1] of a: a Sentinel has no databases"),
            (named("redis://S1"), "s1:26379/0", "sentinels[1] of a: this Sentinel is named twice"),
            (named("redis+sentinel://b/c"), "c/0", "each Sentinel needs a host"),
            ("redis+sentinel://s1,s2".into(), "redis+sentinel://***", "s3:26379/mymaster"),
            ("redis+sentinel://s1/".into(), "redis+sentinel://***", "sentinel monitor"),
            ("redis+sentinel:///a".into(), "redis+sentinel://***", "no host"),
            ("redis+sentinel://s1,,s2/a".into(), "redis+sentinel://***", "no host"),
            ("redis+sentinel://s1/a/b".into(), "redis+sentinel://***", "a number"),
            ("redis+sentinel://u:x/s3cret@s1/a".into(), "redis+sentinel://***", "sentinel monitor"),
            ("redis+sentinel://s1/a?sentinel_x=s3cret".into(), "redis+sentinel://***", "sentinel_"),
            ("http+sentinel://s1/a".into(), "***", "redis://host:6379"),
        ] {
            let error = refusal(server);
            assert!(error.starts_with(&format!("servers = {value}: ")), "{error}");
            assert!(error.contains(fix), "{error}");
        }
    }
}
