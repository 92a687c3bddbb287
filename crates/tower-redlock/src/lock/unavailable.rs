//! The choice between a 503 and a request without a lock, while no majority of the lock servers
//! votes.

use http::{HeaderName, HeaderValue};
use redlock_core::LockError;
use redlock_core::status::ServerAnswer;

use super::counters::lock_label;

/// The policy for requests while a majority of the lock servers is unavailable.
///
/// By default, such a request gets a 503. For some work, such as refreshing a cache, running twice
/// is better than not running at all. The other two policies let these requests run. The handler
/// can read the policy from [`LockScope::fallback`](crate::LockScope::fallback), and the response
/// has it in the [`Lock-Fallback`](Self::HEADER) header.
///
/// A server is unavailable while it is down, in quarantine or out of memory, or if its address or
/// password is wrong. If a majority of the servers reports the key as locked, the policy never
/// applies.
///
/// # When the policy applies
///
/// The policy applies to the first lock of a request, if the layer or a [`Locked`](crate::Locked)
/// argument takes that lock. All further locks of the request follow the first: either all are on
/// the servers, or all use the policy. The policy does not apply in these cases:
///
/// - The handler has begun under a lock. It is stopped when it loses that lock, and
///   [`LockScope::lock`](crate::LockScope::lock) returns a rejection for a further lock.
/// - There are several groups of servers, and the request has several keys, or locks a key as a
///   reader, as a writer or by a permit. The request gets a 503, because some of the groups may
///   still grant locks.
/// - Keys are moving to other groups ([`previous`](redlock_core::config::ConfigBuilder::previous)).
///
/// The policy applies after the request's [`wait`](crate::RedlockLayer::wait). Once a group of
/// servers is known to be down, the requests for its keys try only once, and do not wait. Requests
/// that may need several groups do the same during an outage of any group.
///
/// # Risks
///
/// With `RunUnlocked` and `ThisProcessOnly`, two handlers can run with the same key at the same
/// time. Choose them only for work that may safely be done twice, and never for payments.
///
/// Neither policy gives the handler a fencing token.
///
/// With `RunUnlocked`, a request excludes no other request, even after the servers are back. It can
/// also run beside a handler that got its lock before the outage, until that handler's lease ends.
///
/// With `ThisProcessOnly`, these risks remain between the instances of a service. Within one
/// instance, requests exclude each other before, during and after the outage, if their layers have
/// this policy and clones of one `Redlock`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OnUnavailable {
    /// The response is a 503. This is the default.
    #[default]
    Refuse,
    /// The handler runs without a lock.
    RunUnlocked,
    /// The handler runs under a lock within this process. Each instance counts permits and readers
    /// itself.
    ///
    /// Requests take these in-process locks even while the servers are available. All kinds of
    /// locks on a key share one in-process lock, so an ordinary lock also excludes the readers and
    /// permit holders of its instance. Under [`Hold::Body`](crate::layer::Hold::Body), `max_hold` does not
    /// free an in-process lock while the client stalls the response.
    ThisProcessOnly,
}

impl OnUnavailable {
    /// The response header of a request without a lock on the servers. Its value is `unlocked` or
    /// `process`.
    pub const HEADER: HeaderName = HeaderName::from_static("lock-fallback");

    const fn name(self) -> &'static str {
        match self {
            Self::Refuse => "refuse",
            Self::RunUnlocked => "unlocked",
            Self::ThisProcessOnly => "process",
        }
    }

    pub(super) const fn header_value(self) -> HeaderValue {
        HeaderValue::from_static(self.name())
    }

    /// Describes for the log what happens to requests during an outage under this policy.
    pub(super) const fn effect(self) -> &'static str {
        match self {
            Self::Refuse => "requests are refused",
            Self::RunUnlocked => "requests run without a lock",
            Self::ThisProcessOnly => "locks only exclude requests of this process",
        }
    }

    /// Counts requests without a lock on the servers. `lock` is the name of the layer.
    pub(super) fn count(self, lock: &'static str, requests: u64) {
        let lock = lock_label(lock);
        crate::metric::emit!(
            counter!("redlock_fallback_total", "lock" => lock, "policy" => self.name())
                .increment(requests)
        );
    }
}

/// Returns whether fewer than a majority of the servers voted. `is_unavailable` alone does not
/// prove that: it is also true for a split vote, where another request may hold the key.
pub(super) fn has_no_majority(error: &LockError) -> bool {
    let is_vote = |answer: &ServerAnswer| {
        matches!(answer, ServerAnswer::Granted | ServerAnswer::Held { .. } | ServerAnswer::NotHeld)
    };
    let servers = error.servers();
    let votes = servers.iter().filter(|server| is_vote(&server.answer)).count();
    error.is_unavailable()
        && !error.is_occupied()
        && !servers.is_empty()
        && votes <= servers.len() / 2
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use redlock_core::testing::Cluster;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_locked_key_and_a_closed_service_are_no_outage() {
        let cluster = Cluster::new(3);
        let redlock = cluster.redlock();
        let held = redlock.lock("k").await.unwrap();
        assert!(!has_no_majority(&redlock.try_lock("k").await.unwrap_err()));
        held.release().await;

        cluster.server(0).pause();
        assert!(redlock.try_lock("k").await.is_ok(), "one server of three is down");
        cluster.server(1).pause();
        sleep(Duration::from_secs(1)).await;
        assert!(has_no_majority(&redlock.try_lock("k").await.unwrap_err()));
        cluster.heal();

        cluster.server(0).restart_empty();
        cluster.server(1).restart_empty();
        sleep(Duration::from_secs(1)).await;
        let quarantined = redlock.try_lock("k").await.unwrap_err();
        assert!(quarantined.is_quarantined(), "{quarantined}");
        assert!(has_no_majority(&quarantined), "{quarantined}");

        redlock.shutdown(Duration::ZERO).await;
        assert!(!has_no_majority(&redlock.try_lock("k").await.unwrap_err()));
    }
}
