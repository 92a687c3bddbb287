//! The ownership of a request's locks: begins their scope, watches them, and releases them.
//!
//! The *scope* is the time in which one layer holds locks for one request. It lasts while it has an
//! *owner* ([`ScopeOwner`]) or a *keeper* (`Keeper`). The owners are the layer itself, and each
//! handler or response stream that may outlive the layer's future. A keeper belongs to a `Locked`
//! argument.

use std::future::poll_fn;
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use futures_util::future::{FutureExt, join_all, select};
use futures_util::stream::{FuturesUnordered, StreamExt};
use http::request::Parts;
use redlock_core::__private::GuardsExt;
use redlock_core::locks::{LeaseState, LostReason};
use redlock_core::{Guards, Lease};
use tokio::runtime::Handle;

use super::request_state::{KEEPER, RequestState};
use super::settings::{Hold, LockSettings};
use crate::{Boundary, BoxFuture};

/// An owner of the locks of a scope. Dropping the last owner or keeper ends the scope and releases
/// the locks in the background.
pub(super) struct ScopeOwner(Arc<RequestState>);

impl ScopeOwner {
    /// Begins the scope of a layer. `outer` is the state of the same request in the next outer lock
    /// layer.
    pub(super) fn new(
        settings: Arc<LockSettings>,
        parts: &Parts,
        outer: Option<Arc<RequestState>>,
    ) -> Self {
        Self(Arc::new(RequestState::new(settings, parts, outer)))
    }

    /// Returns a further owner of a scope, unless its locks are already released.
    pub(super) fn unless_ended(request: &Arc<RequestState>) -> Option<Self> {
        let one_more = |owners| (owners > 0).then_some(owners + 1);
        request.owners.try_update(Ordering::AcqRel, Ordering::Acquire, one_more).ok()?;
        Some(Self(Arc::clone(request)))
    }

    pub(super) fn request(&self) -> &Arc<RequestState> {
        &self.0
    }

    pub(super) fn settings(&self) -> &LockSettings {
        &self.0.settings
    }

    pub(super) fn has_locks(&self) -> bool {
        !self.0.held().is_empty()
    }

    /// Returns true if these locks have another owner, such as the handler of an inner layer.
    pub(super) fn is_shared(&self) -> bool {
        self.0.is_shared()
    }

    /// Returns true if the locks stay held while the response body is sent. That is the case with
    /// [`Hold::Body`], or while a `Locked` argument is still alive.
    pub(super) fn outlasts_response(&self) -> bool {
        self.settings().hold == Hold::Body || self.0.owners.load(Ordering::Acquire) >= KEEPER
    }

    /// Returns a new owner for the locks of each outer layer. A handler that may outlive its
    /// request keeps these owners, so that those locks stay held even if the futures of the outer
    /// layers are dropped.
    pub(super) fn around(&self) -> Vec<Self> {
        let own = |outer: &Arc<RequestState>| {
            outer.owners.fetch_add(1, Ordering::Relaxed);
            Self(Arc::clone(outer))
        };
        self.0.and_outer_arcs().skip(1).map(own).collect()
    }

    /// Resolves when a lock of the scope is lost.
    pub(super) fn lost(&self) -> impl Future<Output = LostReason> + Send + use<> {
        let request = Arc::clone(&self.0);
        async move {
            // `leases` and `losses` live outside of the loop, so that each new lock adds one
            // future, and the futures of the earlier locks are not built again.
            let mut leases = Vec::<Lease>::new();
            let mut losses = FuturesUnordered::new();
            loop {
                let mut added = pin!(request.added.notified());
                // Register for the notification before reading the guards, so that a guard that is
                // added in between is not missed.
                added.as_mut().enable();
                for guard in request.held().guards().skip(leases.len()) {
                    let lease = guard.lease().clone();
                    leases.push(lease.clone());
                    losses.push(async move { lease.lost().await });
                }
                let any_lost = poll_fn(|cx| {
                    // Check each lease against the clock at every poll. Right after the process was
                    // suspended, a lease may have expired although its timer has not fired yet.
                    let lost = leases.iter().find_map(|lease| match lease.state() {
                        LeaseState::Lost(reason) => Some(reason),
                        _ => None,
                    });
                    match (lost, losses.poll_next_unpin(cx)) {
                        (Some(reason), _) | (_, Poll::Ready(Some(reason))) => Poll::Ready(reason),
                        _ => Poll::Pending,
                    }
                });
                tokio::select! {
                    biased;
                    reason = any_lost => return reason,
                    () = added => {}
                }
            }
        }
    }

