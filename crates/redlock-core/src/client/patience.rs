//! A growing time limit for a server that accepts connections, but is slow to answer on them.
//!
//! A server also works through the TLS handshakes that clients have already abandoned. With a fixed
//! limit, many clients that time out and reconnect can keep the server so busy that it finishes no
//! handshake in time. So each timeout gives the next connection a quarter more time, for example
//! 1 s, then 1.25 s, then 1.56 s. The clients thus reconnect less and less often, until the server
//! keeps up.
//!
//! Doubling the limit would end such an overload sooner. But a client can't tell an overloaded
//! server from a broken proxy that accepts connections and never answers. When that proxy works
//! again, the client may still wait for one whole limit on a dead connection, while its leases
//! expire. So the limit grows slowly.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

use crate::cause::{Cause, CauseKind};
use crate::clock::millis;

/// The highest limit that a [`Patience`] can reach. A TLS handshake costs a server about 1.5 ms, so
/// this time is enough for 10,000 clients, which is Redis's default `maxclients`.
pub(super) const MAX_LIMIT: Duration = Duration::from_secs(15);

/// The time limit for connections to one server, which grows with each timeout. Clones share the
/// limit.
#[derive(Clone, Debug, Default)]
pub(crate) struct Patience(Arc<Mutex<Duration>>);

impl Patience {
    /// Returns the current limit, which is zero if nothing has timed out since the last
    /// [`reset`](Self::reset).
    pub(super) fn limit(&self) -> Duration {
        *self.0.lock()
    }

    /// Records that an accepted connection has timed out after `limit`, so that the next connection
    /// gets a quarter more time.
    pub(super) fn missed(&self, limit: Duration) {
        *self.0.lock() = (limit + limit / 4).min(MAX_LIMIT);
    }

    /// Sets the limit back to zero. Call this when the server has answered in time.
    pub(crate) fn reset(&self) {
        *self.0.lock() = Duration::ZERO;
    }

    /// Runs a step on an accepted connection. The step times out after `usual` or after the current
    /// limit, whichever is longer, and a timeout raises the limit.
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
