//! The next step of an operator for a server that does not vote.

use std::time::Duration;

use redlock_core::__private::ServerFacts;
use redlock_core::Config;
use redlock_core::status::{CauseKind, ServerAnswer, ServerReport};

/// The advice for an address whose connections reach different servers.
pub(super) const SEVERAL_SERVERS: &str = "Use an address that leads only to the primary, and not to its replicas. If \
                                          Sentinels choose the primary, use redis+sentinel://s1,s2,s3/NAME, followed \
                                          by the database of your URL if it has one.";

/// Appended to the advice for a quarantine if the server knows only other key prefixes. It explains
/// why the server may vote for those prefixes, but not for this one.
pub(super) const OWN_QUARANTINE: &str = " Each key prefix has a quarantine of its own.";

/// Points out that a list such as `a;b;c` makes three groups of one server, and no quorum. The
/// previous groups of a resharding do not count, because they are in a list of their own.
pub(super) fn advice_on_separators(config: &Config) -> Option<&'static str> {
    let has_several = config.groups().count() > 1;
    let are_single = config.groups().all(|(_, addresses)| addresses.len() == 1);
    (has_several && are_single).then_some(
        "Each key is on one server only. To lock each key on a majority of the servers, put them \
         all in one group. In REDLOCK_SERVERS, you do that by separating the URLs with commas. \
         If services already use these servers, follow docs/operate/servers.md#changing-the-servers.\n",
    )
}

/// Warns if one of several groups has no name. Previous groups do not count, because they stay
/// unnamed during the move that adds the names.
pub(super) fn advice_on_group_names(config: &Config) -> Option<&'static str> {
    // The library names such a group after its sorted addresses.
    let has_unnamed = config.groups().any(|(name, mut addresses)| {
        addresses.sort_unstable();
        name == addresses.join(",")
    });
    let has_several = config.groups().count() > 1;
    (has_several && has_unnamed).then_some(
        "Warning: a group has no name, so a change of its addresses can stop locks or give them \
         two holders. To add the name safely, follow docs/operate/resharding.md#naming-groups.\n",
    )
}

/// Advises a longer server deadline if a round trip takes more than half of the deadline.
pub(super) fn advice_on_distance(round_trip: Duration, config: &Config) -> Option<String> {
    let deadline = config.server_deadline();
    // Leave a margin, because some answers take longer than the measured round trip.
    (2 * round_trip > deadline).then(|| {
        format!(
            "A round trip takes {} ms, and the server has {} ms to answer. Set a longer --server-deadline, and \
             remove a short `server_deadline` from your services.",
            round_trip.as_millis(),
            deadline.as_millis()
        )
    })
}

/// Returns advice if this command has a higher epoch than the server. The health check reports such
/// a server as in quarantine, because writing the higher epoch to the server would start a
/// quarantine. But this command is read-only, so the quarantine never starts, and the usual advice
/// to wait for its end would not help.
pub(super) fn advice_on_epoch(facts: &ServerFacts, ours: u32) -> Option<String> {
    let theirs = facts.epoch.filter(|theirs| ours > *theirs)?;
    Some(format!(
        "This command has epoch {ours}. Set `epoch` (--epoch) to {theirs}, the epoch that your services use."
    ))
}

/// Returns the operator's next step. Returns `None` if the server votes, or if the server's error
/// message already tells the operator what to do.
pub(super) fn advice(server: &ServerReport, may_be_new: bool) -> Option<String> {
    let advice = match &server.answer {
        ServerAnswer::Granted | ServerAnswer::Held { .. } | ServerAnswer::NotHeld => return None,
        ServerAnswer::Quarantined { ready_in } if ready_in.is_zero() => {
            "Start the other servers. Before this server votes again, it has to learn from a \
             majority of them which fencing tokens were given out. If keys are moving to other \
             groups, start a process that has `previous` (REDLOCK_PREVIOUS)."
        }
        ServerAnswer::Quarantined { .. } => {
            let wait = "The server votes again once a service or job has been connected to it for \
                        that time. If none is running, run `redlock doctor --wait`.";
            let skip = " If the servers are new or have lost no data, `redlock provision` skips \
                        the wait. Never run it after a restart or a flush.";
            return Some([wait, if may_be_new { skip } else { "" }].concat());
        }
        ServerAnswer::Skewed { .. } => "Correct the clock of the server or of this machine.",
        ServerAnswer::Refused(_) | ServerAnswer::Failed(_) => advice_on(server.cause()?)?,
        _ => "Check the server's load and the network, or set a longer --server-deadline.",
    };
    Some(advice.into())
}

