//! Waits for a lock or for the inner service to become ready, and pauses the `max_hold` timeouts of
//! the request's layers during that wait.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use redlock_core::__private::GuardExt;
use redlock_core::locks::LostReason;

use super::timer::sleep;
use super::watch::Erased;
use crate::Boundary;
use crate::lock::owner::ScopeOwner;
use crate::lock::request_state::RequestState;
use crate::lock::shutdown::ServerStops;
use crate::rejection::Rejection;

/// What a request waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::lock) enum Wait {
    /// The readiness of the inner service, for example a free permit of a concurrency limit.
    ServiceReady,
    /// The lock of a layer or of a `Locked` argument. The duration is the layer's `wait` setting.
    Lock(Duration),
    /// The first lock that the handler takes itself. The handler may have done work before.
    LockOfHandler,
}

impl Wait {
    /// Returns true if this wait is given up when the client disconnects. The timeout for abandoned
    /// handlers counts from the disconnect, so a handler that began much later would have only the
    /// rest of it, and might be cancelled halfway.
    fn ends_with_client(self) -> bool {
        match self {
            Self::ServiceReady => true,
            Self::Lock(wait) => !wait.is_zero(),
            Self::LockOfHandler => false,
        }
    }
}

/// The paused `max_hold` timeout of one layer. Dropping this value resumes the timeout.
struct Paused<'s> {
    request: &'s RequestState,
    /// The number of guards before the wait. Only their timeouts are resumed, because a lock that
    /// is acquired during the wait starts its own `max_hold`.
    guards: usize,
    may_wait: Duration,
}

impl<'s> Paused<'s> {
    fn new(request: &'s RequestState, wait: Wait) -> Option<Self> {
        let mut held = request.held();
        let pause = held.limit.as_mut()?.pause(wait == Wait::LockOfHandler)?;
        held.guards().for_each(|guard| guard.begin_max_hold(pause.may_hold));
        Some(Self { request, guards: held.guards().count(), may_wait: pause.may_wait })
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        let mut held = self.request.held();
        let Some(limit) = &mut held.limit else { return };
        let left = limit.resume();
        held.guards().take(self.guards).for_each(|guard| guard.begin_max_hold(left));
    }
}

/// Awaits `waiting` while the `max_hold` timeouts of this layer and the outer layers are paused.
///
/// Fails with a logged rejection if the request uses up the waiting time that one of these timeouts
/// allows (see `TimeLimit`). Also fails if the client disconnects, provided that
/// [`Wait::ends_with_client`] is true for `wait`.
pub(in crate::lock) async fn outside_of_limits<T>(
    request: &RequestState,
    wait: Wait,
    waiting: Pin<&mut (impl Future<Output = Result<T, Rejection>> + Send)>,
) -> Result<T, Rejection> {
    let paused: Vec<_> = request.and_outer().filter_map(|layer| Paused::new(layer, wait)).collect();
    let may_wait = paused.iter().map(|paused| paused.may_wait).min();
    let rejection = tokio::select! {
        biased;
        result = waiting, if may_wait != Some(Duration::ZERO) => return result,
        () = client_disconnects(request), if wait.ends_with_client() => Rejection::closing(),
        () = end_of(may_wait) => Rejection::waited_too_long(),
    };
    Err(request.reject_with_held_keys(rejection))
}

/// Resolves once the client has disconnected and a layer has moved the request to its own task.
///
/// This future registers no waker, because the new task polls it at once. If the wait runs in the
/// task of an inner layer with `Disconnect::Detach`, it may miss the disconnect. The wait then
/// continues, which that policy allows.
async fn client_disconnects(request: &RequestState) {
    poll_fn(|_| if request.disconnected_at().is_some() { Poll::Ready(()) } else { Poll::Pending })
        .await;
}

async fn end_of(may_wait: Option<Duration>) {
    match may_wait {
        // Most requests have no `max_hold` here. Box the timer, so that it does not enlarge their
        // futures.
        Some(may_wait) => Box::pin(sleep(may_wait)).await,
        None => pending().await,
    }
}

/// Waits until the inner service is `ready`. Fails with a logged rejection if the handler must not
/// begin: a lock was lost, a shutdown has begun, the client has disconnected, or the wait took too
/// long.
pub(in crate::lock) fn until_ready<'a>(
    owner: &'a ScopeOwner,
    ready: Erased<'a>,
) -> Boundary<'a, Result<(), Rejection>> {
    Box::pin(async move {
        tokio::select! {
            biased;
            () = ready => {}
            // Most services are ready at once. The `async` block allocates `end_of_wait` and its
            // timers only if the service is not ready.
            Err(rejection) = async { Box::pin(end_of_wait(owner)).await } => return Err(rejection),
        }
        // Even with `Lost::Continue`, a handler never begins without its lock.
        let reason = owner.request().held().lost();
        match reason {
            Some(reason) => Err(owner.request().reject_with_held_keys(lost(reason))),
            None => Ok(()),
        }
    })
}

async fn end_of_wait(owner: &ScopeOwner) -> Result<Infallible, Rejection> {
    let request = owner.request();
    let refused = pin!(async {
        let rejection = tokio::select! {
            biased;
            reason = owner.lost() => lost(reason),
            () = server_stops(request) => Rejection::closing(),
            _ = request.settings.state.registry.shutdown.closing.wait() => Rejection::closing(),
        };
        Err(request.reject_with_held_keys(rejection))
    });
    outside_of_limits(request, Wait::ServiceReady, refused).await
}

async fn server_stops(request: &RequestState) {
    let server = request.held().server.clone();
    let Some(ServerStops(stop)) = server else { return pending().await };
    stop.wait().await;
}

fn lost(reason: LostReason) -> Rejection {
    Rejection::lost(reason).before_the_handler()
}
