//! Decides which requests may still acquire locks during a graceful shutdown.
//!
//! A handler that holds a lock finishes, and may lock further keys. A request that only waits for a
//! lock is refused, because another instance of the service can handle it.
//!
//! A shutdown has two stages. First the HTTP server of a request is asked to stop, which ends the
//! request's wait for a lock. In the second stage, the last HTTP server that uses the `Redlock`
//! stops and sets `Shutdown::closing`. From then on, a request that holds no lock can't even get a
//! free key.

use std::future::pending;
use std::time::Duration;

use super::LockScope;
use crate::lock::acquire::{Locks, Missing};
use crate::lock::counted::Counted;
use crate::lock::held::Requester;
use crate::lock::shutdown::ServerStops;
use crate::rejection::{Rejection, RejectionKind};

impl LockScope {
    /// Acquires the missing keys. During a shutdown, it refuses a request that has not begun its
    /// work.
    pub(super) async fn admit(
        &self,
        missing: Missing,
        ttl: Option<Duration>,
        by: Requester,
    ) -> Result<Locks, Rejection> {
        if missing.keys.is_empty() {
            return Ok(Locks::default());
        }
        let settings = self.settings();
        let shutdown = &settings.state.registry.shutdown;

        // Count the request before `closing` is read, so that a concurrent shutdown either waits
        // for the request or refuses it.
        let counted = Counted::new(settings);
        let has_locks = self.and_outer().any(|scope| scope.held().has_begun());
        if shutdown.closing.initialized() && !has_locks {
            return Err(Rejection::closing());
        }

        // A handler that already holds a lock may have done part of its work, so a shutdown does
        // not end its wait for a further key.
        let is_working = by == Requester::Handler && has_locks;
        let locks = if is_working || missing.wait.is_zero() {
            settings.acquire(missing, ttl).await?
        } else {
            self.acquire_until_shutdown(missing, ttl).await?
        };
        settings.state.locked_keys.granted(&locks.keys);
        self.held().delay_shutdown(counted);
        Ok(locks)
    }

    /// Acquires the missing keys, and stops waiting for them when a shutdown begins. If the
    /// shutdown has already begun, the request gets one attempt without a wait.
    async fn acquire_until_shutdown(
        &self,
        mut missing: Missing,
        ttl: Option<Duration>,
    ) -> Result<Locks, Rejection> {
        let settings = self.settings();
        let closing = &settings.state.registry.shutdown.closing;
        let server = self.held().server.clone();

        let is_server_stopping =
            server.as_ref().is_some_and(|ServerStops(stop)| stop.initialized());
        if closing.initialized() || is_server_stopping {
            missing.wait = Duration::ZERO;
            return settings.acquire(missing, ttl).await.map_err(closing_if_taken);
        }

        let server_stops = async {
            match &server {
                Some(ServerStops(stop)) => stop.wait().await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            locks = settings.acquire(missing, ttl) => locks,
            _ = closing.wait() => Err(Rejection::closing()),
            _ = server_stops => Err(Rejection::closing()),
        }
    }
}

/// Replaces the rejection for a taken key with the rejection for a shutdown. Without the shutdown,
/// the request would have waited for the key. Its client should therefore retry with another
/// instance of the service, which can still wait.
fn closing_if_taken(rejection: Rejection) -> Rejection {
    match rejection.kind() {
        RejectionKind::Locked | RejectionKind::TooManyRequests => Rejection::closing(),
        _ => rejection,
    }
}
