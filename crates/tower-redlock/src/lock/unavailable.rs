//! Chooses between answering 503 and running a request without a lock, while no majority of the
//! lock servers is available.

use http::{HeaderName, HeaderValue};
use redlock_core::LockError;
use redlock_core::status::ServerAnswer;

use super::counters::lock_label;

/// What happens to requests while a majority of the lock servers is unavailable.
///
/// By default, such a request gets a 503. For some work, such as refreshing a cache, running twice
/// is better than not running at all, so `RunUnlocked` and `ThisProcessOnly` let the request run.
/// When that happens, [`LockScope::fallback`](crate::LockScope::fallback) returns the policy to the
/// handler, and the response names it in the [`Lock-Fallback`](Self::HEADER) header.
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
/// - The handler has already begun under a lock on the servers. If it loses that lock in the
///   outage, it is cancelled. If it asks for a further lock,
///   [`LockScope::lock`](crate::LockScope::lock) returns a rejection.
/// - There are several groups of servers, and the request has several keys, or uses a read-write
///   lock or a semaphore. Such a lock can span groups, and some of them may still grant locks to
///   other requests. So the request gets a 503.
/// - Keys are moving to other groups in a resharding, so that
///   [`previous`](redlock_core::config::ConfigBuilder::previous) is set.
///
/// A request first tries the servers for its whole [`wait`](crate::RedlockLayer::wait), and only
/// then uses the policy. Once a group of servers is known to be down, requests for its keys skip
/// that wait, and try the servers only once. Requests that may need several groups skip the wait
/// during an outage of any group.
///
/// # Risks
///
/// With `RunUnlocked` and `ThisProcessOnly`, two handlers can run with the same key at the same
/// time. Choose them only for work that may safely be done twice, and never for payments.
///
/// Neither policy gives the handler a fencing token.
///
/// With `RunUnlocked`, a request that runs without a lock blocks no other request, even after the
/// servers are back. It can also run at the same time as a handler that got its lock before the
/// outage, until that handler's lease ends.
///
/// With `ThisProcessOnly`, the same risks exist between different instances of a service. Within
/// one instance, requests exclude each other before, during and after the outage, provided that
/// their layers all have this policy and use clones of one `Redlock`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OnUnavailable {
    /// The response is a 503. This is the default.
    #[default]
    Refuse,
    /// The handler runs without a lock.
    RunUnlocked,
    /// The handler runs under an in-process lock, which excludes only the requests of this process.
    /// The limits of semaphores and the number of readers then apply to each instance separately.
    ///
    /// Requests take these in-process locks even while the servers are available. All kinds of
    /// locks on a key share one in-process lock, so within an instance, an exclusive lock also
    /// excludes readers and permit holders. With [`Hold::Body`](crate::layer::Hold::Body), if the
    /// client stops reading the response, the in-process lock stays held even after `max_hold`.
    ThisProcessOnly,
}

impl OnUnavailable {
    /// The name of the header that marks the response to a request that ran without a lock on the
    /// servers. Its value is `unlocked` for `RunUnlocked`, and `process` for `ThisProcessOnly`.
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

    /// Adds `requests` to the count of requests that ran without a lock on the servers. `lock` is
    /// the name of the layer.
    pub(super) fn count(self, lock: &'static str, requests: u64) {
        let lock = lock_label(lock);
        crate::metric::emit!(
            counter!("redlock_fallback_total", "lock" => lock, "policy" => self.name())
                .increment(requests)
        );
    }
}

/// Returns true if fewer than a majority of the servers voted. `LockError::is_unavailable` alone
/// does not show that: it is also true for a split vote, where another request may hold the key.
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
