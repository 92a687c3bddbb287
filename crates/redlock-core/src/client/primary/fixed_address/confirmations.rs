//! Tracks the replicas of a primary, and the latest time at which none of them had taken over.
//!
//! The [parent module](super) explains probes, and the two kinds of confirmation.

use std::time::Duration;

use crate::client::server_info::ServerInfo;
use crate::clock::Moment;
use crate::config::OLD_PRIMARY_GRACE;

/// How long a confirmation lets votes count. A previous primary can thus grant locks for this long
/// after a failover, so the quarantine of a promoted replica is longer by the same time.
pub(super) const MAX_CONFIRMATION_AGE: Duration = OLD_PRIMARY_GRACE;

/// How much longer a replica may have been silent than its `lag` in `INFO` says. Redis computes the
/// lag from timestamps in whole seconds, so `lag=0` can mean almost a second.
const MAX_LAG_ERROR: Duration = Duration::from_secs(1);

/// If a probe still reaches the primary when a replica has been missing for this long, the replica
/// counts as removed. Had it been promoted, the address would lead to it by then.
const MIN_ABSENCE_OF_REMOVED: Duration = Duration::from_secs(600);

/// The evidence that no replica has taken over from one primary.
#[derive(Debug)]
pub(super) struct Confirmations {
    /// True if the server's votes need a confirmation: it shows a sign of replication (a replica, a
    /// backlog, an earlier promotion or a changed replication id), or a known replica is missing.
    can_fail_over: bool,
    /// The replication id that the server had when it last showed no sign of replication.
    replication_id: Option<Box<str>>,
    /// The number of replicas to expect: the most that were online at once, not counting removed
    /// ones. It has to be remembered, because a partitioned primary stops listing its replicas, and
    /// would then seem to have heard from all of them (`model --mutant M140`).
    replicas: usize,
    /// The number of `PSYNC` calls at the last read. An increase shows that a replica has
    /// connected. After a replica was removed, it is `None`, so that the next read only sets a new
    /// baseline, and the calls of the removed replica don't count again.
    connections_of_replicas: Option<u64>,
    /// Since when fewer replicas than `replicas` have been online. `None` while all are online.
    missing_since: Option<Moment>,
    /// The result of `silence_of` at the last read: how long the slowest replica may have been
    /// silent, or `None` if a replica was missing.
    silence: Option<Duration>,
    /// The start time of the last probe that has reached the server. It may be a probe of another
    /// process, known from the probe key.
    probed_at: Moment,
    /// The latest time at or after which the server is known to have heard from each of its
    /// replicas.
    heard_at: Moment,
}

impl Default for Confirmations {
    fn default() -> Self {
        Self {
            can_fail_over: false,
            replication_id: None,
            replicas: 0,
            connections_of_replicas: Some(0),
            missing_since: None,
            silence: Some(Duration::ZERO),
            probed_at: Moment::default(),
            heard_at: Moment::default(),
        }
    }
}

impl Confirmations {
    pub(super) const fn can_fail_over(&self) -> bool {
        self.can_fail_over
    }

    pub(super) const fn probed_at(&self) -> Moment {
        self.probed_at
    }

    /// Whether the server has had a replica, as far as this process knows.
    pub(super) const fn knows_a_replica(&self) -> bool {
        self.replicas > 0
    }

    /// Returns `true` if, at the last read, a replica was missing or may have been silent for
    /// [`MAX_CONFIRMATION_AGE`]. Only probes can then confirm the primary.
    pub(super) fn misses_a_replica(&self) -> bool {
        self.silence.is_none_or(|silence| silence >= MAX_CONFIRMATION_AGE)
    }

    /// Returns `true` if the votes that the server has cast up to `now` count: either it can't fail
    /// over, or its latest confirmation is younger than [`MAX_CONFIRMATION_AGE`].
    pub(super) fn is_confirmed_at(&self, now: Moment) -> bool {
        !self.can_fail_over || now.since(self.probed_at.max(self.heard_at)) < MAX_CONFIRMATION_AGE
    }

