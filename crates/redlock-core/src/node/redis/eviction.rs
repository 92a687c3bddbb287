//! Servers that may evict keys: whether a new connection accepts such a server, and the reads that
//! notice an eviction.
//!
//! In the default mode an eviction is a loss of data, because the evicted key may be a lock. The
//! quarantine script stores the server's count of evicted keys, and each batch reads that count
//! again after its votes. A read before the votes would miss an eviction between the read and the
//! votes (`model --mutant M59`). If the count has changed, the votes don't count, and the next
//! connection begins a quarantine. Processes whose eviction check is `warn` or `ignore` are not
//! stopped by that quarantine.
//!
//! The quarantine leaves an *eviction notice* in the server record. From then on each lock has an
//! [eviction-proof copy](super::lock_copies) in the server record, so further evictions do no harm,
//! and batches read the notice instead of the count. An `allkeys-*` policy can evict the server
//! record itself, with all copies, and only the read of the notice reveals that
//! (`model --mutant M84`, where a process that replaces the notice stands in for such an eviction).
//!
//! A server without a memory limit can't evict, so most of its batches skip the read of the count.
//! But an operator can set a limit at any time, so a batch reads both the limit and the count if
//! their last read is older than [`RECHECK_INTERVAL`] (50 ms).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::decode::describe;
use crate::client::resp::{Frame, Requests};
use crate::client::server_info::ServerInfo;
use crate::config::{CheckPolicy, Checks, ServerCheck};
use crate::key::Key;
use crate::quarantine::state::Incarnation;

/// For how long a connection trusts the server's answer that it has no memory limit, before it asks
/// again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Decides whether to accept a server that has failed [`ServerCheck::Eviction`], because it may
/// evict keys. Returns `None` to accept it, if the default mode will detect its evictions.
/// Otherwise returns the message for the operator.
pub(super) fn failed_check(
    failed_check: String,
    info: &ServerInfo,
    checks: Checks,
    is_guarded: bool,
) -> Option<String> {
    let has_count = info.field("evicted_keys").is_some_and(|count| count.parse::<u64>().is_ok());
    let unnoticed = match (checks.policy(ServerCheck::Eviction), is_guarded) {
        (CheckPolicy::Warn | CheckPolicy::Ignore, _) => return Some(failed_check),
        (CheckPolicy::Refuse, true) if has_count => return None,
        (CheckPolicy::Refuse, true) => {
            "its INFO has no evicted_keys, so evictions can't be detected"
        }
        (CheckPolicy::Refuse, false) => "the plain mode can't detect evictions",
    };
    let policy = info.field("maxmemory_policy").unwrap_or("unknown");
    Some(format!(
        "it may evict locks when it is full (maxmemory-policy {policy}), and {unnoticed}; set \
         maxmemory-policy noeviction by the steps in docs/operate/eviction.md#changing-the-policy, \
         or set REDLOCK_CHECKS_EVICTION=warn (ConfigBuilder::check; in a file: checks.eviction) to \
         accept that an evicted lock can get a second holder"
    ))
}

/// Which reads follow the votes of one batch to detect an eviction. They are sent in the order of
/// the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EvictionReads {
    /// True if the batch reads `maxmemory` from `INFO memory`.
    pub(crate) limit: bool,
    /// True if the batch reads `evicted_keys` from `INFO stats`.
    pub(crate) count: bool,
    /// True if the batch reads the eviction notice from the server record.
    pub(crate) notice: bool,
}

impl EvictionReads {
    pub(crate) fn encode(self, requests: &mut Requests, record: &Key) {
        if self.limit {
            requests.command(2).fixed(2, "$4\r\nINFO\r\n$6\r\nmemory\r\n");
        }
        if self.count {
            requests.command(2).fixed(2, "$4\r\nINFO\r\n$5\r\nstats\r\n");
        }
        if self.notice {
            requests.command(3).arg("HMGET").arg(record.as_bytes()).arg("evicted");
        }
    }

    /// True if the batch was written before this connection knew of the eviction notice in
    /// `incarnation`. Its votes must not count then: their locks may have no copies, so an eviction
    /// would free them unnoticed (`model --mutant M80`).
    pub(crate) fn lack_notice_of(self, incarnation: &Incarnation) -> bool {
        !self.notice && incarnation.watched_notice().is_some()
    }
}

/// What one connection knows about the evictions of its server.
#[derive(Debug, Default)]
pub(crate) struct EvictionWatch {
    /// When `INFO memory` was last sent to read `maxmemory`.
    limit_query_sent_at: Option<Instant>,
    /// True if `INFO memory` has shown a memory limit, although the server had no limit when it
    /// last reported its state.
    has_new_limit: bool,
    /// The offset of `evicted_keys` in the last reply to `INFO stats`.
    count_at: usize,
}