    /// Ends the scope at once, before the returned future is polled, unless the scope has another
    /// owner or a keeper. The future releases the locks, and waits until the servers have answered
    /// or timed out.
    pub(super) fn release(self) -> Boundary<'static, ()> {
        let is_last = self.0.owners.load(Ordering::Acquire) == 1;
        let keep_alive = self.0.held().keep_alive.clone();
        let guards = if is_last { end(&self.0) } else { Guards::new(Vec::new()) };
        // If the request body is truncated and an outer layer holds a lock, release in the
        // background. After a disconnect, that layer cancels a handler with a truncated body at its
        // next await. It would mistake this await for one of the handler, and keep its keys for one
        // TTL.
        let is_awaited = !self.0.is_body_truncated() || !self.0.has_outer_lock();
        Box::pin(async move {
            if is_awaited {
                guards.release().await;
            }
            drop(keep_alive);
        })
    }
}

/// Ends the scope, and returns the guards whose release the caller may await.
fn end(request: &RequestState) -> Guards {
    let mut held = request.held().end();
    if let Some(held_for) = held.held_for() {
        request.settings.state.hold_times.add(held_for);
    }
    let delays = mem::take(&mut held.release_after);
    if delays.is_empty() {
        return Guards::new(held.into_guards());
    }
    // Keep the request counted until `release_after` has spawned its task, so that a graceful
    // shutdown can't finish in between.
    let _counted = held.responded();
    let of_layer = Guards::new(held.take_guards_of_layer());
    let others = Guards::new(held.into_guards());
    release_after(delays, of_layer, request);
    others
}

/// Releases the guards once all `delays` have finished. The caller does not wait for the servers'
/// replies.
fn release_after(mut delays: Vec<BoxFuture<()>>, guards: Guards, request: &RequestState) {
    let has_runtime = Handle::try_current().is_ok();
    delays.retain_mut(|delay| has_runtime && delay.now_or_never().is_none());
    if delays.is_empty() {
        // One poll is enough to send the releases.
        _ = guards.release().now_or_never();
        return;
    }
    let releasing: BoxFuture<()> = Box::pin(async move {
        // Stop waiting once all locks are lost, for example because they have reached `max_hold`.
        let lost = join_all(guards.iter().map(|guard| guard.lease().lost()));
        select(pin!(join_all(delays)), pin!(lost)).await;
        guards.release().await;
    });
    request.settings.state.detached.spawn(releasing);
}

impl Drop for ScopeOwner {
    fn drop(&mut self) {
        let owners = self.0.owners.fetch_sub(1, Ordering::AcqRel);
        if owners == 1 {
            // Dropping the guards releases the locks in the background. `end` has already unlocked
            // the mutex `held` by then.
            drop(end(&self.0));
        } else if owners % KEEPER == 1 {
            // Only keepers are left, so the handler has returned or was cancelled. In both cases,
            // stop counting the request, because a graceful shutdown does not wait for keepers.
            let _counted = self.0.held().responded();
        }
    }
}

/// Keeps the locks of a scope held for as long as a `Locked` argument is alive. Unlike a further
/// [`ScopeOwner`], a keeper does not count for `is_shared`, because it does not mean that the
/// handler continues in another task.
#[cfg(feature = "axum")]
pub(super) struct Keeper(Arc<RequestState>);

#[cfg(feature = "axum")]
impl Keeper {
    pub(super) fn new(request: &Arc<RequestState>) -> Self {
        request.owners.fetch_add(KEEPER, Ordering::Relaxed);
        Self(Arc::clone(request))
    }
}

#[cfg(feature = "axum")]
impl Clone for Keeper {
    fn clone(&self) -> Self {
        Self::new(&self.0)
    }
}

#[cfg(feature = "axum")]
impl Drop for Keeper {
    fn drop(&mut self) {
        if self.0.owners.fetch_sub(KEEPER, Ordering::AcqRel) == KEEPER {
            drop(end(&self.0));
        }
    }
}