    /// Returns `true` if `info`, a reply to `INFO replication`, confirms the votes that the server
    /// cast before that reply. It does if all expected replicas are online, and none may have been
    /// silent for longer than [`MAX_CONFIRMATION_AGE`].
    ///
    /// Returns `false` if no replica is known. A replica may have attached and been promoted
    /// between two reads, and the section `replication` alone would not list it.
    pub(super) fn is_confirmed_by(&self, info: &ServerInfo) -> bool {
        let silence = self.silence_of(&info.lags_of_replicas());
        self.knows_a_replica() && silence.is_some_and(|silence| silence <= MAX_CONFIRMATION_AGE)
    }

    /// Records that a probe which began at this time has reached the server.
    pub(super) fn probed(&mut self, began: Moment) {
        self.probed_at = self.probed_at.max(began);
    }

    /// Returns `true` if the server has shown no replication so far, but its replication id has
    /// changed. Redis changes the id when a first replica attaches.
    pub(super) fn is_news(&self, replication_id: &str) -> bool {
        !self.can_fail_over && self.replication_id.as_deref() != Some(replication_id)
    }

    /// Records that a first replica may have attached, so that votes need a confirmation.
    pub(super) const fn suspect_a_replica(&mut self) {
        self.can_fail_over = true;
    }

    /// Records the reply to an `INFO` that was sent at `sent_at`. `info` must have the section
    /// `replication`, and may have `commandstats`.
    pub(super) fn update(&mut self, info: &ServerInfo, sent_at: Moment) {
        self.can_fail_over = self.knows_a_replica()
            || info.lists_a_replica()
            || info.has_replication_backlog()
            || info.was_promoted();
        if !self.can_fail_over {
            self.replication_id = info.field("master_replid").map(Box::from);
            return;
        }
        let lags = info.lags_of_replicas();
        self.count_replicas(lags.len(), info.connections_of_replicas(), sent_at);
        self.silence = self.silence_of(&lags);
        if let Some(silence) = self.silence {
            self.heard_at = self.heard_at.max(sent_at.earlier_by(silence));
        }
    }

    fn count_replicas(&mut self, online: usize, connections: Option<u64>, now: Moment) {
        // A replica may have attached and disconnected before this process could see it. So expect
        // at least one replica if the number of `PSYNC` calls has grown. A replication backlog
        // would not show this, because a backup creates one too.
        if let Some(connections) = connections {
            let earlier = self.connections_of_replicas.replace(connections);
            if earlier.is_some_and(|earlier| connections > earlier) {
                self.replicas = self.replicas.max(1);
            }
        }
        if online < self.replicas {
            let missing_since = *self.missing_since.get_or_insert(now);
            if self.probed_at.since(missing_since) < MIN_ABSENCE_OF_REMOVED {
                return;
            }
            self.connections_of_replicas = None;
        }
        self.replicas = online;
        self.missing_since = None;
    }

    /// Returns how long the slowest replica may have been silent, given the `lags` of the online
    /// replicas. Returns `None` if fewer replicas are online than expected.
    fn silence_of(&self, lags: &[Duration]) -> Option<Duration> {
        let longest = lags.iter().map(|lag| lag.saturating_add(MAX_LAG_ERROR)).max();
        (lags.len() >= self.replicas).then(|| longest.unwrap_or_default())
    }
}