impl EvictionWatch {
    /// Returns the reads for a batch that is written now.
    pub(crate) fn next_reads(&mut self, incarnation: &Incarnation) -> EvictionReads {
        if incarnation.evictions.is_none() {
            return EvictionReads::default();
        }
        if incarnation.notice.is_some() {
            return EvictionReads { limit: false, count: false, notice: true };
        }
        if self.has_new_limit || incarnation.memory.is_none_or(|memory| memory.limit > 0) {
            return EvictionReads { limit: false, count: true, notice: false };
        }
        let now = Instant::now();
        let is_due =
            self.limit_query_sent_at.is_none_or(|sent_at| now >= sent_at + RECHECK_INTERVAL);
        if is_due {
            self.limit_query_sent_at = Some(now);
        }
        EvictionReads { limit: is_due, count: is_due, notice: false }
    }

    /// Forgets `has_new_limit`. Called when the server has reported its state, because that report
    /// includes the current memory limit.
    pub(crate) fn on_report(&mut self) {
        self.has_new_limit = false;
    }

    /// Reads the reply to `INFO memory`. If it lacks `maxmemory`, the server is assumed to have a
    /// limit.
    pub(crate) fn read_limit(&mut self, info: Frame<'_>) {
        let limit = match info {
            Frame::Bulk(text) => find_number(text, b"\nmaxmemory:", &mut 0),
            _ => None,
        };
        self.has_new_limit = limit != Some(0);
    }

    /// Checks that the reply to `INFO stats` still has the number of evicted keys that the server
    /// reported with `incarnation`.
    pub(crate) fn check_count(
        &mut self,
        info: Frame<'_>,
        incarnation: &Incarnation,
    ) -> Result<(), Arc<str>> {
        let count = match info {
            Frame::Bulk(text) => find_number(text, b"\nevicted_keys:", &mut self.count_at),
            Frame::Error(error) => return Err(describe(error).message),
            _ => None,
        };
        match count {
            None => Err("its reply to INFO has no evicted_keys".into()),
            Some(_) if count == incarnation.evictions => Ok(()),
            Some(_) => Err("its count of evicted keys has changed".into()),
        }
    }
}

/// Checks that the reply to `HMGET` still has the eviction notice that the server reported with
/// `incarnation`.
pub(super) fn check_notice(reply: Frame<'_>, incarnation: &Incarnation) -> Result<(), Arc<str>> {
    match (reply, incarnation.watched_notice()) {
        (Frame::Error(error), _) => Err(describe(error).message),
        (Frame::Array(fields), Some(notice))
            if fields.exactly() == Some([Frame::Bulk(notice.as_bytes())]) =>
        {
            Ok(())
        }
        _ => Err("its locks may lack entries".into()),
    }
}

/// The number that follows `name` in a reply to `INFO`. `at` caches the offset of `name`, which
/// moves only when a value before it changes its length.
fn find_number(info: &[u8], name: &[u8], at: &mut usize) -> Option<u64> {
    if !info.get(*at..).is_some_and(|rest| rest.starts_with(name)) {
        *at = info.windows(name.len()).position(|window| window == name)?;
    }
    let line = info.get(*at + name.len()..)?.split(|byte| *byte == b'\n').next()?;
    std::str::from_utf8(line.trim_ascii()).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::quarantine::memory_use::{MemoryUse, Policy};

    fn incarnation(limit: u64) -> Incarnation {
        let memory = Some(MemoryUse { used: 1, limit, policy: Policy::Volatile });
        Incarnation { evictions: Some(12), memory, ..Incarnation::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_without_a_limit_is_asked_at_intervals_until_it_gets_one() {
        let mut watch = EvictionWatch::default();
        let unlimited = incarnation(0);
        let reads = |limit, count| EvictionReads { limit, count, notice: false };

        assert_eq!(watch.next_reads(&unlimited), reads(true, true));

        watch.read_limit(Frame::Bulk(b"# Memory\r\nmaxmemory:0\r\n"));
        advance(RECHECK_INTERVAL / 2).await;
        assert_eq!(watch.next_reads(&unlimited), reads(false, false));
        assert_eq!(watch.next_reads(&incarnation(9)), reads(false, true));

        advance(RECHECK_INTERVAL / 2).await;
        assert_eq!(watch.next_reads(&unlimited), reads(true, true));

        watch.read_limit(Frame::Bulk(b"# Memory\r\nmaxmemory:9\r\n"));
        assert_eq!(watch.next_reads(&unlimited), reads(false, true));
        assert_eq!(watch.next_reads(&Incarnation::default()), reads(false, false));
    }

    #[test]
    fn votes_count_only_with_the_known_count_of_evictions() {
        let mut watch = EvictionWatch::default();
        for (info, counts) in [
            ("# Stats\r\nexpired_keys:9\r\nevicted_keys:12\r\n", true),
            ("# Stats\r\nexpired_keys:9\r\nevicted_keys:120\r\n", false),
            ("# Stats\r\nexpired_keys:10\r\nevicted_keys:12\r\n", true),
            ("# Stats\r\nexpired_keys:10\r\nevicted_keys:0\r\n", false),
            ("# Stats\nevicted_keys:12", true),
            ("# Stats\r\ntotal_evicted_keys:12\r\n", false),
            ("", false),
        ] {
            let checked = watch.check_count(Frame::Bulk(info.as_bytes()), &incarnation(9));
            assert_eq!(checked.is_ok(), counts, "{info}");
        }
        assert!(watch.check_count(Frame::Nil, &incarnation(9)).is_err());
    }
}
