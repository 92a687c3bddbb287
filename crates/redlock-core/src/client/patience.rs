//! The time limit for a server that accepts connections, but is slow to answer them.
//!
//! A server also works through the TLS handshakes that their clients have abandoned. With a fixed
//! limit, enough clients keep it so busy that it never answers one in time. So each timeout gives
//! the next connection a quarter more time, and the attempts get rarer until the server keeps up.
//!
//! Doubling would end that sooner. But a proxy that loses connections looks the same, and its
//! clients wait for up to one limit after it works again, while their leases run out.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

use crate::cause::{Cause, CauseKind};
use crate::clock::millis;

/// At 1.5 ms each, one core does the handshakes of Redis's default `maxclients` in this time.
pub(super) const MAX_LIMIT: Duration = Duration::from_secs(15);

/// The limit that timeouts have built up for one server. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Patience(Arc<Mutex<Duration>>);

impl Patience {
    /// Zero if nothing has timed out since the last [`reset`](Self::reset).
    pub(super) fn limit(&self) -> Duration {
        *self.0.lock()
    }

    /// Records that an accepted connection has missed this limit.
    pub(super) fn missed(&self, limit: Duration) {
        *self.0.lock() = (limit + limit / 4).min(MAX_LIMIT);
    }

    /// Records that the server has answered in time.
    pub(crate) fn reset(&self) {
        *self.0.lock() = Duration::ZERO;
    }

    /// Runs a step on an accepted connection, for the `usual` time or the longer limit.
    pub(super) async fn wait_for<T>(
        &self,
        what: &str,
        usual: Duration,
        step: impl Future<Output = Result<T, Cause>>,
    ) -> Result<T, Cause> {
        let limit = self.limit().max(usual);
        timeout(limit, step).await.unwrap_or_else(|_| {
            self.missed(limit);
            Err(timed_out(what, limit))
        })
    }
}

pub(super) fn timed_out(what: &str, limit: Duration) -> Cause {
    let limit = Duration::from_millis(millis(limit));
    Cause::new(CauseKind::TimedOut, format!("no {what} within {limit:?}"))
}
