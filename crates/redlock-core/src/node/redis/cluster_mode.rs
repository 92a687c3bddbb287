//! Rejects a cluster node or a Sentinel that was configured with the URL of a single server. The
//! error names the URL to use instead.

use crate::cause::{Cause, CauseKind};
use crate::client::PrimaryConnection;
use crate::client::error::wrong_url;
use crate::client::resp::Frame;
use crate::client::server_info::ServerInfo;
use crate::config::{CheckPolicy, CheckedServer, Config, ServerCheck, hash_tag};
use crate::key::Key;

const IS_SENTINEL: &str = "it is a Sentinel; use redis+sentinel://s1:26379,s2:26379,s3:26379/NAME, with all Sentinels \
                           and the name that follows `sentinel monitor` in their configuration, and then your \
                           database if you use one";

/// Adapts the list of `failed` checks if the server is a Sentinel or a cluster node. A cluster node
/// passes the mode check if it was configured with a cluster URL. Otherwise the mode check fails,
/// with an error that names the kind of URL to use.
pub(super) fn adapt_checks(
    mut failed: Vec<(ServerCheck, String)>,
    info: &ServerInfo,
    server: &CheckedServer,
) -> Vec<(ServerCheck, String)> {
    match info.field("redis_mode").or_else(|| info.field("server_mode")) {
        Some("cluster") => {}
        Some("sentinel") => return vec![(ServerCheck::Mode, IS_SENTINEL.into())],
        _ => return failed,
    }
    failed.retain(|(check, _)| *check != ServerCheck::Mode);
    if !server.is_cluster() {
        // Report the wrong URL first. With a cluster URL the client finds the primary, so
        // correcting the URL also fixes a failed role check.
        failed.insert(0, (ServerCheck::Mode, wrong_url(server)));
    }
    for (check, reason) in &mut failed {
        if *check == ServerCheck::Role && server.is_cluster() {
            *reason =
                "the owner of the slot has become a replica; wait until the failover has ended"
                    .into();
        }
    }
    failed
}

/// Rejects the connection of a `KeyReader` to a Sentinel, or to a cluster node that does not have
/// all lock keys. A listing of that server's keys would silently miss locks.
pub(super) async fn check_reader(
    connection: &mut PrimaryConnection,
    server: &CheckedServer,
    config: &Config,
) -> Result<(), Cause> {
    let is_checked = config.check(ServerCheck::Mode) == CheckPolicy::Refuse;
    if !is_checked || server.is_cluster() || server.has_pool() {
        return Ok(());
    }
    // `HELLO` reports the server's mode too, and unlike `INFO` it needs no permission.
    connection.requests().command(2).arg("HELLO").arg("3");
    let Frame::Map(mut fields) = connection.reply().await? else { return Ok(()) };
    let _name = fields.find(|field| *field == Frame::Bulk(b"mode"));
    match fields.next() {
        Some(Frame::Bulk(b"cluster")) => {}
        Some(Frame::Bulk(b"sentinel")) => return Err(Cause::new(CauseKind::WrongUrl, IS_SENTINEL)),
        _ => return Ok(()),
    }
    if hash_tag(config.key_prefix()).is_some() {
        let record = Key::internal(config.key_prefix(), "node");
        connection.requests().command(2).arg("PTTL").arg(record.as_bytes());
        if matches!(connection.reply().await?, Frame::Integer(_)) {
            return Ok(());
        }
    }
    Err(Cause::new(CauseKind::WrongUrl, wrong_url(server)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Server;

    fn reasons(url: &str, info: &str) -> Vec<String> {
        let mut server_info = ServerInfo::default();
        server_info.add(&Frame::Bulk(info.as_bytes()));
        let server = Server::from(url).check().unwrap();
        let failed = adapt_checks(server_info.failed_checks(), &server_info, &server);
        failed.into_iter().map(|(_, reason)| reason).collect()
    }

    #[test]
    fn the_first_reason_for_a_node_of_a_cluster_has_its_url_without_the_login() {
        let reason =
            reasons("rediss://s3cret:s3cret@[::1]:7000", "server_mode:cluster\nrole:slave");
        let expected = "it runs in cluster mode; use rediss+cluster://[::1]:7000 as the only server, with the same \
                        login and parameters; if the service has idempotency records, keep their key prefix with \
                        `RedisRecords::key_prefix`";
        assert_eq!(reason[0], expected);
    }

    #[test]
    fn only_the_url_of_a_cluster_accepts_the_cluster_mode() {
        assert!(reasons("redis+cluster://a", "redis_mode:cluster\nrole:master").is_empty());
        assert_eq!(reasons("redis://a", "redis_mode:cluster\nrole:master").len(), 1);
        assert_eq!(reasons("redis+cluster://a", "redis_mode:sentinel").len(), 1);
    }
}
