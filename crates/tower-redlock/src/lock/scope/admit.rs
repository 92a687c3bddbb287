//! Decides which requests may still acquire locks during a graceful shutdown.
//!
//! A handler that holds a lock finishes, and may lock further keys. A request that only waits for a
//! lock is refused, because another instance of the service can handle it.

use std::future::pending;
use std::time::Duration;

use tokio::sync::SetOnce;

use super::LockScope;
use crate::lock::acquire::{Locks, Missing};
use crate::lock::held::Requester;
use crate::lock::shutdown::{ServerStops, Shutdown};
use crate::rejection::{Rejection, RejectionKind};

impl LockScope {
    /// Acquires the missing keys, unless the service stops and the request has not begun its work.
    pub(super) async fn admit(
        &self,
        mut missing: Missing,
        ttl: Option<Duration>,
        by: Requester,
    ) -> Result<Locks, Rejection> {
        if missing.keys.is_empty() {
            return Ok(Locks::default());
        }
        let settings = self.settings();
        let Shutdown { handlers, closing, .. } = &settings.state.registry.shutdown;
        // Register the request before `closing` is read, so that a concurrent shutdown either waits
        // for it or refuses it.
        let counted = handlers.token();
        let has_locks = self.and_outer().any(|scope| scope.held().has_begun());
        if closing.initialized() && !has_locks {
            return Err(Rejection::closing());
        }
        let only_waits = !missing.wait.is_zero() && (by != Requester::Handler || !has_locks);
        let server = if only_waits { self.held().server.clone() } else { None };
        let server = server.as_ref().map(|ServerStops(stops)| &**stops);
        let is_late =
            only_waits && (closing.initialized() || server.is_some_and(SetOnce::initialized));
        if is_late {
            missing.wait = Duration::ZERO;
        }
        let server_stops = async {
            match server {
                Some(stops) => stops.wait().await,
                None => pending().await,
            }
        };
        let locks = tokio::select! {
            biased;
            locks = settings.acquire(missing, ttl) => locks,
            _ = closing.wait(), if only_waits && !is_late => Err(Rejection::closing()),
            _ = server_stops, if !is_late => Err(Rejection::closing()),
        };
        let locks = locks.map_err(|rejection| match rejection.kind() {
            RejectionKind::Locked | RejectionKind::TooManyRequests if is_late => {
                Rejection::closing()
            }
            _ => rejection,
        })?;
        settings.state.locked_keys.granted(&locks.keys);
        self.held().delay_shutdown(counted);
        Ok(locks)
    }
}