/// Returns the fix for a cause. Returns `None` for a cause whose own message already ends with its
/// fix.
const fn advice_on(cause: CauseKind) -> Option<&'static str> {
    Some(match cause {
        CauseKind::SlowResolver => {
            "Check the name servers of this machine. A name server may be down, or may drop queries for IPv6 addresses."
        }
        CauseKind::UnknownHost => "Correct the host name, or the name servers of this machine.",
        CauseKind::Unreachable => {
            "Check the network of this machine, and the address of the server."
        }
        CauseKind::ConnectionRefused => "Start the server, or correct its address.",
        CauseKind::TimedOut => {
            "Check that the server runs, and that no firewall blocks this machine."
        }
        CauseKind::TlsTimedOut => {
            "If the port does not use TLS, use redis://. Otherwise, check the server's load."
        }
        CauseKind::Closed => {
            "Check that the server runs, and whether its port expects TLS (rediss://)."
        }
        CauseKind::NotRedis => "Correct the port: a program other than Redis listens on this port.",
        CauseKind::MissingLogin => {
            "Add a user and password to the server's URL, as in redis://user:password@host."
        }
        CauseKind::WrongLogin => "Correct the user and password in the server's URL.",
        CauseKind::SentinelLogin => {
            "Set sentinel_password to the password of the Sentinels, as in \
             redis+sentinel://s1,s2,s3/NAME?sentinel_password=PASSWORD."
        }
        CauseKind::Database => {
            "Correct or remove the database number in the server's URL, so that it is the same as in your \
             services."
        }
        CauseKind::ProtectedMode => "Set a password on the server, and add it to its URL.",
        CauseKind::Permission => {
            "Grant the user this permission, or set `key_prefix` (REDLOCK_KEY_PREFIX) as in your services."
        }
        CauseKind::ClusterPermission => {
            "Add +cluster|nodes to the permissions of the user on every node."
        }
        CauseKind::Loading => {
            "Wait until the server has loaded its data. `redis-cli INFO persistence` shows the progress."
        }
        CauseKind::OutOfMemory => {
            "Free memory on the server by deleting only keys of your cache, or raise its `maxmemory`. A flush would \
             also delete its locks and idempotency records."
        }
        CauseKind::DiskError => {
            "The server can't write its files. Free disk space, or correct the permissions of its `dir`."
        }
        CauseKind::TooFewReplicas => {
            "Start the server's replicas, or lower its `min-replicas-to-write`."
        }
        CauseKind::NoSentinelMajority => {
            "Check that the Sentinels run at these addresses. If they run with `resolve-hostnames yes`, check \
             their name servers: a Sentinel does not answer while it waits for DNS."
        }
        CauseKind::UnknownPrimary => {
            "Correct the name in the URL, as in redis+sentinel://s1,s2,s3/NAME."
        }
        CauseKind::NoClusterMajority => {
            "More than half of the primaries have to run, agree, and be reachable from this machine at the \
             addresses that they announce in CLUSTER NODES. `redis-cli --cluster check` shows their state."
        }
        CauseKind::UnassignedSlot => {
            "Assign all slots, for example with `redis-cli --cluster fix`."
        }
        CauseKind::Migrating => {
            "If no migration is running, finish the interrupted migration with `redis-cli --cluster fix`. Do not \
             cancel it with SETSLOT STABLE, because locks that have moved would be lost."
        }
        CauseKind::OtherSettings => {
            "Use the same servers and settings as the other processes that use this server. To \
             change them safely, follow docs/operate/servers.md#changing-the-servers."
        }
        CauseKind::OldEpoch => {
            "Use both the servers and the epoch of your services. If they have moved to another server, changing \
             only the epoch can give a lock two holders."
        }
        CauseKind::Resharding => {
            "Set `previous` (REDLOCK_PREVIOUS) as in your services. If it is set already, compare the other \
             settings too."
        }
        CauseKind::QuotedPrefix => {
            "Keep the quotes in the prefix, as the error shows. To drop them safely, follow \
             docs/operate/servers.md#changing-the-servers."
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::mpsc::channel;

    use redlock_core::config::Safety;
    use redlock_core::internals::resolve_by;
    use redlock_core::{ErrorKind, Redlock};

    use super::*;

    #[tokio::test]
    async fn a_resolver_that_does_not_answer_is_named_and_no_firewall() {
        let (ends_on_drop, end) = channel::<()>();
        let end = std::sync::Mutex::new(end);
        resolve_by("slow.test", move || {
            let _dropped = end.lock().map(|end| end.recv());
            Err(io::ErrorKind::NotFound.into())
        });
        let config = Config::servers(["redis://slow.test"])
            .key_prefix("")
            .safety(Safety::Plain)
            .build()
            .unwrap();

        let error = Redlock::new(config).try_lock("k").await.unwrap_err();

        assert_eq!(error.kind(), ErrorKind::Unavailable);
        let advice = advice(&error.servers()[0], false).unwrap();
        assert!(advice.starts_with("Check the name servers"), "{error}: {advice}");
        drop(ends_on_drop);
    }

    #[test]
    fn commas_are_advised_only_for_a_list_with_semicolons() {
        let is_advised = |servers: &str, previous: &str| {
            let vars = [("REDLOCK_SERVERS", servers), ("REDLOCK_PREVIOUS", previous)];
            let config = Config::from_vars(vars).unwrap().key_prefix("locks:").epoch(1);
            advice_on_separators(&config.build().unwrap()).is_some()
        };

        assert!(is_advised("a=redis://a;b=redis://b", ""));
        assert!(!is_advised("redis://a,redis://b,redis://c", ""));
        assert!(!is_advised("redis://new", "redis://old"));
    }
}