/// Returns `true` if `info` shows that a replica is missing or silent, so that a process that
/// connects now could only confirm the primary by probes. `info` needs the sections `replication`
/// and `commandstats`.
pub(crate) fn misses_a_replica(info: &ServerInfo) -> bool {
    let mut confirmations = Confirmations::default();
    confirmations.update(info, Moment::default());
    confirmations.misses_a_replica()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::resp::Frame;

    const BACKLOG: &str = "repl_backlog_active:1";
    const FIRST: &str = "slave0:ip=a,port=1,state=online,offset=7,lag=0";
    const SECOND: &str = "slave1:ip=b,port=1,state=online,offset=7,lag=0";
    const ONE_PSYNC: &str = "cmdstat_psync:calls=1,usec=9";

    fn info(lines: &[&str]) -> ServerInfo {
        ServerInfo::of(&Frame::Bulk(lines.join("\r\n").as_bytes()))
    }

    fn at(seconds: u64) -> Moment {
        Moment::from_origin(Duration::from_secs(1_000 + seconds))
    }

    fn after(lines: &[&str]) -> Confirmations {
        let mut confirmations = Confirmations::default();
        confirmations.update(&info(lines), at(0));
        confirmations
    }

    #[test]
    fn a_probe_is_a_proof_for_3_seconds_from_its_start() {
        let mut confirmations = after(&[FIRST]);

        confirmations.probed(at(10));
        confirmations.probed(at(5));

        assert!(confirmations.is_confirmed_at(at(12)));
        assert!(!confirmations.is_confirmed_at(at(13)));
    }

    #[test]
    fn the_lag_of_the_slowest_replica_is_rounded_up() {
        for (lag, ends, confirms_its_batch) in
            [(0, 2, true), (1, 1, true), (2, 0, true), (3, 0, false)]
        {
            let slowest = SECOND.replace("lag=0", &format!("lag={lag}"));
            let confirmations = after(&[FIRST, &slowest]);

            assert_eq!(
                (0..9).find(|second| !confirmations.is_confirmed_at(at(*second))),
                Some(ends),
                "{lag}"
            );
            assert_eq!(
                confirmations.is_confirmed_by(&info(&[FIRST, &slowest])),
                confirms_its_batch,
                "{lag}"
            );
        }
    }

    #[test]
    fn a_replica_is_missing_until_as_many_are_online_as_before() {
        let syncing = SECOND.replace("online", "wait_bgsave");
        let backup = SECOND.replace("port=1", "port=0");
        for (lines, is_missing) in [
            (&[FIRST, SECOND][..], false),
            (&[FIRST], true),
            (&[FIRST, &syncing], true),
            (&[FIRST, &backup], true),
            (&[BACKLOG], true),
            // The replicas still count as missing when Redis frees the backlog after an hour.
            (&[], true),
        ] {
            let mut confirmations = after(&[FIRST, SECOND]);
            confirmations.update(&info(lines), at(9));

            assert_eq!(confirmations.is_confirmed_at(at(9)), !is_missing, "{lines:?}");
            assert_eq!(confirmations.is_confirmed_by(&info(lines)), !is_missing, "{lines:?}");
            assert_eq!(confirmations.misses_a_replica(), is_missing, "{lines:?}");
        }
    }

    #[test]
    fn a_replica_counts_as_removed_only_if_a_probe_arrives_after_10_minutes() {
        let gone = info(&[BACKLOG, ONE_PSYNC]);
        let mut confirmations = after(&[FIRST]);
        confirmations.update(&info(&[BACKLOG]), at(1));

        confirmations.probed(at(600));
        confirmations.update(&info(&[BACKLOG]), at(9_000));
        assert!(confirmations.misses_a_replica());

        confirmations.probed(at(9_001));
        confirmations.update(&info(&[BACKLOG]), at(9_001));
        confirmations.update(&gone, at(9_100));
        assert!(confirmations.is_confirmed_at(at(9_100)));

        confirmations.update(&info(&[BACKLOG, "cmdstat_psync:calls=2,usec=9"]), at(9_200));
        assert!(confirmations.misses_a_replica());
    }

    #[test]
    fn only_a_replica_that_has_connected_is_missed_by_a_new_process() {
        for (lines, is_missed) in [
            (&[BACKLOG, ONE_PSYNC][..], true),
            (&[BACKLOG, ONE_PSYNC, FIRST], false),
            (&[BACKLOG, "cmdstat_sync:calls=1,usec=9"], false),
            (&[BACKLOG, "cmdstat_psync:calls=0,usec=0,rejected_calls=1"], false),
            (&["second_repl_offset:7"], false),
            // The replica has been gone for so long that its backlog was freed.
            (&[ONE_PSYNC], false),
        ] {
            assert_eq!(misses_a_replica(&info(lines)), is_missed, "{lines:?}");
        }
    }

    #[test]
    fn a_server_needs_no_proof_while_it_shows_no_replication() {
        let mut confirmations = after(&["master_replid:a"]);
        assert!(confirmations.is_confirmed_at(at(99)));
        assert!(!confirmations.is_news("a"));
        assert!(confirmations.is_news("b"));

        confirmations.suspect_a_replica();
        assert!(!confirmations.is_confirmed_at(at(99)));
        assert!(!confirmations.is_confirmed_by(&info(&[BACKLOG])));

        confirmations.update(&info(&["master_replid:c"]), at(99));
        assert!(confirmations.is_confirmed_at(at(999)));
    }
}
